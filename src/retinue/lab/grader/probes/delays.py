"""Probes under random delays: single writes show when their copies arrive, and what the response waits for.

A constant delay, one draw for all followers, and a fixed delay for each have this in common: the time between the
copies of any two followers is the same in every write. So delays count as random only if those times differ by more
than the noise of the machine, which each write measures for itself.
"""

import itertools
import math
from collections.abc import Callable, Iterable, Sequence
from statistics import median

from retinue.lab.early_responses import EXERCISE_FOLLOWERS
from retinue.lab.grader.probes import defects, recipes
from retinue.lab.grader.probes.findings import CURE_LOST_SENDS, RUN_AGAIN, ProbeOutcome
from retinue.lab.grader.probes.subject import Subject
from retinue.lab.grader.probes.tracking import Copy, Tracked, Tracker, by_write, idle_noise_ms, tracking

FEWEST_WRITES = 3
MOST_WRITES = 10
DISTINCT_WRITES = 4
"""How many writes must all differ in timing to show random delays, so that two unnoticed stalls prove nothing."""
DISTINCT_SHARE = 0.2
"""The margin by which the arrival times of two writes must differ to count as evidence of random delays.

It is a share of the range of the delays, and comes on top of the machine's timing noise.
"""
QUIET_SHARE = 0.17
"""The longest stall of the leader during a write at which the write's arrival times still count as evidence.

It is a share of the range of the delays. A leader that stalls longer sends in bunches, and responds late.
"""
TIGHT_WRITES = 5
"""How many writes must show the same pattern of arrival times to prove that the delays are not random.

With five followers, chance gives that once in a million runs.
"""
TIGHT_SHARE = 0.35
"""The share of the range of the delays within which arrivals at followers count as simultaneous."""
MARGIN_MS = 60.0
SHORTEST_DELAY_MS = 65.0
SHORTEST_RANGE_MS = 300.0
CLEAR_DELAY_MS = 250.0
LIMIT_MS = 15_000.0
RESPONSE_LIMIT_MS = 20_000.0


