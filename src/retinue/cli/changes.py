"""Administrative changes: requests to the leader, and starting and stopping a home's node.

Every wait has a time limit and prints what it waits for, and an error says what to do next.
"""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from retinue.cli import output
from retinue.client.blocking import Client
from retinue.cluster.home import process
from retinue.cluster.home.files import Home
from retinue.errors import Conflict, NoLeader, NotFound, NotLeader, QuorumTimeout, RetinueError, Unreachable
from retinue.plumbing.starting import REMINDER_S

REQUEST_TIMEOUT_S = 30.0
SILENCE_S = 3.0

BLOCKED_S = 30.0
"""How long a new node may wait for its admission."""

STALLED_S = 600.0
"""How long a new node's catch-up may show no progress. A snapshot shows none until it is complete."""

_RETRY_S = 0.1


@contextmanager
def waiting_for(what: str) -> Iterator[None]:
    """While the block runs, print "Waiting for `what`": first after `SILENCE_S`, then every `REMINDER_S`."""
    done = threading.Event()

    def remind() -> None:
        pause_s = SILENCE_S
        while not done.wait(pause_s):
            output.note(f"Waiting for {what}.")
            pause_s = REMINDER_S

    threading.Thread(target=remind, daemon=True).start()
    try:
        yield
    finally:
        done.set()


def start_node(home: Home, *, background: bool = False, as_unit: bool = False) -> str:
    """Start a home's node, and wait while it heals damaged files. Returns a sentence on how the node runs."""
    limit, logs = f"at most {process.START_TIMEOUT_S:g} s unless it is busy", process.command_for(home, "logs")
    with waiting_for(f"{home.identity().name} to load its data and listen, {limit}; `{logs}` shows how far it is"):
        how = process.start(home, background=background, as_unit=as_unit)
        process.await_healing(home)
    return how


def stop_node(home: Home) -> bool:
    """Stop a home's node, with a note if that takes long. Returns whether the node was running."""
    with waiting_for(f"the node in {home.path} to stop; it is killed if it does not"):
        return process.stop(home)


def ask_leader(client: Client, method: str, path: str, body: object = None, *, if_gone: str = "") -> dict[str, Any]:
    """Send an administrative request to the leader, and return the JSON response.

    For a removal, `if_gone` is the success message to return if a retry finds that the first attempt has worked.
    """
    try:
        with waiting_for("a leader, and its write quorum"):
            return client.request(method, path, body, timeout_s=REQUEST_TIMEOUT_S, at_leader=True)
    except QuorumTimeout as error:
        if not isinstance(last := error.__cause__, RetinueError):
            raise
        if if_gone and isinstance(last, NotFound):
            return {"status": "success", "message": if_gone}
        raise QuorumTimeout(f"The change may or may not take effect: repeat the command. {_advised(last)}") from last
    except (NoLeader, NotLeader, Unreachable) as error:
        raise type(error)(_advised(error), **error.fields) from None


def _advised(error: RetinueError) -> str:
    if not isinstance(error, NoLeader | NotLeader | Unreachable) or error.fields.get("leader"):
        return error.detail
    return (
        f"{error.detail} No leader was reached: `retinue doctor` says why. If most members are gone for good, run "
        "`retinue recover` on a survivor."
    )


def await_change(client: Client, method: str, path: str, body: object, *, queues: bool = False) -> dict[str, Any]:
    """Repeat a request to add or replace a member until the new node is a member, and print its progress.

    With `queues`, wait for another membership change that is in progress, instead of raising `Conflict`.
    """
    shown, changed_s, shown_s = "", 0.0, 0.0
    while True:
        try:
            response = ask_leader(client, method, path, body)
        except Conflict as error:
            if not (queues and error.fields.get("busy")):
                raise
            response = {"status": "catching_up", "message": "Waiting for another change of the members."}
        if response.get("status") != "catching_up":
            return response
        now_s, message = time.monotonic(), response["message"]
        if message != shown:
            changed_s = now_s
        elif now_s - changed_s > (STALLED_S if response.get("copying", True) else BLOCKED_S):
            raise QuorumTimeout(f"The change is not complete, and may go on while the new node runs. {message}")
        if message != shown or now_s - shown_s > REMINDER_S:
            output.note(message)
            shown, shown_s = message, now_s
        time.sleep(_RETRY_S)
