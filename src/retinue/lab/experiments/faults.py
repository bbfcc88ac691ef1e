"""The `faults` experiment: fault injection (kill, pause, partition, failover) while clients read and write.

Every schedule ends with the same checks: no acknowledged write is lost, the history is linearizable, and all replicas
are equal. It also measures the time until writes succeeded again.

A schedule in which a fault or repair failed passes no check. It still fails those that the failure cannot explain: no
fault excuses a lost write, a history that is not linearizable or a node that ends by itself, but a fault that remains
excuses a lack of recovery.

No faults are injected into a cluster that was not started for the experiment. It gets the same checks after the
replication probe of `retinue check`, and after clients that read and write the same few keys.
"""

import asyncio
import re
import uuid
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from itertools import pairwise
from statistics import median
from typing import Annotated

import msgspec
from msgspec import Meta

from retinue.cluster.local.faults import Action
from retinue.core.events import Outcome
from retinue.errors import ClusterError, NoQuorum, RetinueError, SettingsError
from retinue.lab.contention import MEASURE_AGAIN, SlowdownMeter, why_busy
from retinue.lab.experiments.contract import (
    Experiment,
    Report,
    Run,
    check_target,
    choose_quorum,
    require_reads,
    simulate_network,
)
from retinue.lab.experiments.faults_report import (
    BIN_MS,
    NO_FAULTS,
    OUTAGE_MS,
    Bin,
    FailureCount,
    FinalState,
    TrialResult,
    draw,
    summarize,
)
from retinue.lab.experiments.restarts import switch_quorum
from retinue.lab.histories.checks import AT_LEADER, STRONG_ONLY, check_outcome
from retinue.lab.histories.diagnosis import counted
from retinue.lab.histories.history import Level, OperationOutcome, encode_history
from retinue.lab.histories.recording import run_workload
from retinue.lab.histories.replicas import NodeFacts, Settled, few_copies, known_from, node_facts
from retinue.lab.loads import closed_loop
from retinue.lab.observed import Observed, ObservedAttempt
from retinue.lab.options import Count, ExperimentSettings
from retinue.lab.replication import ReplicationProbe
from retinue.lab.reports.phrases import listed
from retinue.lab.results import NO, UNDECIDED, Attachment
from retinue.lab.schedules import (
    NAMED,
    REPAIRS,
    ActionRecord,
    Schedule,
    SchedulePlayer,
    draw_quorum,
    draw_schedule,
    named_schedule,
)
from retinue.lab.settling import KeyPoller, leader_of, proven_leader, settle, verdicts_on
from retinue.lab.targets.contract import Target

RETRY_MS = 3000.0
"""How long half of the clients retry an operation with an unknown outcome."""

LEADER_POLL_S = 0.25
"""How often clients poll for the leader."""

CATCH_UP_LIMIT_MS = 60_000.0

PROMOTE_AFTER_MS = 3000.0
"""If no write commits for this long after all faults are healed, the expected leader is promoted (again)."""

PROBE_TIMEOUT_MS = 10_000.0

MAX_LISTED = 20
"""The maximum number of losses and violations listed. The counts include all of them."""

RUN_AGAIN = "Run this schedule again on an idle machine."

_VERSION = re.compile(r"(?<=Version )\d+|(?<=/writes/)\d+")


