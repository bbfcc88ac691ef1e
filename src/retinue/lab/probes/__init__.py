"""Probes of running clusters: how long replicas take to confirm a write. Each kind of cluster has a module.

A probe leaves no data. `probe` in each module takes the address and the number of probes, and returns `Probed`.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

import msgspec

PATIENCE_MS = 2000
"""How long a probe waits for replicas."""

SILENT_AFTER_S = 5.0
"""How long a server may take to answer what needs no replica."""

PAUSE_S = 0.02
"""The pause after each probe, so that probes hardly ever wait for each other."""

LONGEST_S = 60.0
"""No probe begins later than this: with a replica that hangs, each would take as long as the patience."""

NEVER_MS = math.inf
"""The latency of a probe that replicas did not confirm within the patience."""


LIGHT_LOAD = "For light load: clients that write at the same time wait longer."
LIGHT_LOAD_AND_PROMOTION = 'For light load. "Survives" holds if the most advanced replica is promoted.'
"""The note on a cluster that does not itself see to it that the replica that has most becomes the next primary."""


class Choice(NamedTuple):
    """A write quorum that a cluster can have, and the number of its nodes then.

    `latencies_ms`: how long the probes took. Empty where the cluster would need another number of nodes.
    `spare`: how many more replicas can stop while writes go on; `None` for all that the quorum does not need.
    """

    quorum: int
    nodes: int
    latencies_ms: list[float]
    spare: int | None = None


class Probed(msgspec.Struct, frozen=True, kw_only=True):
    """What the probes of a cluster saw.

    `replicas`: those that confirm soonest come first. `distances_ms`: how long a message to each replica and back
    takes, where the cluster tells. `write_quorum`: the one in force; `None` where each write chooses, or where no
    choice describes the configuration. `configured`: the number in the setting that `settings` would replace.
    `settings`: ways to set another quorum; each is what it does, and a line to copy. Both are format strings with the
    field `quorum`, so names in them go through `literal`. `withheld`: why a line is missing that might not be safe.
    `warnings`: what is wrong or special in this cluster. `lower_bound`: whether real writes take longer than the
    probes. `note`: what the figures always leave out.
    """

    cluster: str
    choices: list[Choice]
    replicas: list[str]
    settings: tuple[tuple[str, str], ...]
    note: str
    distances_ms: list[float | None] = []
    write_quorum: int | None = None
    configured: int = 0
    withheld: str = ""
    warnings: list[str] = []
    lower_bound: bool = False


def literal(text: str) -> str:
    """Text as part of a format string."""
    return text.replace("{", "{{").replace("}", "}}")


def every_quorum(latencies_ms: Sequence[list[float]]) -> list[Choice]:
    """The choices where a write can wait for any number of replicas; the latencies are those of quorum 0, 1, ..."""
    return [Choice(quorum, len(latencies_ms), of_quorum_ms) for quorum, of_quorum_ms in enumerate(latencies_ms)]


def rounds(probes: int) -> Iterator[int]:
    """So many rounds of probes, or as many as begin in time, and at least one."""
    ends_s = time.monotonic() + LONGEST_S
    for number in range(probes):
        yield number
        if time.monotonic() >= ends_s:
            return


async def probe_each(
    replicas: Sequence[str], probes: int, probe: Callable[[int], Awaitable[tuple[float, Iterable[str]]]]
) -> tuple[list[Choice], list[str]]:
    """Probe every quorum in each round, one probe at a time. Returns `choices` and `replicas` of `Probed`.

    `probe` takes the quorum, and tells its latency in ms and which replicas had confirmed by then.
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