class SingleWrites:
    """Sends writes one at a time, tracks each until its copies have arrived or are overdue, and judges their timing."""

    def __init__(self, subject: Subject, min_ms: float = 0.0) -> None:
        self.writes: list[Tracked] = []
        self.idle_ms = 0.0
        """The noise of the machine: the longest read at the leader while no write was in flight."""
        self._subject = subject
        self._settings_line = subject.settings_line
        self._quorum = subject.quorum
        self._min_ms = min_ms
        self._max_ms = subject.max_delay_ms or 0.0
        self._range_ms = self._max_ms - min_ms

    async def run(self, count: int = MOST_WRITES) -> None:
        """Send and track writes, one at a time, until there are `count` of them.

        Stop sooner if they suffice to judge the delays, and what a response waits for.
        """
        target = self._subject.target
        self.idle_ms = max(self.idle_ms, await idle_noise_ms(self._subject))
        ends_ms = target.now_ms() + max(LIMIT_MS, 1.5 * MOST_WRITES * self._max_ms)
        async with tracking(self._subject) as tracker:
            while len(self.writes) < count and not self._is_conclusive() and target.now_ms() < ends_ms:
                self.writes.append(await self._track(tracker))

    async def _track(self, tracker: Tracker) -> Tracked:
        now_ms, write = self._subject.target.now_ms, tracker.write()
        tracker.poll([write])
        await tracker.wait(lambda: write.put is not None, now_ms() + RESPONSE_LIMIT_MS + self._max_ms)
        due_ms = now_ms() + (self._max_ms or 1000.0)

        def is_over() -> bool:
            return all(copy.has_arrived or copy.absent_ms > due_ms + write.leader_read_ms for copy in write.copies)

        await tracker.wait(is_over, due_ms + LIMIT_MS / 3)
        reads = len(tracker.leader_reads_ms)  # The read in flight belongs to this write's noise.
        await tracker.wait(lambda: len(tracker.leader_reads_ms) > reads, now_ms() + 1000)
        return write

    def _is_conclusive(self) -> bool:
        if len(self.writes) < FEWEST_WRITES:
            return False
        if not self._quiet and len(self.writes) > TIGHT_WRITES:
            return True
        knows_waiting = self.has_remaining_sends or len(self._late) >= TIGHT_WRITES
        is_full = self._quorum == len(self._subject.followers)
        return bool(self._pattern()) or ((knows_waiting or is_full) and self._is_random())

    @property
    def slowest_ms(self) -> float:
        """The longest time from the start of a write to its response, or to its arrival at a follower.

        The slowest write is left out if there are several.
        """
        ends = [[write.acknowledged_ms, *(copy.present_ms for copy in write.copies)] for write in self.writes]
        times = sorted(
            max((ms - write.begun_ms for ms in each if ms < math.inf), default=0.0)
            for write, each in zip(self.writes, ends, strict=True)
        )
        return times[-2] if len(times) >= FEWEST_WRITES else max(times, default=0.0)

    @property
    def noise_ms(self) -> float:
        """The median `Tracked.noise_ms` of the writes: how long a busy machine has usually held a send back."""
        return median(write.noise_ms for write in self.writes)

    @property
    def is_noisy(self) -> bool:
        """Whether the machine's timing noise (`noise_ms`) is large compared with the range of the simulated delays."""
        return self.noise_ms > TIGHT_SHARE * (self._range_ms or SHORTEST_RANGE_MS)

    @property
    def is_clearly_delayed(self) -> bool:
        """Whether at least two writes took longer to reach a follower than the machine's timing noise explains.

        Also true if the followers cannot be read.
        """
        clear = sum(write.delayed_ms - 2 * write.noise_ms > CLEAR_DELAY_MS for write in self.writes)
        return clear >= 2 or not self.writes[0].copies

    @property
    def can_overtake(self) -> bool:
        """Whether the time that writes take to reach a follower varies, so that a send can overtake an earlier one.

        At least two writes must have been clearly slower than the fastest one at a follower. One is not enough, because
        the first write of a process is slow without any delay.
        """
        slower: set[int] = set()
        for copies in _by_follower(self.writes):
            limit_ms = min(copy.present_ms for copy in copies) + MARGIN_MS
            slower |= {number for number, copy in enumerate(copies) if copy.has_arrived and copy.absent_ms > limit_ms}
        return len(slower) >= 2

    @property
    def has_wrong_unit(self) -> bool:
        """Whether the delays seem to be in a wrong unit: the copies came without any delay, or did not come at all."""
        if not any(write.copies for write in self.writes):
            return any(write.acknowledged_ms - write.begun_ms < self._min_ms for write in self.writes)
        return not self._delayed(any)

    @property
    def has_delays(self) -> bool:
        """Whether every write was delayed on its way to at least one follower."""
        return self._delayed(all)

    def _delayed(self, quantifier: Callable[[Iterable[bool]], bool]) -> bool:
        return quantifier(write.delayed_ms > SHORTEST_DELAY_MS for write in self.writes)

    @property
    def stall_ms(self) -> float:
        """For how long a write usually keeps the leader from serving reads."""
        return median(write.stall_ms for write in self.writes)

    @property
    def losses(self) -> int:
        """The number of acknowledged writes that were not seen to arrive at every follower."""
        return sum(write.acknowledged_ms < math.inf and not write.is_complete for write in self.writes)

    @property
    def _quiet(self) -> list[Tracked]:
        """The writes during which the leader hardly stalled, so that their arrival times show the simulated delays."""
        return [write for write in self.writes if write.stall_ms <= QUIET_SHARE * self._range_ms]

    @property
    def responds_early(self) -> bool:
        """Whether the leader acknowledges writes before every follower has them."""
        return self._lacked_after_response(0)

    @property
    def has_remaining_sends(self) -> bool:
        """Whether the leader acknowledges writes that it has yet to send to some followers.

        It could then drop those remaining sends.
        """
        return self._lacked_after_response(MARGIN_MS)

    def _lacked_after_response(self, margin_ms: float) -> bool:
        """Whether at least two writes were still missing at a follower `margin_ms` after their acknowledgement.

        One write is not enough, because its send may have failed. The result is false at the full quorum, where a
        missing write shows only a follower that confirms a write before its reads return it.
        """
        if self._quorum is not None and self._quorum >= max(len(self._subject.followers), EXERCISE_FOLLOWERS):
            return False
        lacked = [w for w in self.writes if any(copy.absent_ms > w.acknowledged_ms + margin_ms for copy in w.copies)]
        return len(lacked) >= 2

    @property
    def responds_first(self) -> bool:
        """Whether most writes were acknowledged before any follower had them."""
        early = [write for write in self.writes if all(c.absent_ms > write.acknowledged_ms for c in write.copies)]
        return 2 * len(early) > len(self.writes)

    # --- randomness ---

    def _is_random(self, control_ms: float = 0.0) -> bool:
        """Whether the delays are random: several writes all differ in the gaps between their arrivals at the followers.

        `control_ms` is a lower bound of the machine's timing noise.
        """
        blocks_reads = self._subject.has(defects.REQUESTS_QUEUE)  # Reads at such a leader do not measure the noise.
        gaps = [
            _gaps(write, max(control_ms, self.idle_ms + write.follower_read_ms if blocks_reads else write.noise_ms))
            for write in self.writes
        ]
        margin_ms = max(self._range_ms * DISTINCT_SHARE, MARGIN_MS)
        distinct = {
            (one, other)
            for one, other in itertools.combinations(range(len(gaps)), 2)
            if any(least + gaps[other][pair[::-1]] > margin_ms for pair, least in gaps[one].items())
        }
        groups = itertools.combinations(range(len(gaps)), DISTINCT_WRITES)
        return any(distinct.issuperset(itertools.combinations(group, 2)) for group in groups)

    def _pattern(self) -> str:
        """The evidence that the delays are not random, if there is any."""
        quiet, tight_ms = self._quiet, self._range_ms * TIGHT_SHARE
        if self._range_ms < SHORTEST_RANGE_MS or len(self._subject.followers) < 4 or not self.writes[0].copies:
            return ""
        together = sum(_most_spread(write.copies) < tight_ms for write in quiet)
        if together >= max(TIGHT_WRITES, len(quiet) - 2):
            return f"in {together} of {len(self.writes)} writes all copies arrived within {tight_ms:.0f} ms"
        outliers = len(quiet) // 4
        if len(quiet) > TIGHT_WRITES and all(_most_spread(each, outliers) < tight_ms for each in _by_follower(quiet)):
            return f"in {len(quiet)} writes each follower's copy took the same time, within {tight_ms:.0f} ms"
        return ""

    def judge_randomness(self, control_ms: float = 0.0) -> None:
        """Judge whether the delays are random. They must be known to be in force.

        `control_ms` is how far apart the copies of a write arrive under one fixed delay.
        """
        subject, defect = self._subject, defects.DELAY_NOT_RANDOM
        delays = f"delays {self._min_ms:g} to {self._max_ms:g} ms"
        noise = f"the noise of about {max(self.noise_ms, control_ms):.0f} ms"
        if not (pattern := self._pattern()):
            if self._is_random(control_ms):
                why = f"{delays}: the times between the copies differ from write to write, by more than {noise}"
                return subject.conclude(ProbeOutcome.OK, why, defect)
            why = f"{delays}: {len(self.writes)} writes did not stand out from {noise}"
            advice = "read how the leader draws its delays, or " + RUN_AGAIN
            return subject.conclude(ProbeOutcome.UNDECIDED, why, defect, advice=advice)
        evidence = f"{delays}: {pattern}"
        picture = by_write(self.writes, "When the copies of single writes arrived at the followers.")
        return subject.found(defect, evidence, picture, recipes.DELAY_NOT_RANDOM, settings=self._settings_line)

    # --- what the response waits for ---

    @property
    def _late(self) -> list[Tracked]:
        """The acknowledged writes that reached the last follower well after they had reached a quorum of followers."""
        quorum = self._quorum
        if quorum is None or quorum >= len(self.writes[0].copies):
            return []
        return [write for write in self._quiet if _waited_ms(write, quorum) > 2 * MARGIN_MS]

    def judge_waiting(self) -> None:
        """Record a verdict on whether the leader's response waits for the last follower, and not just for the quorum.

        The evidence is writes that a quorum of followers had well before the response.
        """
        subject, quorum, late = self._subject, self._quorum, self._late
        if self.responds_early:
            evidence = "writes were acknowledged while a follower still lacked them"
            return subject.conclude(ProbeOutcome.OK, evidence, defects.WAITS_FOR_ALL)
        if quorum is None or quorum >= len(subject.followers):
            why = "needs a known write quorum below the number of followers"
            return subject.conclude(ProbeOutcome.SKIPPED, why, defects.WAITS_FOR_ALL)
        is_early = any(copy.absent_ms > write.acknowledged_ms for write in self.writes for copy in write.copies)
        if len(late) < TIGHT_WRITES - 1 or is_early:
            why = "the copies and the responses arrived too close together to tell"
            advice = "pause one follower, and see whether a write is still acknowledged at once"
            return subject.conclude(ProbeOutcome.UNDECIDED, why, defects.WAITS_FOR_ALL, advice=advice)
        evidence = (
            f"quorum {quorum}: all {len(self.writes)} writes were acknowledged only with their last copy, up to "
            f"{max(_waited_ms(write, quorum) for write in late):.0f} ms after the quorum had them"
        )
        picture = by_write(self.writes, "When the copies of single writes arrived, and when the response did.")
        return subject.found(defects.WAITS_FOR_ALL, evidence, picture, recipes.WAITS_FOR_ALL)

    def judge_sequence(self) -> None:
        """Record a verdict on whether the leader sends a write to one follower after another.

        If so, writes reach the followers always in the same order, and later than a single delay explains.
        """
        subject, longest_ms = self._subject, self._max_ms
        before = {
            (one.node, other.node)
            for write in self.writes
            for one, other in itertools.permutations(write.copies, 2)
            if one.present_ms < other.absent_ms and other.has_arrived
        }
        if any(pair[::-1] in before for pair in before):
            return subject.conclude(
                ProbeOutcome.OK, "the copies of a write arrive in varying order", defects.ONE_BY_ONE
            )
        overdue = [write for write in self.writes if write.delayed_ms > longest_ms + 2 * MARGIN_MS + 4 * self.idle_ms]
        if longest_ms < SHORTEST_RANGE_MS or len(overdue) < FEWEST_WRITES or len(before) < len(subject.followers):
            why = "the copies arrived in one order or together, but no later than one delay may explain"
            advice = f"let the leader delay its sends at random, by up to {SHORTEST_RANGE_MS:g} ms or more"
            advice += "" if len(subject.followers) >= EXERCISE_FOLLOWERS else "; with --url, list all followers"
            advice += "" if longest_ms else "; with --url, give --max-delay-ms"
            if subject.has(defects.LOST_SENDS):  # Copies that never arrive show no order.
                advice = CURE_LOST_SENDS
            return subject.conclude(ProbeOutcome.UNDECIDED, why, defects.ONE_BY_ONE, advice=advice)
        evidence = (
            f"largest delay {longest_ms:g} ms: the copies of {len(self.writes)} writes always arrived in the same "
            f"order, the last after up to {self.slowest_ms:.0f} ms"
        )
        picture = by_write(self.writes, "When the copies of single writes arrived at the followers.")
        return subject.found(defects.ONE_BY_ONE, evidence, picture, recipes.SENDS_QUEUE)