class FaultsSettings(ExperimentSettings, frozen=True, kw_only=True):
    """Settings of `retinue lab faults`."""

    takes_memory = False
    on_engines = None  # The servers of other engines cannot be restarted.
    schedules: Annotated[
        Count, Meta(description="number of fault schedules, drawn from --seed and the following seeds")
    ] = 30
    schedule: Annotated[str, Meta(description=f"one schedule by name instead of drawn ones: {', '.join(NAMED)}")] = ""
    quorum: Annotated[
        int, Meta(ge=0, description="write quorum; 0: each seed draws its own, a named schedule takes a majority")
    ] = 0
    duration_s: Annotated[
        float, Meta(ge=0.5, le=3600, description="length of each schedule; its last quarter is without faults")
    ] = 4.0
    clients: Annotated[Count, Meta(description="concurrent clients that read and write")] = 8
    keys: Annotated[Count, Meta(description="keys that the clients share")] = 6
    write_timeout_ms: Annotated[float, Meta(ge=1, le=1e6, description="client timeout of a write")] = 1000.0
    settle_s: Annotated[float, Meta(ge=1, le=3600, description="maximum wait for replicas to converge at the end")] = (
        60.0
    )
    quiet_s: Annotated[
        float,
        Meta(
            ge=0.1,
            le=3600,
            description="without faults: replicas unchanged for this long have settled; must exceed the largest delay",
        ),
    ] = 3.0
    probe_keys: Annotated[
        Count, Meta(description="without faults: keys to write once, to overwrite, and to delete concurrently")
    ] = 40

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.schedule and self.schedule not in NAMED:
            raise SettingsError(f"--schedule={self.schedule} is not known: choose one of {', '.join(NAMED)}.")
        if self.memory:
            raise SettingsError(
                "--memory is not possible with faults: a killed node would lose what it has acknowledged; leave it out."
            )


# --- availability over time ---


