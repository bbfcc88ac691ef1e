"""The probes that give every send of the leader the same long delay.

The delay is made shorter for a leader whose sends time out, and longer for a busy machine.
"""

import asyncio

from retinue.lab.grader.probes import defects, queues
from retinue.lab.grader.probes.failures import FailureProbes
from retinue.lab.grader.probes.findings import ProbeOutcome
from retinue.lab.grader.probes.settings import StartSettings
from retinue.lab.grader.probes.starting import Starter
from retinue.lab.grader.probes.subject import Subject
from retinue.lab.grader.probes.tracking import Tracked, Tracker

SHORT_DELAY_MS = 1400.0
"""The delay for a leader that gives up under the usual one. It is below a timeout of 2 s."""
LONG_DELAYS_MS = (7000.0, 15_000.0)
SINGLE_WRITES = 4
BURSTS = 5
REFUSED_MS = 400.0
IN_FORCE_SHARE = 0.8
"""The share of the fixed delay for which a write must stay absent at a follower to show that the delay is in force."""

DEFECTS = (defects.ONE_BY_ONE, *queues.QUEUE_DEFECTS, defects.DELAY_IN_FOLLOWER)
USE_THE_VARIABLES = "let the leader read its delays from MIN_DELAY and MAX_DELAY, and set both in the compose file"


