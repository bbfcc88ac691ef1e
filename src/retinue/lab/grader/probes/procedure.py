"""The order of the probes: for a project whose nodes can be controlled, and for a server that is already running.

A project is started without data each time: with a majority quorum and random delays; with the full quorum and one long
delay; and, while verdicts are undecided, in *reruns* with delays that stand out from the noise. Probes that may leave
the cluster in a strange state come last in each start.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from retinue.cluster.local.faults import Action
from retinue.errors import ClusterError
from retinue.lab.grader.probes import defects, fixed_delay, queues, recipes
from retinue.lab.grader.probes.budget import LIMIT_S, TimeLimit
from retinue.lab.grader.probes.delays import FEWEST_WRITES, SingleWrites
from retinue.lab.grader.probes.early_responses import probe_early_responses
from retinue.lab.grader.probes.failed_writes import READ_THE_LOG, judge_all_writes, probe_failed_writes
from retinue.lab.grader.probes.failures import ALONE_DEFECTS, NAME_THE_READ, WAITING_DEFECTS, FailureProbes
from retinue.lab.grader.probes.findings import RUN_AGAIN, Grid, ProbeOutcome, ProbeResult
from retinue.lab.grader.probes.masking import skip_hidden
from retinue.lab.grader.probes.nodes import Nodes
from retinue.lab.grader.probes.random_burst import probe_random_burst
from retinue.lab.grader.probes.replicas import (
    ORDER_DEFECTS,
    REPLICA_DEFECTS,
    doubt_losses_under_load,
    probe_follower_writes,
    probe_replicas,
    skip_deletes,
)
from retinue.lab.grader.probes.restarting import probe_versions
from retinue.lab.grader.probes.settings import StartSettings
from retinue.lab.grader.probes.starting import (
    LAST_WRITE_TIMEOUT_S,
    Starter,
    Unhealthy,
    discover_with_retries,
    judge_unhealthy,
    learn_words,
    warm_up,
)
from retinue.lab.grader.probes.subject import UNKNOWN_DELAY_MS, Subject
from retinue.lab.grader.probes.waiting import Pace
from retinue.lab.histories.diagnosis import counted
from retinue.lab.replication import KeyKind, ReplicationProbe
from retinue.lab.targets.dialects import Dialect
from retinue.lab.targets.foreign.discovery import DiscoveryOptions

ALONE_TIMEOUT_S = 6.5
"""The timeout of a write without followers. It is just above the usual timeout of a server."""
LONG_TIMEOUT_S = 32.0
"""The timeout of a second write without followers, if the first got no response."""
SLOW_LEADER_MS = 400.0
"""The time for which each write may block the leader before the leader counts as slow.

With a slow leader, no practical delay is long enough to separate the waves in which a burst of writes arrives.
"""
RERUNS = 2
NOISE_TIMES = 5
LARGEST_SCALE = 5.0
"""The largest factor by which a rerun of undecided probes widens the range of the delays of the first start.