def bins(attempts: Sequence[ObservedAttempt], begun_ms: float, ended_ms: float) -> list[Bin]:
    """Divide the time from `begun_ms` to `ended_ms` into bins; `at_ms` is relative to `begun_ms`.

    The last bin may be up to half shorter or longer, so that every attempt is counted.
    """
    count = max(1, round((ended_ms - begun_ms) / BIN_MS))
    stalled_ms = max(BIN_MS, 2 * median_latency_ms(attempts))
    outcomes: list[dict[str, int]] = [{} for _ in range(count)]

    def note(number: int, what: str) -> None:
        if 0 <= number < count:
            outcomes[number][what] = outcomes[number].get(what, 0) + 1

    for attempt in attempts:
        first = int((attempt.begun_ms - begun_ms) // BIN_MS)
        last = min(int((attempt.ended_ms - begun_ms) // BIN_MS), count - 1)
        note(last, attempt.outcome.value)
        for number in range(first + 1, last):
            if begun_ms + (number + 1) * BIN_MS - attempt.begun_ms >= stalled_ms:
                note(number, "waiting")
    return [Bin(number * BIN_MS, **found) for number, found in enumerate(outcomes)]


def outages(attempts: Sequence[ObservedAttempt], begun_ms: float, ended_ms: float) -> list[tuple[float, float]]:
    """Start and end of each gap between commits that is at least `OUTAGE_MS` and twice the median latency."""
    shortest_ms = max(OUTAGE_MS, 2 * median_latency_ms(attempts))
    committed = [attempt.ended_ms for attempt in attempts if attempt.outcome is Outcome.COMMITTED]
    times_ms = [begun_ms, *sorted(ms for ms in committed if begun_ms <= ms <= ended_ms), ended_ms]
    return [(before, after) for before, after in pairwise(times_ms) if after - before >= shortest_ms]


def median_latency_ms(attempts: Sequence[ObservedAttempt]) -> float:
    """The median latency of committed attempts; 0 if there are none."""
    times = [attempt.ended_ms - attempt.begun_ms for attempt in attempts if attempt.outcome is Outcome.COMMITTED]
    return median(times) if times else 0.0


class Faults(Experiment[FaultsSettings, TrialResult]):
    """Writes while nodes fail."""

    name = "faults"
    title = "What faults cost, and whether anything is lost"
    question = "What happens to writes while nodes are killed, paused and cut off, and is any acknowledged write lost?"
    settings_type = FaultsSettings
    sample_type = TrialResult

    def unused(self, target: Target, settings: FaultsSettings) -> dict[str, str]:
        """The settings that have no effect on this target, with the reasons: only some targets have faults."""
        if target.faults is None:
            why = "the lab injects no faults into a running server: leave out --url"
            reasons = dict.fromkeys(("schedule", "schedules", "write_timeout_ms"), why)
            if target.sessions and target.settings is None:
                reasons["quorum"] = "changing the write quorum takes an admin token"
            return reasons
        reasons = dict.fromkeys(("quiet_s", "probe_keys"), "it is for a run without faults, on the server at --url")
        return reasons | ({"schedules": "--schedule runs only one"} if settings.schedule else {})

    async def measure(self, target: Target, settings: FaultsSettings, run: Run[TrialResult]) -> None:
        """Run the schedules in turn. A schedule that fails or is interrupted is reported too.

        The run stops after a schedule whose damage may remain, because the next one would be blamed for it.
        """
        require_reads(target)
        if settings.quorum:
            check_target(target, (settings.quorum,), "--quorum")
        # Use new keys, because the history would not include earlier writes. The prefix also starts the client names,
        # which seed their operations, so on virtual time it contains the seed.
        prefix = f"{target.key_prefix}faults-{settings.seed if target.virtual else uuid.uuid4().hex[:8]}-"
        total = 1 if target.faults is None or settings.schedule else settings.schedules
        run.expect(total)
        for number in range(total):
            await simulate_network(target, settings)
            leader = await leader_of(target)
            trial: _Trial
            if target.faults is None:
                trial = _ProbeTrial(target, leader, f"{prefix}{number}-", settings)
            else:
                nodes = (leader, *(node for node in target.nodes if node != leader))
                schedule = schedule_of(settings, number, nodes)
                trial = _FaultTrial(target, leader, f"{prefix}{number}-", settings, schedule)
            run.begin(trial.name, 1)
            try:
                await trial.play(run)
            finally:
                if trial.observed.history:
                    run.samples.append(trial.result())
                    name = f"history-{trial.name.replace(' ', '-')}.jsonl"
                    run.attachments.append(Attachment(name, encode_history(trial.observed.history)))
            if trial.excuse and (left := total - number - 1):
                run.why_stopped = (
                    f"The lab left out {counted(left, 'schedule')}, because the cluster had not recovered."
                )
                return

    def report(self, settings: FaultsSettings, samples: Sequence[TrialResult]) -> Report:
        """Tables, verdicts and plots, and a diagnosis of any differences."""
        return Report(summarize(samples), draw(samples))


def schedule_of(settings: FaultsSettings, number: int, nodes: Sequence[str]) -> Schedule:
    """Build schedule `number` for these nodes, the leader first."""
    followers, duration_ms = len(nodes) - 1, settings.duration_s * 1000
    if not settings.schedule:
        seed = settings.seed + number
        return draw_schedule(seed, nodes, settings.quorum or draw_quorum(seed, followers), duration_ms)
    return named_schedule(settings.schedule, nodes, settings.quorum or (followers + 1) // 2, duration_ms)


class _Trial(ABC):
    """One client workload on a target, and its observations."""

    def __init__(
        self, target: Target, leader: str, prefix: str, settings: FaultsSettings, name: str, quorum: int
    ) -> None:
        self.name = name
        timeout_ms = PROBE_TIMEOUT_MS if target.faults is None else settings.write_timeout_ms
        self.observed = Observed(target, leader, timeout_ms)
        self.records: list[ActionRecord] = []
        self.excuse = ""
        """Why the cluster cannot be blamed if it has not recovered, and what to do; empty if it can."""
        self._target = target
        self._prefix = prefix
        self._settings = settings
        self._quorum = quorum
        self._keys = [f"{prefix}k{number}" for number in range(settings.keys)]
        self._begun_ms = target.now_ms()
        self._load_ended_ms: float | None = None
        self._ending: FinalState | None = None

    @abstractmethod
    async def play(self, run: Run[TrialResult]) -> None:
        """Run the trial, reporting progress to `run`."""

    def _now_ms(self) -> float:
        return self._target.now_ms() - self._begun_ms

    def _end(
        self,
        settled: Settled,
        levels: Collection[Level],
        nodes: list[NodeFacts],
        broken: Iterable[str] = (),
    ) -> None:
        """Check the history against the final state."""
        history = self.observed.history
        verdict = check_outcome(history, settled.dumps.get(settled.leader), self._target.now_ms(), levels)
        answers = verdicts_on(settled, history, verdict)
        if self._doubt():
            answers = {question: NO if answer == NO else UNDECIDED for question, answer in answers.items()}
        self._ending = FinalState(
            waited_ms=settled.waited_ms,
            quiet_s=settled.quiet_ms / 1000,
            nodes=nodes,
            lost=[str(loss) for loss in verdict.lost[:MAX_LISTED]],
            unlisted_losses=len(verdict.lost[MAX_LISTED:]),
            broken=[*(str(violation) for violation in verdict.violations[:MAX_LISTED]), *broken],
            undecided=verdict.undecided,
            compared=settled.leader in settled.dumps,
            answers=answers,
            once=len(known_from(history, settled).once),
            few_copies=few_copies(history, settled, self._quorum) if self._quorum and not self.excuse else 0,
        )

    def result(self) -> TrialResult:
        """The observations so far, as a sample."""
        attempts = self.observed.attempts
        begun_ms, ended_ms = self._begun_ms, self._load_ended_ms or self._target.now_ms()
        found = outages(attempts, begun_ms, ended_ms)
        for outage_begun_ms, outage_ended_ms in found:
            repairs = [
                record
                for record in self.records
                if record.action not in REPAIRS and outage_begun_ms <= record.at_ms + begun_ms < outage_ended_ms
            ]
            if repairs and outage_ended_ms < ended_ms:  # No write has ended an outage that lasts to the end.
                repairs[-1].writes_again_ms = outage_ended_ms - begun_ms - repairs[-1].at_ms
        failures = Counter(
            (attempt.outcome.value, _VERSION.sub("N", attempt.detail))
            for attempt in attempts
            if attempt.outcome is not Outcome.COMMITTED
        )
        writes = Counter(op.outcome for op in self.observed.history if op.is_write)
        return TrialResult(
            schedule=self.name,
            quorum=self._quorum,
            deeds=self.records,
            bins=bins(attempts, begun_ms, ended_ms),
            length_ms=round(ended_ms - begun_ms, 3),
            longest_outage_ms=max((after - before for before, after in found), default=0.0),
            complaints=[FailureCount(times, outcome, detail) for (outcome, detail), times in failures.most_common()],
            committed=writes[OperationOutcome.OK],
            refused=writes[OperationOutcome.FAILED] + writes[OperationOutcome.CONDITION_FAILED],
            unknown=writes[OperationOutcome.UNKNOWN],
            operations=len(self.observed.history),
            ending=self._ending,
            doubt=self._doubt(),
        )

    def _doubt(self) -> str:
        """The sentences on why the trial can pass no check, and what to do; empty if it can."""
        # A promotion is a request that the cluster may refuse, and no check depends on its success.
        actions = [record for record in self.records if record.action is not Action.PROMOTE]
        failed = [record for record in actions if record.detail and not record.crashed]
        if not failed:
            return self.excuse
        first, *others = failed
        more = f", and {counted(len(others), 'more action')}" if others else ""
        failure = f"The lab's action “{first.label}” failed ({first.detail.rstrip('.')}){more}."
        return f"{failure} {self.excuse or RUN_AGAIN}"


class _FaultTrial(_Trial):
    """One fault schedule under load."""

    def __init__(self, target: Target, leader: str, prefix: str, settings: FaultsSettings, schedule: Schedule) -> None:
        super().__init__(target, leader, prefix, settings, schedule.name, schedule.quorum)
        self._schedule = schedule
        self._first_leader = leader
        self._ended = False
        self._background: list[asyncio.Task[None]] = []

    async def play(self, run: Run[TrialResult]) -> None:
        """Inject and heal faults by the schedule, wait for recovery, and compare the replicas."""
        settings, observed = self._settings, self.observed
        await self._set_quorum()
        player = SchedulePlayer(self._target, self._schedule)
        self._begun_ms, self.records = player.begun_ms, player.records
        successor = observed.leader
        clients = [asyncio.create_task(self._client(number)) for number in range(settings.clients)]
        polling = asyncio.create_task(self._poll_leader())
        try:
            async for record in player.play():
                self._follow_up(record)
                successor = record.node if record.action is Action.PROMOTE else successor
                run.at(0.8 * min(1, len(self.records) / len(self._schedule.events)), str(record))
            run.at(0.8, "waiting for writes to resume")
            meter = SlowdownMeter()  # Not earlier: restarting nodes under load keeps a small machine busy by itself.
            has_stalled = not player.unrepaired and not await self._wait_for_writes(player, successor)
            self._ended = True
            await asyncio.gather(*clients)
            if not player.unrepaired:
                run.at(0.8, "waiting for the followers")
                await asyncio.gather(*self._background)
        finally:
            self._ended = True
            for task in (*clients, polling, *self._background):
                task.cancel()
            await asyncio.gather(*clients, polling, *self._background, return_exceptions=True)
        self._load_ended_ms = self._target.now_ms()
        run.at(0.9, "comparing replicas")
        settled = await self._settle(0 if player.unrepaired else settings.settle_s * 1000)
        self._judge(settled, player, 1 if self._target.virtual else meter.read(), has_stalled=has_stalled)

    async def _settle(self, timeout_ms: float) -> Settled:
        """Wait until the replicas are equal. If they differ, only the data of a proven leader is the final state."""
        poller = KeyPoller(self._target, self._prefix)
        settled = await settle(self._target, poller, timeout_ms=timeout_ms)
        if settled.equal:
            return settled
        # Elections are off wherever the lab injects faults. A promotion that failed may still have taken effect.
        promoted = [record.node for record in self.records if record.action is Action.PROMOTE]
        leader = await proven_leader(self._target, self._keys[0], [self._first_leader, *promoted])
        await poller.poll()
        return poller.settled(leader or "", settled.waited_ms)

    def _judge(self, settled: Settled, player: SchedulePlayer, slowdown: float, *, has_stalled: bool) -> None:
        """Check the history, and the recovery unless an unrepaired fault or a busy machine may have hindered it."""
        timeout, unrepaired = f"{self._settings.settle_s:g} s", player.unrepaired
        crashes = [f"{node} ended by itself" for node in player.crashed]
        lapses = [f"no write was committed within {timeout} after everything was healed"] if has_stalled else []
        lapses += [
            f"{node} does not respond after all faults were healed: {why.rstrip('.')}"
            for node, why in settled.silent.items()
        ]
        if not settled.leader and not lapses:
            lapses.append("no node could prove that it leads after all faults were healed")
        if unrepaired:
            self.excuse = f"A fault may have remained on {listed(unrepaired)}, so recovery is not judged. {RUN_AGAIN}"
        elif (lapses or not settled.equal) and not crashes and (busy := why_busy(slowdown)):
            self.excuse = f"The cluster did not recover within {timeout}, but {busy}. {MEASURE_AGAIN}"
        if self.excuse:
            lapses, settled = [], msgspec.structs.replace(settled, differences={})
        moved = any(record.action is Action.PROMOTE for record in self.records)
        known = known_from(self.observed.history, settled, self._quorum)
        nodes = [node_facts(node, found, known) for node, found in settled.differences.items()]
        self._end(settled, STRONG_ONLY if moved else AT_LEADER, nodes, crashes + lapses)

    async def _client(self, number: int) -> None:
        observed = self.observed
        mix = observed.mix(number, RETRY_MS)
        client = observed.client(f"{self._prefix}c{number}")
        await run_workload(client, self._keys, self._target.nodes, mix, lambda: self._ended)

    async def _poll_leader(self) -> None:
        while True:
            with suppress(RetinueError):  # while no node responds, clients keep the last known leader
                self.observed.leader = await self._target.leader() or self.observed.leader
            await asyncio.sleep(LEADER_POLL_S)

    def _follow_up(self, record: ActionRecord) -> None:
        """Point clients at a new leader, or start timing a healed node's catch-up."""
        session = self.observed.newest_session
        if record.detail:
            return
        if record.action is Action.PROMOTE:
            self.observed.leader = record.node
            self._background.append(asyncio.create_task(self._keep_quorum()))
        elif record.action not in REPAIRS and session:
            self._background.append(asyncio.create_task(self._catch_up(record, session)))

    async def _keep_quorum(self) -> None:
        """Reapply the schedule's write quorum, which a new leader may have changed."""
        with suppress(RetinueError):  # without enough followers it stays as it is
            await self._set_quorum()

    async def _set_quorum(self) -> None:
        """Set the write quorum once enough followers are live: a leader rejects a quorum that cannot commit."""
        async for _ in self._target.polls(LEADER_POLL_S, CATCH_UP_LIMIT_MS):
            with suppress(NoQuorum):
                return await choose_quorum(self._target, self._quorum)
        return await choose_quorum(self._target, self._quorum)

    async def _catch_up(self, record: ActionRecord, session: str) -> None:
        """Measure how long a healed node takes to get every write that clients had seen when it was healed."""
        async for _ in self._target.polls(0.02, record.at_ms + CATCH_UP_LIMIT_MS - self._now_ms()):
            if (await self._target.read(record.node, self._keys[0], session=session)).responded:
                record.caught_up_ms = self._now_ms() - record.at_ms
                return

    async def _wait_for_writes(self, player: SchedulePlayer, successor: str) -> bool:
        """Wait until a write commits that began after the healing, and return whether one did in time.

        `successor` is promoted if no node leads.
        """
        healed_ms = tried_ms = self._target.now_ms()
        while not self._committed_since(healed_ms):
            now_ms = self._target.now_ms()
            if now_ms >= healed_ms + self._settings.settle_s * 1000:
                return False
            if now_ms >= tried_ms + PROMOTE_AFTER_MS:
                tried_ms = now_ms
                self._follow_up(await player.do(Action.PROMOTE, successor))
            await asyncio.sleep(0.05)
        return True

    def _committed_since(self, since_ms: float) -> bool:
        """Whether a write that began after `since_ms` has committed. Attempts are ordered by their end."""
        for attempt in reversed(self.observed.attempts):
            if attempt.ended_ms < since_ms:
                return False
            if attempt.begun_ms >= since_ms and attempt.outcome is Outcome.COMMITTED:
                return True
        return False


class _ProbeTrial(_Trial):
    """The workload for a cluster without fault injection; see the module docstring."""

    def __init__(self, target: Target, leader: str, prefix: str, settings: FaultsSettings) -> None:
        super().__init__(target, leader, prefix, settings, NO_FAULTS, settings.quorum)

    async def play(self, run: Run[TrialResult]) -> None:
        """Write while polling all nodes, wait until they settle, and compare them."""
        target, settings, observed = self._target, self._settings, self.observed
        if settings.quorum:
            await switch_quorum(target, settings, settings.quorum, run)
        probe = ReplicationProbe(target, observed, self._prefix, settings.probe_keys)
        await probe.write(lambda share, what: run.at(0.6 * share, what))
        run.at(0.6, "random operations")
        ends_ms = target.now_ms() + settings.duration_s * 1000

        async def client(number: int) -> None:
            mix = observed.mix(number, 0)
            await run_workload(probe.client(), self._keys, target.nodes, mix, lambda: target.now_ms() >= ends_ms)

        await closed_loop(range(settings.clients), settings.clients, client)
        self._load_ended_ms = target.now_ms()
        run.at(0.8, "waiting for replicas to settle")
        settled = await probe.settle(settings.settle_s * 1000, settings.quiet_s * 1000)
        self._end(settled, AT_LEADER, probe.facts(settled, self._quorum))
        if settled.silent:
            raise ClusterError(f"Not all nodes could be compared: {next(iter(settled.silent.values()))}")
