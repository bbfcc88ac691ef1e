"""Latency probes for running clusters: how long replicas take to acknowledge a write. One module per engine.

A probe leaves no data. Each module's `probe` takes the address and the number of probes, and returns `Probed`.
"""

import asyncio
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

import msgspec

TIMEOUT_MS = 2000
"""Timeout of a probe that waits for replicas."""

RESPONSE_TIMEOUT_S = 5.0
"""Timeout of a request that needs no replica."""

PAUSE_S = 0.02
"""The pause after each probe, so that probes rarely queue behind each other."""

LONGEST_S = 60.0
"""The time limit for probing a cluster, after which no further probe starts.

With a hanging replica, each probe would take the full timeout.
"""

NEVER_MS = math.inf
"""The latency of a probe that timed out."""


LIGHT_LOAD = "These times hold for a light load: clients that write together wait longer."
LIGHT_LOAD_AND_PROMOTION = "The figures assume light load, and that the most advanced replica is promoted."
"""The note for a cluster that does not itself promote the most advanced replica."""


class Choice(NamedTuple):
    """A possible write quorum, and the cluster size that goes with it."""

    quorum: int
    nodes: int
    latencies_ms: list[float]
    """The latency of each probe at this quorum; empty if the quorum needs another cluster size than the present one."""
    spare: int | None = None
    """How many more replicas can fail, with this quorum, while writes still succeed.

    `None` stands for the number of replicas that the quorum does not need.
    """


class Probed(msgspec.Struct, frozen=True, kw_only=True):
    """The results of probing a cluster."""

    cluster: str
    choices: list[Choice]
    replicas: list[str]
    """The names of the replicas, the fastest to acknowledge first."""
    settings: tuple[tuple[str, str], ...]
    """Pairs of purpose and command that set another quorum.

    Both are format strings with the field `quorum`, so escape names in them with `literal`.
    """
    note: str
    """A caveat on what the measured latencies do not cover."""
    distances_ms: list[float | None] = []
    """Round-trip time to each replica, if the cluster reports it."""
    write_quorum: int | None = None
    """The current quorum; `None` if each write chooses its own, or no choice describes the configuration."""
    configured: int = 0
    """The quorum in the cluster's present configuration, which running the commands in `settings` would replace."""
    withheld: str = ""
    """Why a command that may be unsafe was left out of `settings`; empty if none was."""
    warnings: list[str] = []
    """Problems and peculiarities of this cluster."""
    lower_bound: bool = False
    """Whether real writes are slower than the probes."""


def literal(text: str) -> str:
    """Escape text for use in a format string."""
    return text.replace("{", "{{").replace("}", "}}")


def every_quorum(latencies_ms: Sequence[list[float]]) -> list[Choice]:
    """The choices if a write can wait for any number of replicas, given the latencies of quorum 0, 1, ..."""
    return [Choice(quorum, len(latencies_ms), of_quorum_ms) for quorum, of_quorum_ms in enumerate(latencies_ms)]


def rounds(probes: int) -> Iterator[int]:
    """Yield the numbers 0, 1, ... of up to `probes` rounds of probing.

    No round begins after `LONGEST_S`, but there is always at least one.
    """
    ends_s = time.monotonic() + LONGEST_S
    for number in range(probes):
        yield number
        if time.monotonic() >= ends_s:
            return


async def probe_each(
    replicas: Sequence[str], probes: int, probe: Callable[[int], Awaitable[tuple[float, Iterable[str]]]]
) -> tuple[list[Choice], list[str]]:
    """Probe every quorum in each round, one at a time. Returns their latencies, and the replicas, the fastest first.

    `probe` takes the quorum, and returns its latency in ms and the replicas that had acknowledged by then.
    """
    latencies_ms: list[list[float]] = [[] for _ in range(len(replicas) + 1)]
    confirmed: Counter[str] = Counter()
    for _ in rounds(probes):
        for quorum, of_quorum_ms in enumerate(latencies_ms):
            latency_ms, by = await probe(quorum)
            of_quorum_ms.append(latency_ms)
            confirmed.update(by)
            await asyncio.sleep(PAUSE_S)
    return every_quorum(latencies_ms), sorted(replicas, key=lambda replica: -confirmed[replica])