Within that limit, the range of a rerun is `NOISE_TIMES` the machine's timing noise.
"""
SHORT_DELAYS_MS = (20.0, 250.0)
"""The range of delays for a repeated probe that must not run into a short timeout of the server."""

_TIMING_DEFECTS = (*fixed_delay.DEFECTS, defects.DELAY_NOT_RANDOM)
_READING_DEFECTS = (*REPLICA_DEFECTS, *_TIMING_DEFECTS, defects.FOLLOWER_TAKES_WRITES, defects.VERSIONS_RESTART)
_QUORUM_DEFECTS = (*WAITING_DEFECTS, defects.DEAD_FOLLOWER, defects.LEADER_COUNTED, defects.QUORUM_IGNORED)
_NAME_THE_QUORUM = "set the quorum with a variable in the compose file, or name it with --quorum-variable"


def _longest_ms(subject: Subject, writes: SingleWrites) -> float:
    """The longest that a healthy send takes."""
    if subject.max_delay_ms is None:
        return max(UNKNOWN_DELAY_MS, 2 * writes.slowest_ms)
    return max(subject.max_delay_ms, writes.slowest_ms)


def _describe(subject: Subject, writes: SingleWrites) -> None:
    api = subject.target.api
    subject.about["nodes"] = f"{subject.leader} and {counted(len(subject.followers), 'follower')}"
    subject.about["API"] = api.dialect.routes
    if api.follower_reader and api.follower_reader.route != api.dialect.read:
        subject.about["API"] += f"; at followers {api.follower_reader.route}"
    learn_words(subject, [write.put for write in writes.writes if write.put is not None])
    subject.conclude(ProbeOutcome.OK, "writes are acknowledged", defects.WRITES_FAIL)


async def _probe_reading(subject: Subject, writes: SingleWrites) -> ReplicationProbe | None:
    """Run the probes that only write and read. Returns the replication probe; `None` if no follower can be read."""
    if not subject.followers or subject.target.api.follower_reader is None:
        why, advice = "no route returned a value at a follower", NAME_THE_READ
        if not subject.followers:
            why, advice = "no follower is known", "give the followers' addresses with --followers"
        subject.conclude(ProbeOutcome.UNDECIDED, why, *_READING_DEFECTS, advice=advice)
        if not subject.target.deletes:
            skip_deletes(subject)
        await probe_failed_writes(subject, _longest_ms(subject, writes), has_raced=False)
        return None
    await writes.run()
    subject.assumed_delay_ms = _longest_ms(subject, writes)
    _describe(subject, writes)
    writes.judge_waiting()
    probe = await probe_replicas(subject, writes, _longest_ms(subject, writes))
    await probe_failed_writes(subject, _longest_ms(subject, writes), has_raced=True)
    subject.progress("a write at a follower")
    await probe_follower_writes(subject, _longest_ms(subject, writes))
    return probe


def _is_open(subject: Subject, *probed: defects.Defect) -> bool:
    return ProbeOutcome.UNDECIDED in map(subject.verdict, probed)


def _is_worth_comparing(subject: Subject, *, can_lose: bool, can_overtake: bool) -> bool:
    """Whether to compare the replicas again: a probe of them is undecided, and a rerun could expose its defect.

    `can_lose` and `can_overtake` say whether the leader's sends could be lost, and could overtake each other.
    """
    return (
        _is_open(subject, defects.DELETE_NOT_SENT)
        or (can_lose and _is_open(subject, defects.LOST_SENDS))
        or (can_overtake and _is_open(subject, *ORDER_DEFECTS))
    )


def final_findings(subject: Subject, rest: ProbeOutcome, why: str, advice: str = RUN_AGAIN) -> list[ProbeResult]:
    """The findings when a run has ended, in whatever way. Defects without a probe get the verdict `rest`."""
    judge_all_writes(subject)
    skip_hidden(subject)
    return subject.findings(rest, why, advice)


def _out_of_time(subject: Subject, budget: TimeLimit) -> list[ProbeResult]:
    why = f"the check reached its limit of {budget.limit_s:g} s of probing, which is no fault of the solution"
    return final_findings(subject, ProbeOutcome.UNDECIDED, why, RUN_AGAIN)


async def check_running(
    subject: Subject, urls: dict[str, str], named: Dialect | None, token: str, limit_s: float = LIMIT_S
) -> list[ProbeResult]:
    """Run the probes that need no control of the nodes. The subject has the quorum and delay that the user gave."""
    budget = TimeLimit(limit_s + 100 * (subject.max_delay_ms or 0) / 1000)
    findings = None
    async with budget.running():
        findings = await _probe_running(subject, urls, named, token)
    return findings or _out_of_time(subject, budget)


async def _probe_running(
    subject: Subject, urls: dict[str, str], named: Dialect | None, token: str
) -> list[ProbeResult]:
    subject.progress("discovering the API")
    timeout_s = max(12.0, 6 * (subject.max_delay_ms or 0) / 1000)
    try:
        await discover_with_retries(subject, urls, DiscoveryOptions(named, (), False, timeout_s), token)
    except Unhealthy as error:
        judge_unhealthy(subject, error)
        return final_findings(subject, ProbeOutcome.SKIPPED, "no write is acknowledged")
    writes = SingleWrites(subject)
    _describe(subject, writes)
    subject.progress("single writes")
    if (probe := await _probe_reading(subject, writes)) is not None:
        writes.judge_sequence()
        if subject.max_delay_ms is None:
            subject.conclude(ProbeOutcome.SKIPPED, "needs --max-delay-ms", defects.DELAY_NOT_RANDOM, defects.POOL)
        elif not subject.has(defects.ONE_BY_ONE):
            if writes.has_delays:
                writes.judge_randomness()
            else:
                why = "not every write had a delayed copy"
                advice = "start the server with delays of 0 to 1000 ms, and give --max-delay-ms 1000"
                subject.conclude(ProbeOutcome.UNDECIDED, why, defects.DELAY_NOT_RANDOM, advice=advice)
            subject.progress("concurrent writes")
            await probe_random_burst(subject, writes, subject.max_delay_ms)
        doubt_losses_under_load(subject, probe, writes.losses, _longest_ms(subject, writes))
        compares = _is_worth_comparing(subject, can_lose=writes.has_remaining_sends, can_overtake=writes.can_overtake)
        if compares and not subject.has(defects.LOST_SENDS):
            probe = await probe_replicas(subject, writes, _longest_ms(subject, writes), is_thorough=True)
            doubt_losses_under_load(subject, probe, writes.losses, _longest_ms(subject, writes))
        await probe_early_responses(subject, writes.slowest_ms)
    return final_findings(subject, ProbeOutcome.SKIPPED, "needs control of the nodes: give the project's folder")


class ProjectCheck:
    """Runs all probes on a project, whose nodes it starts and stops. `quorum` is a majority of the followers."""

    def __init__(self, subject: Subject, nodes: Nodes, named: Dialect | None, quorum: int) -> None:
        self._budget = TimeLimit()
        self.starter = Starter(subject, nodes, named, self._budget)
        self._subject = subject
        self._nodes = nodes
        self._quorum = quorum
        self._first = StartSettings()
        self._control_ms: float | None = None
        """The time between a write's first and last arrival at the followers, measured when all its delays were equal.

        `None` unless the solution's variables for the delay were seen to take effect.
        """

    async def run(self, limit_s: float = LIMIT_S) -> list[ProbeResult]:
        """Run the probes, for at most `limit_s` without the time that starts take.

        Raises `ClusterError` if the project does not start, or its API cannot be discovered.
        """
        subject, variables, ended_early = self._subject, self._nodes.variables, None
        self._budget.limit_s = limit_s
        async with self._budget.running():
            ended_early = await self._probe()
        if ended_early:
            return ended_early
        self._explain_away()
        named = ", ".join([*variables.quorum, *variables.min_delay, *variables.max_delay]) or "none found"
        subject.about["settings"] = named + (f" in {self._first.unit.name}" if self._first.unit else "")
        self.starter.setup = self._first
        if self._budget.is_spent:
            return _out_of_time(subject, self._budget)
        return final_findings(subject, ProbeOutcome.SKIPPED, "an earlier finding leaves nothing to probe")

    async def _probe(self) -> list[ProbeResult] | None:
        """Run all probes. Returns the findings if the check ends after the first start, and otherwise `None`."""
        subject, nodes = self._subject, self._nodes
        try:
            writes = await self.starter.first_start(self._quorum)
        except Unhealthy as error:
            judge_unhealthy(subject, error, await nodes.log(self.starter.leader), nodes.caveat)
            self._judge_containers()
            return final_findings(subject, ProbeOutcome.SKIPPED, "no write is acknowledged")
        self._first = self.starter.setup
        _describe(subject, writes)
        self._judge_containers()
        if nodes.caveat and not subject.target.api.is_replicated:
            return final_findings(subject, ProbeOutcome.UNDECIDED, "no write reached a follower", nodes.caveat)
        probe = await _probe_reading(subject, writes)
        longest_ms, delay_ms = _longest_ms(subject, writes), subject.max_delay_ms or UNKNOWN_DELAY_MS / 2
        failures = FailureProbes(subject, nodes, Pace(max(delay_ms, writes.slowest_ms), delay_ms, writes.idle_ms))
        try:
            await self._probe_failures(failures, writes, probe)
            if probe is not None:
                with self._undecided_on_error(*_TIMING_DEFECTS):
                    await self._probe_timing(failures, writes)
            with self._undecided_on_error(defects.QUORUM_IGNORED):
                await self._probe_quorum_again(failures)
            with self._undecided_on_error():
                await self._probe_alone_again(failures)
        finally:
            if probe is not None:
                doubt_losses_under_load(subject, probe, writes.losses, longest_ms)
            if not failures.had_copies and subject.verdict(defects.ONE_BY_ONE) is not ProbeOutcome.OK:
                why = "writes waited for paused followers, but perhaps only because their sends queue"
                subject.withdraw(defects.WAITS_FOR_FIXED, ProbeOutcome.UNDECIDED, why, queues.READ_THE_CODE)
        if probe is not None:
            with self._undecided_on_error():
                await self._rerun_undecided(writes)
        return None

    @contextmanager
    def _undecided_on_error(self, *probed: defects.Defect) -> Iterator[None]:
        """Catch a cluster error in the block, and mark the `probed` defects that have no verdict as undecided."""
        try:
            yield
        except (ClusterError, Unhealthy) as error:
            why = error.detail.rstrip(".") if isinstance(error, ClusterError) else f"a healthy write got {error}"
            self._subject.conclude(
                ProbeOutcome.UNDECIDED, why, *(f for f in probed if self._subject.verdict(f) is None)
            )

    def _judge_containers(self) -> None:
        shared, defect = self._nodes.shared_container, defects.SHARED_CONTAINER
        if shared:
            picture = Grid("The container of each follower.", [""], {node: [("the same", "bad")] for node in shared})
            evidence = f"{len(shared)} followers listen in one container"
            self._subject.found(defect, evidence, picture, recipes.SHARED_CONTAINER)
        else:
            self._subject.conclude(ProbeOutcome.OK, "each follower has its own container", defect)

    # --- paused and dead followers ---

    async def _probe_failures(
        self, failures: FailureProbes, writes: SingleWrites, probe: ReplicationProbe | None
    ) -> None:
        subject, quorum = self._subject, self._subject.quorum
        subject.is_healthy = False
        if quorum is None:
            why = "no variable that sets the write quorum was found, or it cannot be changed"
            subject.conclude(ProbeOutcome.UNDECIDED, why, *_QUORUM_DEFECTS, advice=_NAME_THE_QUORUM)
        elif self._nodes.shared_container or not 1 < quorum < len(subject.followers):
            why = "needs at least three followers that can fail alone"
            subject.conclude(ProbeOutcome.SKIPPED, why, *(f for f in _QUORUM_DEFECTS if subject.verdict(f) is None))
            quorum = None
        if quorum is not None:
            subject.progress("paused followers")
            with self._undecided_on_error(*WAITING_DEFECTS):
                await failures.probe_waiting(quorum, responds_early=writes.responds_early)
            with self._undecided_on_error():
                await failures.probe_too_few_paused(quorum)
        if probe is not None:
            subject.progress("a restart of the leader")
            with self._undecided_on_error(defects.VERSIONS_RESTART):
                line = self._nodes.shell_line(Action.START, [subject.leader])
                keys, longest_ms = probe.keys[KeyKind.RACED], _longest_ms(subject, writes)
                await probe_versions(subject, keys, self.starter.restart_leader, line, longest_ms)
        with self._undecided_on_error(defects.DEAD_FOLLOWER, defects.LEADER_COUNTED, *ALONE_DEFECTS):
            await self._probe_dead(failures, quorum)

    async def _probe_dead(self, failures: FailureProbes, quorum: int | None) -> None:
        subject = self._subject
        if not any(put.is_acknowledged for put in await asyncio.gather(subject.put(), subject.put())):
            await self._start_again(self.starter.setup)
        subject.progress("dead followers")
        if quorum is not None:
            is_explained = subject.has(defects.WAITS_FOR_TOO_MANY) or subject.has(defects.WAITS_FOR_FIXED)
            if is_explained:
                subject.conclude(ProbeOutcome.SKIPPED, "it waits for the wrong followers", defects.DEAD_FOLLOWER)
            elif await failures.probe_dead_followers(quorum):
                with self._undecided_on_error():  # Restart first: the earlier probes may have confused the leader.
                    await self._start_again(self.starter.setup.with_delays(*SHORT_DELAYS_MS))
                    await failures.probe_dead_followers(quorum, is_repetition=True)
            await failures.probe_too_few_alive(quorum)
        await failures.probe_alone(1000 * ALONE_TIMEOUT_S)

    async def _probe_alone_again(self, failures: FailureProbes) -> None:
        """If a write without followers got no response, repeat it with a longer timeout than the leader may have."""
        if _is_open(self._subject, defects.FAILURE_IN_BODY):
            self._subject.progress("a long wait without followers")
            await failures.probe_alone(1000 * LONG_TIMEOUT_S)

    async def _start_again(self, setup: StartSettings) -> None:
        await self.starter.start(setup)
        delays_s = len(self._subject.followers) * setup.max_ms / 1000  # The delays of the followers may add up.
        try:
            await warm_up(self._subject, LAST_WRITE_TIMEOUT_S + delays_s)
        except Unhealthy as error:
            if self._subject.is_healthy:
                evidence = f"after a new start with {self._subject.settings_line}, every write got {error}"
                self._subject.doubt(defects.WRITES_FAIL, evidence, READ_THE_LOG)
            raise

    # --- the full quorum, and one long delay ---

    async def _probe_timing(self, failures: FailureProbes, writes: SingleWrites) -> None:
        subject = self._subject
        if self._first.unit is None:
            why = "no variable that sets the delay was found, or it has no effect"
            subject.conclude(ProbeOutcome.UNDECIDED, why, *_TIMING_DEFECTS, advice=fixed_delay.USE_THE_VARIABLES)
            return writes.judge_sequence()
        probes = fixed_delay.FixedDelayProbes(subject, self.starter, self._first)
        await probes.run(failures, self._quorum, is_leader_slow=writes.stall_ms > SLOW_LEADER_MS)
        if probes.is_in_force:
            self._control_ms = probes.control_ms
            writes.judge_randomness(probes.control_ms)
        if _is_open(subject, defects.ONE_BY_ONE):
            writes.judge_sequence()
        return None

    async def _probe_quorum_again(self, failures: FailureProbes) -> None:
        """If it is undecided whether the solution obeys its quorum setting, probe that again under short delays."""
        subject, defect = self._subject, defects.QUORUM_IGNORED
        if subject.verdict(defect) in (None, ProbeOutcome.UNDECIDED) and subject.quorum is not None:
            await self.starter.start(self._first._replace(quorum=len(subject.followers)).with_delays(*SHORT_DELAYS_MS))
            await subject.put()  # The first write of a process is slow.
            put = await subject.put()
            await failures.probe_quorum_changed(self._quorum, max(put.written.latency_ms, subject.max_delay_ms or 0))

    # --- reruns ---

    async def _rerun_undecided(self, writes: SingleWrites) -> None:
        """Rerun the undecided probes that need random delays, with delays that stand out from the timing noise.

        A rerun uses quorum 1. There, a leader that takes the writes of a key in turn reorders the most sends, and a
        leader that counts itself towards the quorum may send nothing. If the leader is known to lose the sends beyond
        its quorum, the rerun uses the full quorum instead, at which it loses none.
        """
        subject, first, scale = self._subject, self._first, 0.0
        for number in range(RERUNS):
            loses = subject.has(defects.LOST_SENDS)
            times = self._control_ms is not None and _is_open(subject, defects.DELAY_NOT_RANDOM)
            may_be_random = times or (writes.can_overtake and not subject.has(defects.DELAY_NOT_RANDOM))
            can_lose = writes.has_remaining_sends or (may_be_random and not subject.has(defects.WAITS_FOR_ALL))
            compares = _is_worth_comparing(subject, can_lose=can_lose, can_overtake=may_be_random)
            compares |= not number and not loses and subject.has(defects.LEADER_COUNTED)
            if not (times or compares):
                return
            wanted = NOISE_TIMES * max(writes.noise_ms, self._control_ms or 0) / (first.max_ms - first.min_ms or 1)
            scale = round(min(max(wanted, 2 * scale if times else 1, 1), LARGEST_SCALE), 1)
            quorum = first.quorum and (len(subject.followers) if loses else 1)
            setup = first._replace(quorum=quorum).with_delays(scale * first.min_ms, scale * first.max_ms)
            await self._start_again(setup)
            writes = SingleWrites(subject, setup.min_ms)
            subject.progress("single writes")
            await (writes.run() if times else writes.run(FEWEST_WRITES))
            if times:
                writes.judge_randomness(self._control_ms or 0)
            if compares:
                probe = await probe_replicas(subject, writes, _longest_ms(subject, writes), is_thorough=True)
                if not loses:
                    doubt_losses_under_load(subject, probe, writes.losses, _longest_ms(subject, writes))

    def _explain_away(self) -> None:
        """Withdraw findings that cannot stand on their own.

        Such a finding is only the effect of another defect, or rests on a setting that may not be in force.
        """
        subject, variables = self._subject, self._nodes.variables
        if subject.verdict(defects.ONE_BY_ONE) in (ProbeOutcome.FOUND, ProbeOutcome.SKIPPED):
            subject.withdraw(
                defects.WAITS_FOR_FIXED, ProbeOutcome.SKIPPED, "sends that queue wait for those before them"
            )
        if subject.has(defects.DELAY_IN_FOLLOWER):
            for defect in queues.QUEUE_DEFECTS:
                why = "sends queue, but perhaps only because the followers sleep"
                subject.withdraw(defect, ProbeOutcome.UNDECIDED, why, "move the delay to the leader, and check again")
        if subject.has(defects.QUORUM_IGNORED):
            for defect in (defects.LEADER_COUNTED, defects.WAITS_FOR_TOO_MANY):
                subject.withdraw(defect, ProbeOutcome.SKIPPED, "the quorum is ignored")
        is_declared = any(name in variables.own for name in variables.quorum)
        if not is_declared and subject.verdict(defects.QUORUM_IGNORED) is not ProbeOutcome.OK:
            why = "the compose file sets no quorum, and none could be shown to be in force"
            for defect in _QUORUM_DEFECTS:
                subject.withdraw(defect, ProbeOutcome.UNDECIDED, why, _NAME_THE_QUORUM)
            for defect in (defects.LEADER_COUNTED, defects.WAITS_FOR_TOO_MANY):
                if subject.verdict(defect) is ProbeOutcome.OK:
                    subject.doubt(defect, why, _NAME_THE_QUORUM)
