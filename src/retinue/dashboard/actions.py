"""Actions on local nodes: fault injection, restart and promotion.

Actions take member names. `Cluster` finds the process, and checks its start time before it sends a signal.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from retinue.client.exchange import Response
from retinue.cluster.local.cluster import Cluster
from retinue.errors import ClusterError, Conflict, NotFound

PROMOTE_MS = 3000


def _promote(cluster: Cluster, name: str, body: Mapping[str, Any]) -> Response:
    accept = {"accept_loss": body.get("accept_loss") is True}
    path = f"/promote?timeout_ms={PROMOTE_MS}"
    return cluster.request(name, "POST", path, accept, timeout_s=10 + PROMOTE_MS / 1000).checked()


ACTIONS: dict[str, Callable[[Cluster, str, Mapping[str, Any]], object]] = {
    "kill": lambda cluster, name, _: cluster.kill(name),
    "pause": lambda cluster, name, _: cluster.pause(name),
    "resume": lambda cluster, name, _: cluster.resume(name),
    # Not `Cluster.start`: a node in quarantine never becomes healthy.
    "start": lambda cluster, name, _: cluster.launch([name]),
    "wipe": lambda cluster, name, _: cluster.wipe(name),
    "cut": lambda cluster, name, _: cluster.cut_off(name),
    "heal": lambda cluster, name, _: cluster.heal(name),
    "promote": _promote,
}

DONE = {
    "kill": "was killed",
    "pause": "was paused",
    "resume": "goes on",
    "start": "was started",
    "wipe": "was started without its data",
    "cut": "was cut off",
    "heal": "is connected again",
    "promote": "was promoted",
}
"""The text of the note that follows each action."""

ACTIONS["renew"], DONE["renew"] = ACTIONS["wipe"], DONE["wipe"]  # the earlier name, which the page sends


async def perform(cluster: Cluster, name: str, action: str, body: Mapping[str, Any]) -> dict[str, Any]:
    """Perform an action. Return the fields of the node's response, if the action sent it a request.

    Raises `NotFound`, `Conflict` if the state of the process does not allow the action, and the node's errors.
    """
    if action not in ACTIONS or name not in cluster.names:
        raise NotFound(
            f"There is no {name}/{action}: nodes are {', '.join(cluster.names)}; actions are {', '.join(ACTIONS)}."
        )
    try:
        done = await asyncio.to_thread(ACTIONS[action], cluster, name, body)
    except ClusterError as error:
        raise Conflict(error.detail) from None
    return done.json_object if isinstance(done, Response) else {}