def _by_follower(writes: Sequence[Tracked]) -> list[list[Copy]]:
    """For each follower, the arrivals of these writes there, timed from the start of each write."""
    rows = [
        [Copy(c.node, c.absent_ms - write.begun_ms, c.present_ms - write.begun_ms) for c in write.copies]
        for write in writes
    ]
    return [list(column) for column in zip(*rows, strict=True)]


def _gaps(write: Tracked, noise_ms: float) -> dict[tuple[str, str], float]:
    """For each ordered pair of followers, a lower bound of how much later a write reached the first than the second."""
    last_ms = write.begun_ms + write.delayed_ms  # A send that was cancelled had slept until then.
    return {
        (one.node, other.node): min(one.absent_ms, last_ms) - other.present_ms - noise_ms
        for one, other in itertools.permutations(write.copies, 2)
    }


def _most_spread(copies: Sequence[Copy], outliers: int = 0) -> float:
    """An upper bound of the time between the first and the last arrival, without the latest `outliers`."""
    kept = sorted(copies, key=lambda copy: copy.present_ms)[: max(len(copies) - outliers, 1)]
    return kept[-1].present_ms - min(copy.absent_ms for copy in kept)


def _waited_ms(write: Tracked, quorum: int) -> float:
    """A lower bound of the time between a write's arrival at `quorum` followers and its arrival at all of them.

    It is 0 if the write was not acknowledged.
    """
    if write.acknowledged_ms == math.inf:
        return 0.0
    return max(copy.absent_ms for copy in write.copies) - sorted(c.present_ms for c in write.copies)[quorum - 1]
