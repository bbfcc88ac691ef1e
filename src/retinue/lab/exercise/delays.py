"""Probes under random delays: single writes show when their copies arrive, and what the response waits for."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Sequence
from statistics import median

from retinue.lab.exercise import faults
from retinue.lab.exercise.findings import Verdict
from retinue.lab.exercise.subject import Subject
from retinue.lab.exercise.tracking import Copy, Tracked, Tracker, by_write, tracking

FEWEST_WRITES = 3
MOST_WRITES = 7
TIGHT_WRITES = 5
"""So many writes must show the same pattern; with five followers, chance gives that once in a million runs."""
TIGHT_SHARE = 0.35
"""Arrivals within this share of the range of delays count as simultaneous."""
MARGIN_MS = 60.0
SHORTEST_DELAY_MS = 65.0
SHORTEST_RANGE_MS = 300.0
LIMIT_MS = 10_000.0


class SingleWrites:
    """Writes one at a time, tracked until their copies have arrived or are overdue."""

    def __init__(self, subject: Subject, min_ms: float = 0.0) -> None:
        self.writes: list[Tracked] = []
        self._subject = subject
        self._settings_line = subject.settings_line
        self._min_ms = min_ms
        self._max_ms = subject.max_delay_ms or 0.0
        self._range_ms = self._max_ms - min_ms

    async def run(self, count: int = MOST_WRITES) -> None:
        """Write until the delays are evidently random and the response evidently early, or timing is hopeless."""
        target = self._subject.target
        ends_ms = target.now_ms() + LIMIT_MS
        async with tracking(self._subject) as tracker:
            while len(self.writes) < count and not self._is_conclusive() and target.now_ms() < ends_ms:
                count += bool(self.writes and self.writes[-1].stall_ms and count > FEWEST_WRITES)  # That one is void.
                self.writes.append(await self._track(tracker))

    async def _track(self, tracker: Tracker) -> Tracked:
        subject, write = self._subject, tracker.write()
        if subject.target.api.follower_reader is None:
            write.copies.clear()
        else:
            tracker.poll([write])
        await tracker.wait(lambda: write.put is not None, math.inf)
        await tracker.wait(lambda: write.is_complete, subject.target.now_ms() + (subject.max_delay_ms or 1000.0))
        return write

    def _is_conclusive(self) -> bool:
        if len(self.writes) < FEWEST_WRITES:
            return False
        return not self._unstalled or (self._is_random() and self.responds_early)

    @property
    def slowest_ms(self) -> float:
        """The longest time to a response or a copy."""
        ends = [(write, copy.present_ms) for write in self.writes for copy in write.copies]
        ends += [(write, write.acknowledged_ms) for write in self.writes]
        return max((ms - write.begun_ms for write, ms in ends if ms < math.inf), default=0.0)

    @property
    def has_wrong_unit(self) -> bool:
        """Whether the copies came without a delay, or not at all, as under a delay that is far too long."""
        if not any(write.copies for write in self.writes):
            return any(write.acknowledged_ms - write.begun_ms < self._min_ms for write in self.writes)
        return not self._delayed(any)

    @property
    def has_delays(self) -> bool:
        """Whether every write had a delayed copy."""
        return self._delayed(all)

    def _delayed(self, quantifier: Callable[[Iterable[bool]], bool]) -> bool:
        return quantifier(
            any(copy.has_arrived and copy.absent_ms - write.begun_ms > SHORTEST_DELAY_MS for copy in write.copies)
            for write in self.writes
        )

    @property
    def stall_ms(self) -> float:
        """For how long a write usually keeps the leader from serving reads."""
        return median(write.stall_ms for write in self.writes)

    @property
    def losses(self) -> int:
        """The acknowledged writes with a copy that did not arrive."""
        return sum(write.acknowledged_ms < math.inf and not write.is_complete for write in self.writes)

    @property
    def _unstalled(self) -> list[Tracked]:
        """The writes whose timing is their delays': a leader that stalls sends in bunches, and responds late."""
        return [write for write in self.writes if not write.stall_ms]

    @property
    def responds_early(self) -> bool:
        """Whether a follower lacked a write after its acknowledgement."""
        return any(copy.absent_ms > write.acknowledged_ms for write in self.writes for copy in write.copies)

    @property
    def responds_first(self) -> bool:
        """Whether most writes were acknowledged before any follower had them."""
        early = [write for write in self.writes if all(c.absent_ms > write.acknowledged_ms for c in write.copies)]
        return 2 * len(early) > len(self.writes)

    # --- randomness ---

    def _by_follower(self) -> list[list[Copy]]:
        """The copies of each follower, with times from the beginning of their write."""
        rows = [
            [Copy(c.node, c.absent_ms - write.begun_ms, c.present_ms - write.begun_ms) for c in write.copies]
            for write in self.writes
        ]
        return [list(column) for column in zip(*rows, strict=True)]

    def _is_random(self) -> bool:
        """Whether the copies of a write arrive apart, twice, and a follower's delay changes from write to write."""
        apart_ms = max(self._range_ms * TIGHT_SHARE / 2, MARGIN_MS)
        varied = sum(_least_spread(copies) > apart_ms for copies in self._by_follower())
        return sum(_least_spread(write.copies) > apart_ms for write in self.writes) >= 2 and varied >= 2

    def judge_randomness(self) -> None:
        """Judge the delays, which must be known to be in force."""
        subject, tight_ms = self._subject, self._range_ms * TIGHT_SHARE
        together = sum(_most_spread(write.copies) < tight_ms for write in self._unstalled)
        constant = sum(_most_spread(copies, outliers=1) < tight_ms for copies in self._by_follower())
        delays = f"delays {self._min_ms:g} to {self._max_ms:g} ms"
        can_tell = self._range_ms >= SHORTEST_RANGE_MS and len(subject.followers) >= 4
        if can_tell and together >= max(TIGHT_WRITES, len(self._unstalled) - 2):
            evidence = (
                f"{delays}: in {together} of {len(self.writes)} writes all copies arrived within {tight_ms:.0f} ms"
            )
        elif (
            can_tell
            and len(self._unstalled) >= TIGHT_WRITES
            and len(self.writes) > TIGHT_WRITES
            and constant == len(subject.followers)
        ):
            evidence = f"{delays}: in {len(self.writes)} writes each follower's copy always took the same time"
        elif self._is_random():
            return subject.conclude(
                Verdict.OK, f"{delays}: the copies arrive at varying times", faults.DELAY_NOT_RANDOM
            )
        else:
            why = f"{delays}: the arrivals could not be timed precisely enough"
            return subject.conclude(Verdict.UNDECIDED, why, faults.DELAY_NOT_RANDOM)
        picture = by_write(self.writes, "When the copies of single writes arrived at the followers.")
        timed = subject.curl_write("a$i", "1", options="-o /dev/null -w '%{time_total}\\n'")
        lines = f"for i in 1 2 3 4 5; do {timed}; done"
        return subject.found(faults.DELAY_NOT_RANDOM, evidence, picture, lines, settings=self._settings_line)

    # --- what the response waits for ---

    def judge_waiting(self) -> None:
        """Judge whether responses wait for the last follower, although the quorum had the write well before."""
        subject, quorum = self._subject, self._subject.quorum
        if self.responds_early:
            evidence = "writes were acknowledged while a follower still lacked them"
            return subject.conclude(Verdict.OK, evidence, faults.WAITS_FOR_ALL)
        if quorum is None or quorum >= len(subject.followers):
            why = "needs a known write quorum below the number of followers"
            return subject.conclude(Verdict.SKIPPED, why, faults.WAITS_FOR_ALL)
        late = [write for write in self._unstalled if _waited_ms(write, quorum) > 2 * MARGIN_MS]
        if len(late) < TIGHT_WRITES - 1:
            why = "no write was acknowledged before its last copy, but the copies arrived close together"
            return subject.conclude(Verdict.UNDECIDED, why, faults.WAITS_FOR_ALL)
        evidence = (
            f"quorum {quorum}: all {len(self.writes)} writes were acknowledged only with their last copy, up to "
            f"{max(_waited_ms(write, quorum) for write in late):.0f} ms after the quorum had them"
        )
        picture = by_write(self.writes, "When the copies of single writes arrived, and when the response did.")
        return subject.found(
            faults.WAITS_FOR_ALL, evidence, picture, subject.curl_write("a", "1"), *subject.curl_read_all("a")
        )

    def judge_sequence(self) -> None:
        """Judge whether the copies arrive in one order, and later than one delay explains."""
        subject, longest_ms = self._subject, self._max_ms
        before = {
            (one.node, other.node)
            for write in self.writes
            for one, other in itertools.permutations(write.copies, 2)
            if one.present_ms < other.absent_ms and other.has_arrived
        }
        if any(pair[::-1] in before for pair in before):
            return subject.conclude(Verdict.OK, "the copies of a write arrive in varying order", faults.ONE_BY_ONE)
        overdue = [
            write
            for write in self.writes
            if any(c.has_arrived and c.absent_ms - write.begun_ms > longest_ms + 2 * MARGIN_MS for c in write.copies)
        ]
        if longest_ms < SHORTEST_RANGE_MS or len(overdue) < FEWEST_WRITES or len(before) < len(subject.followers):
            why = f"needs a known largest delay of at least {SHORTEST_RANGE_MS:g} ms, and copies that arrive apart"
            return subject.conclude(Verdict.UNDECIDED, why, faults.ONE_BY_ONE)
        evidence = (
            f"largest delay {longest_ms:g} ms: the copies of {len(self.writes)} writes always arrived in the same "
            f"order, the last after up to {self.slowest_ms:.0f} ms"
        )
        picture = by_write(self.writes, "When the copies of single writes arrived at the followers.")
        return subject.found(faults.ONE_BY_ONE, evidence, picture, f"time {subject.curl_write('a', '1')}")


def _least_spread(copies: Sequence[Copy]) -> float:
    """A lower bound of the time between the first and the last arrival."""
    return max(copy.absent_ms for copy in copies) - min(copy.present_ms for copy in copies)


def _most_spread(copies: Sequence[Copy], outliers: int = 0) -> float:
    """An upper bound of that time, without the latest `outliers`."""
    kept = sorted(copies, key=lambda copy: copy.present_ms)[: max(len(copies) - outliers, 1)]
    return kept[-1].present_ms - min(copy.absent_ms for copy in kept)


def _waited_ms(write: Tracked, quorum: int) -> float:
    """A lower bound of the time from the last copy of the quorum to the last of all, if the write was acknowledged."""
    if write.acknowledged_ms == math.inf:
        return 0.0
    return max(copy.absent_ms for copy in write.copies) - sorted(c.present_ms for c in write.copies)[quorum - 1]
