"""The faults of the job benchmark: their kinds, their schedule, and what a system provides for them."""

import random
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, suppress
from typing import Protocol

import msgspec
import redis

from retinue.errors import ClusterError, RetinueError

POLL_S = 0.1
TIMEOUT_S = 480.0
"""After a split vote, Sentinels with default settings wait six minutes."""

UNANSWERED_S = 0.4
"""How long writes are replicated, but not answered, in the fault `lose_replies`."""


class Kind(msgspec.Struct, frozen=True):
    """A kind of fault: its flag, its number in a whole campaign, and its least duration."""

    flag: str
    count: int
    least_s: float
    help: str


KINDS = {
    "kill": Kind("--kills", 30, 1.0, "SIGKILL of the leader"),
    "lose_replies": Kind("--lost-replies", 25, 1.0, "kills of a leader that has replicated writes, and not replied"),
    "pause": Kind("--pauses", 12, 6.0, "SIGSTOP of the leader"),
    "partition": Kind("--partitions", 12, 6.0, "between the leader and the others"),
    "transfer": Kind("--transfers", 16, 0.0, "planned changes of the leader"),
    "replace": Kind("--replacements", 5, 1.0, "kills of the leader, whose place an empty server takes"),
}
"""By the method of `Store`. A pause and a partition outlast the 5 s that redis-py waits for a reply."""


class Fault(msgspec.Struct, frozen=True):
    """One of the `KINDS`, `pause_s` after the workers have resumed."""

    kind: str
    pause_s: float


class Store(Protocol):
    """A running system. A fault lasts for its block and until there is a new leader; then all servers are in sync."""

    configuration: str
    celery_settings: Mapping[str, object]
    """What this configuration needs of Celery, beyond its defaults."""

    def url(self, database: int) -> str:
        """All that an application is told."""

    def connect(self, database: int) -> redis.Redis:
        """A client for looking at the data between faults."""

    def prepare(self) -> None:
        """Wait until all servers are in sync, and find the leader, so that the next fault begins without delay."""

    def kill(self) -> AbstractContextManager[None]:
        """Kill the leader with SIGKILL, and restart it afterwards."""

    def lose_replies(self) -> AbstractContextManager[None]:
        """Like `kill`, after `UNANSWERED_S` in which writes reach the other servers, and clients get no reply."""

    def pause(self) -> AbstractContextManager[None]:
        """Stop the leader with SIGSTOP: its connections stay open."""

    def partition(self) -> AbstractContextManager[None]:
        """Drop all traffic between the leader and the other servers. Clients still reach it."""

    def transfer(self) -> AbstractContextManager[None]:
        """Let the leader hand over its role."""

    def replace(self) -> AbstractContextManager[None]:
        """Kill the leader for good, and put a server without data in its place."""


def schedule(counts: Mapping[str, int], seed: int) -> list[Fault]:
    """So many faults of each kind, in a random order."""
    rng = random.Random(seed)
    kinds = [kind for kind, count in counts.items() for _ in range(count)]
    rng.shuffle(kinds)
    return [Fault(kind, round(rng.uniform(0.2, 1.2), 3)) for kind in kinds]


def inject(
    store: Store, kind: str, sleep: Callable[[float], None] = time.sleep, before: Callable[[], None] = lambda: None
) -> None:
    """Cause one fault right after `before`, and return when the system has recovered. Raises `ClusterError`."""
    store.prepare()
    before()
    with getattr(store, kind)():
        sleep(KINDS[kind].least_s)


def require(condition: Callable[[], object], what: str) -> None:
    """Poll until `condition` is true and raises no error of a server. Raises `ClusterError` on a timeout."""
    deadline_s = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline_s:
        with suppress(redis.RedisError, RetinueError):
            if condition():
                return
        time.sleep(POLL_S)
    raise ClusterError(f"{what} took more than {TIMEOUT_S:g} s: run this on an idle machine.")