class FixedDelayProbes:
    """The probes under one fixed delay. They start the nodes at the full quorum, with the delay unit of `first`."""

    def __init__(self, subject: Subject, starter: Starter, first: StartSettings) -> None:
        self.is_in_force = True
        """False once the variables of the delay are seen to have no effect."""
        self.control_ms = 0.0
        """The measured time from a write's first to its last arrival at a follower, when all its delays are equal."""
        self._subject = subject
        self._starter = starter
        self._full = first._replace(quorum=first.quorum and len(subject.followers))
        self._delay_ms = queues.DELAY_MS

    async def run(self, failures: FailureProbes, quorum: int, *, is_leader_slow: bool) -> None:
        """Run the probes under a fixed delay. `quorum` is the write quorum of the solution's first start."""
        subject = self._subject
        for delay_ms in (queues.DELAY_MS, SHORT_DELAY_MS):
            if tracker := await self._start(delay_ms):
                break
        else:
            why = f"under a delay of {self._delay_ms / 1000:g} s no copy arrived: the leader gives up sooner"
            advice = "raise the leader's timeouts to 5 s beyond its largest delay, and check again"
            return subject.conclude(ProbeOutcome.UNDECIDED, why, *DEFECTS, advice=advice)
        if (write := await self._probe_single_writes(tracker)) is None:
            return None
        if write.put is not None and write.put.is_acknowledged and subject.verdict(defects.QUORUM_IGNORED) is None:
            subject.progress("paused followers at the full quorum")
            await failures.probe_quorum_changed(quorum, write.put.written.latency_ms)
        if subject.verdict(defects.POOL) is None:
            await self._probe_bursts(failures.holds_lock, LONG_DELAYS_MS[: 1 if is_leader_slow else None])
        return None

    async def _start(self, delay_ms: float, *, delays_followers: bool = False) -> Tracker | None:
        """Start the nodes with this fixed delay, and warm them up with one or two writes.

        Return the tracker of the first write that reaches a follower; `None` if none does.
        """
        long = self._full.with_delays(delay_ms - queues.DELAY_RANGE_MS, delay_ms)
        self._delay_ms = long.max_ms
        delays_followers |= self._subject.has(defects.DELAY_IN_FOLLOWER)
        await self._starter.start(long, followers=long if delays_followers else long.with_delays(1, 10))
        self._subject.progress("one write with a long delay")
        for _ in range(2):
            tracker = await queues.single_write(self._subject, self._delay_ms)
            if any(copy.has_arrived for copy in tracker.copies):
                return tracker
            if (put := tracker.writes[0].put) and put.reports_failure and put.written.latency_ms < REFUSED_MS:
                await asyncio.sleep(1)  # The leader may not have found its followers yet.
        return None

    async def _probe_single_writes(self, cold: Tracker) -> Tracked | None:
        """Judge whether the leader or the followers apply the delay, and whether the sends of one write are concurrent.

        `cold` has tracked the warm-up write after the start. Returns a write that was delayed, if there was one.
        """
        subject, delay_ms = self._subject, self._delay_ms
        for _ in range(SINGLE_WRITES):
            tracker = await queues.single_write(subject, delay_ms)
            [write] = tracker.writes
            if write.delayed_ms > IN_FORCE_SHARE * delay_ms:
                subject.conclude(ProbeOutcome.OK, "the leader's delay holds the sends back", defects.DELAY_IN_FOLLOWER)
                break
            arrived_ms = [copy.present_ms - write.begun_ms for copy in write.copies if copy.has_arrived]
            if arrived_ms and max(arrived_ms) < delay_ms / 3:
                if (delayed := await self._delay_followers(write)) is None:
                    return None
                cold, tracker = delayed
                break
        else:
            why = f"under a delay of {delay_ms / 1000:g} s the copies came neither at once nor after the delay"
            subject.conclude(ProbeOutcome.UNDECIDED, why, *DEFECTS, advice=USE_THE_VARIABLES)
            return None
        queues.judge_single_write(subject, cold, delay_ms)
        queues.judge_single_write(subject, tracker, delay_ms)
        for _ in range(SINGLE_WRITES - 2):
            if subject.verdict(defects.ONE_BY_ONE) is ProbeOutcome.UNDECIDED:
                tracker = await queues.single_write(subject, delay_ms)
                queues.judge_single_write(subject, tracker, delay_ms)
        subject.suspected.discard(defects.POOL)
        [write] = tracker.writes
        if subject.verdict(defects.ONE_BY_ONE) is ProbeOutcome.OK:
            self.control_ms = write.begun_ms + write.delayed_ms - min(copy.present_ms for copy in write.copies)
        return write

    async def _delay_followers(self, undelayed: Tracked) -> tuple[Tracker, Tracker] | None:
        """Restart with the delay set on the followers too, because setting it on the leader did not delay `undelayed`.

        Returns the trackers of two new writes if both are delayed, and otherwise `None`.
        """
        subject, delay_ms = self._subject, self._delay_ms
        if cold := await self._start(delay_ms, delays_followers=True):
            warm = await queues.single_write(subject, delay_ms)
            if all(each.writes[0].delayed_ms > IN_FORCE_SHARE * delay_ms for each in (cold, warm)):
                queues.found_delay_in_follower(subject, undelayed, warm.writes[0], delay_ms)
                return cold, warm
        self.is_in_force = False
        why = "the variables of the delay have no effect"
        subject.conclude(ProbeOutcome.UNDECIDED, why, *DEFECTS, defects.DELAY_NOT_RANDOM, advice=USE_THE_VARIABLES)
        return None

    async def _probe_bursts(self, holds_lock: bool, longer_ms: tuple[float, ...]) -> None:
        """Send bursts of concurrent writes until it is decided whether the leader's sends wait for each other.

        If a burst reaches the followers in separate waves, it is repeated to confirm them. Otherwise the next burst
        runs under the next delay of `longer_ms`.
        """
        subject, bursts = self._subject, queues.Bursts(self._subject, holds_lock=holds_lock)
        delays_ms = iter(longer_ms if self._delay_ms >= queues.DELAY_MS else (self._delay_ms,))
        for left in reversed(range(BURSTS)):
            subject.progress("concurrent writes")
            await bursts.probe(self._delay_ms)
            if subject.verdict(defects.POOL) is not ProbeOutcome.UNDECIDED or subject.has(defects.DELAY_IN_FOLLOWER):
                return
            delay_ms = self._delay_ms if bursts.had_waves else next(delays_ms, None)
            if delay_ms is None or not left:
                return
            if (delay_ms != self._delay_ms or not bursts.is_drained) and not await self._start(delay_ms):
                return
