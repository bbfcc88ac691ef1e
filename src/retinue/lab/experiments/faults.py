"""The experiment `faults`: nodes are killed, paused, cut off and replaced while clients write and read.

Every schedule ends with the same questions: is any acknowledged write gone, does one order explain what all clients
saw, are all replicas equal, and how long did it take until writes went through again?

A cluster that was not started for the experiment is not broken. It is asked the same after writes whose traces tell
correct servers from others:

* Keys that are written once: a follower that lacks one for good never got it.
* Keys that are written twice in a row, the second before the first is answered: if nothing puts writes in order, the
  last to arrive stays.
* Keys that are deleted while a put is still on its way: if deletes leave no trace, the put brings the key back.
* Clients that read and write the same few keys, for the history.
"""

from __future__ import annotations

import asyncio
import re
import uuid
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Collection, Coroutine, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from itertools import pairwise
from statistics import median
from typing import Annotated, NamedTuple

from msgspec import Meta

from retinue.checking.checks import FIXED_LEADER, STRONG_ONLY, check_outcome
from retinue.checking.history import Fate, Level, Operation, by_key, encode_history
from retinue.checking.recording import Observation, OperationMix, RecordingClient, keep_busy, newer_session
from retinue.checking.replicas import NodeFacts, Settled, few_copies, known_from, node_facts
from retinue.core.events import Outcome
from retinue.errors import ClusterError, NoQuorum, RetinueError, SettingsError
from retinue.lab.experiments.contract import Experiment, Report, Run, check_target, choose_quorum, simulate_network
from retinue.lab.experiments.faults_report import BIN_MS, NO_FAULTS, Bin, Complaint, Course, Ending, draw, summarize
from retinue.lab.loads import closed_loop
from retinue.lab.options import Count, ExperimentSettings
from retinue.lab.results import Attachment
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
from retinue.lab.settling import POLL_S, Watch, answers_on, leader_of, settle
from retinue.lab.targets.contract import Action, Target, Unsuitable
from retinue.lab.tasks import tasks

RETRY_MS = 3000.0
"""How long half of the clients repeat an operation whose outcome is not definite."""

LOOK_S = 0.25
"""How often clients ask which node leads."""

CATCH_UP_LIMIT_MS = 60_000.0

PROMOTE_AFTER_MS = 3000.0
"""Without a committed write for this long after everything was healed, the expected leader is promoted (again)."""

OUTAGE_MS = 300.0
"""The shortest time without a committed write that counts as an outage: shorter gaps are chance."""

_OUTCOMES = {
    Outcome.COMMITTED: Fate.OK,
    Outcome.NOT_WRITTEN: Fate.FAILED,
    Outcome.UNKNOWN: Fate.UNKNOWN,
}

PROBE_PATIENCE_MS = 10_000.0
PROBES_AT_ONCE = 10
GAP_S = 0.01
"""The pause between two writes that are under way together: long enough that they arrive in this order."""

MOST_SENTENCES = 20
"""The most losses and violations that are listed. The counts include all."""

_VERSION = re.compile(r"(?<=Version )\d+|(?<=/writes/)\d+")


class FaultsSettings(ExperimentSettings, frozen=True, kw_only=True):
    """What can be told to the experiment `faults`."""

    on_engines = None  # Their servers cannot be stopped and started again.
    schedules: Annotated[Count, Meta(description="schedules of faults, drawn from --seed and the seeds after it")] = 30
    schedule: Annotated[str, Meta(description=f"one schedule by name instead of drawn ones: {', '.join(NAMED)}")] = ""
    quorum: Annotated[
        int, Meta(ge=0, description="write quorum; 0: each seed draws its own, a named schedule takes a majority")
    ] = 0
    duration_s: Annotated[
        float, Meta(ge=0.5, le=3600, description="length of each schedule; its last quarter is without faults")
    ] = 4.0
    clients: Annotated[Count, Meta(description="clients that read and write at the same time")] = 8
    keys: Annotated[Count, Meta(description="keys that they share")] = 6
    write_timeout_ms: Annotated[float, Meta(ge=1, le=1e6, description="patience of a client with a write")] = 1000.0
    settle_s: Annotated[
        float, Meta(ge=1, le=3600, description="longest time to wait at the end until all replicas are equal")
    ] = 60.0
    quiet_s: Annotated[
        float,
        Meta(
            ge=0.1,
            le=3600,
            description="without faults: replicas unchanged for this time have settled; above the largest delay",
        ),
    ] = 3.0
    probe_keys: Annotated[
        Count, Meta(description="without faults: keys that are written once, overwritten, or deleted at once")
    ] = 40

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.schedule and self.schedule not in NAMED:
            raise SettingsError(f"--schedule={self.schedule} is not known: choose one of {', '.join(NAMED)}.")
        if self.memory:
            raise SettingsError(
                "--memory is not possible with faults: a killed node would lose what it has acknowledged; leave it out."
            )


# --- clients ---


class Attempt(NamedTuple):
    """One request to write; an operation that is tried again has several. `detail` is what a failure said."""

    begun_ms: float
    ended_ms: float
    outcome: Outcome
    detail: str = ""


class Observed:
    """A target as recording clients see it (a `SystemUnderTest`). It keeps what they did.

    `leader`: the node that they take for the leader; `newest_session`: the token that has seen the most. `timeout_ms`:
    the patience of each client with a write.
    """

    def __init__(self, target: Target, leader: str, timeout_ms: float) -> None:
        self.leader = leader
        self.history: list[Operation] = []
        self.attempts: list[Attempt] = []
        self.newest_session = ""
        self.idempotent = target.idempotent
        self._target = target
        self._timeout_ms = timeout_ms

    def client(self, name: str) -> RecordingClient:
        """A client whose operations go into `history`."""
        return RecordingClient(name, self, self.history, self._timeout_ms)

    def mix(self, number: int, retry_ms: float) -> OperationMix:
        """The operations of one client. Half of the clients retry for `retry_ms`; half read with session tokens."""
        target = self._target
        levels = (Level.STRONG, Level.COMMITTED) if target.sessions else (Level.COMMITTED,)
        return OperationMix(
            levels=(Level.SESSION,) if target.sessions and number // 2 % 2 else levels,
            delete_share=0.1 if target.deletes else 0.0,
            retry_ms=retry_ms if number % 2 else 0.0,
        )

    def now_ms(self) -> float:
        """The clock of the target."""
        return self._target.now_ms()

    def leading(self) -> str:
        """The node that clients take for the leader."""
        return self.leader

    async def write(
        self, key: str, value: str | None, *, expected: int | None, timeout_ms: float, request_id: str
    ) -> Observation:
        """Put a value, or delete the key; the only condition that targets know is that a deleted key was there."""
        written = await self._target.write(key, value, None, timeout_ms, request_id)
        self.attempts.append(Attempt(written.begun_ms, written.ended_ms, written.outcome, written.detail))
        if written.session:
            self.newest_session = newer_session(self.newest_session, written.session)
        outcome = Fate.CONDITION_FAILED if written.absent else _OUTCOMES[written.outcome]
        return Observation(outcome, written.version if outcome is Fate.OK else 0, session=written.session)

    async def read(self, node: str, key: str, *, level: Level, session: str) -> Observation:
        """Read at one node."""
        asked = level.value if level in (Level.COMMITTED, Level.STRONG) else ""
        seen = await self._target.read(node, key, session=session, level=asked)
        if not seen.answered:
            return Observation(Fate.FAILED)
        value, version = (None, 0) if seen.cell is None else seen.cell
        return Observation(Fate.OK, version, value, seen.session)


# --- when writes went through ---


def bins(attempts: Sequence[Attempt], begun_ms: float, ended_ms: float) -> list[Bin]:
    """The time from `begun_ms` to `ended_ms` in bins; `at_ms` counts from `begun_ms`."""
    count = max(1, int((ended_ms - begun_ms) // BIN_MS))
    patience_ms = max(BIN_MS, 2 * usual_ms(attempts))
    outcomes: list[dict[str, int]] = [{} for _ in range(count)]

    def note(number: int, what: str) -> None:
        if 0 <= number < count:
            outcomes[number][what] = outcomes[number].get(what, 0) + 1

    for attempt in attempts:
        first = int((attempt.begun_ms - begun_ms) // BIN_MS)
        last = int((attempt.ended_ms - begun_ms) // BIN_MS)
        note(last, attempt.outcome.value)
        for number in range(first + 1, min(last, count)):
            if begun_ms + (number + 1) * BIN_MS - attempt.begun_ms >= patience_ms:
                note(number, "waiting")
    return [Bin(number * BIN_MS, **found) for number, found in enumerate(outcomes)]


def outages(attempts: Sequence[Attempt], begun_ms: float, ended_ms: float) -> list[tuple[float, float]]:
    """Begin and end of all times without a committed write, longer than `OUTAGE_MS` and than two usual attempts."""
    shortest_ms = max(OUTAGE_MS, 2 * usual_ms(attempts))
    committed = [attempt.ended_ms for attempt in attempts if attempt.outcome is Outcome.COMMITTED]
    moments = [begun_ms, *sorted(ms for ms in committed if begun_ms <= ms <= ended_ms), ended_ms]
    return [(before, after) for before, after in pairwise(moments) if after - before >= shortest_ms]


def usual_ms(attempts: Sequence[Attempt]) -> float:
    """The median time of a committed attempt; 0 when none was committed."""
    times = [attempt.ended_ms - attempt.begun_ms for attempt in attempts if attempt.outcome is Outcome.COMMITTED]
    return median(times) if times else 0.0


class Faults(Experiment[FaultsSettings, Course]):
    """Writes while nodes fail."""

    name = "faults"
    title = "What faults cost, and whether anything is lost"
    question = "What happens to writes while nodes die, sleep and are cut off, and is anything acknowledged ever lost?"
    settings_type = FaultsSettings
    sample_type = Course

    async def measure(self, target: Target, settings: FaultsSettings, run: Run[Course]) -> None:
        """Measure one schedule after another. A schedule that fails or is interrupted is reported too."""
        if settings.quorum:
            check_target(target, (settings.quorum,), "--quorum")
        # New keys, because the history would not know of earlier writes. The mark also begins the names of the clients,
        # from which their operations are drawn, so on virtual time it holds the seed.
        mark = f"faults-{settings.seed if target.virtual else uuid.uuid4().hex[:8]}-"
        total = 1 if target.faults is None or settings.schedule else settings.schedules
        run.expect(total)
        for number in range(total):
            await simulate_network(target, settings)
            leader = await leader_of(target)
            trial: _Trial
            if target.faults is None:
                trial = _Probes(target, leader, f"{mark}{number}-", settings)
            else:
                nodes = (leader, *(node for node in target.nodes if node != leader))
                schedule = schedule_of(settings, number, nodes, target.faults.actions)
                trial = _Drill(target, leader, f"{mark}{number}-", settings, schedule)
            run.begin(trial.name, 1)
            try:
                await trial.play(run)
            finally:
                if trial.observed.history:
                    run.samples.append(trial.course())
                    name = f"history-{trial.name.replace(' ', '-')}.jsonl"
                    run.attachments.append(Attachment(name, encode_history(trial.observed.history)))

    def report(self, settings: FaultsSettings, samples: Sequence[Course]) -> Report:
        """Tables, verdicts and pictures, and the faults that the differences point to."""
        return Report(summarize(samples), draw(samples))


def schedule_of(settings: FaultsSettings, number: int, nodes: Sequence[str], actions: Collection[Action]) -> Schedule:
    """The schedule of this number, for these nodes; the first of them leads. `actions`: those that the target has."""
    followers, duration_ms = len(nodes) - 1, settings.duration_s * 1000
    if not settings.schedule:
        seed = settings.seed + number
        return draw_schedule(seed, nodes, settings.quorum or draw_quorum(seed, followers), duration_ms, actions)
    schedule = named_schedule(settings.schedule, nodes, settings.quorum or (followers + 1) // 2, duration_ms)
    missing = {event.action.value for event in schedule.events if event.action not in actions}
    if missing:
        raise Unsuitable(f"--schedule={settings.schedule} is not possible here: no way to {', '.join(missing)} a node.")
    return schedule


class _Trial(ABC):
    """Clients at work on a target, and what they see."""

    def __init__(
        self, target: Target, leader: str, mark: str, settings: FaultsSettings, name: str, quorum: int
    ) -> None:
        self.name = name
        patience_ms = PROBE_PATIENCE_MS if target.faults is None else settings.write_timeout_ms
        self.observed = Observed(target, leader, patience_ms)
        self.deeds: list[ActionRecord] = []
        self._target = target
        self._mark = mark
        self._settings = settings
        self._quorum = quorum
        self._keys = [f"{mark}k{number}" for number in range(settings.keys)]
        self._begun_ms = target.now_ms()
        self._load_ended_ms: float | None = None
        self._ending: Ending | None = None

    @abstractmethod
    async def play(self, run: Run[Course]) -> None:
        """Do all of it, and tell `run` how far it is."""

    def _now_ms(self) -> float:
        return self._target.now_ms() - self._begun_ms

    def _end(
        self,
        settled: Settled,
        levels: Collection[Level],
        nodes: list[NodeFacts],
        broken: Iterable[str] = (),
    ) -> None:
        """Judge the history together with the final state."""
        history = self.observed.history
        verdict = check_outcome(history, settled.dumps.get(settled.leader), self._target.now_ms(), levels)
        self._ending = Ending(
            waited_ms=settled.waited_ms,
            quiet_s=settled.quiet_ms / 1000,
            nodes=nodes,
            lost=[str(loss) for loss in verdict.lost[:MOST_SENTENCES]],
            broken=[*(str(violation) for violation in verdict.violations[:MOST_SENTENCES]), *broken],
            undecided=verdict.undecided,
            compared=settled.leader in settled.dumps,
            answers=answers_on(settled, history, verdict),
            once=len(known_from(history, settled).once),
            few_copies=few_copies(history, settled, self._quorum) if self._quorum else 0,
        )

    def course(self) -> Course:
        """What was seen so far."""
        attempts = self.observed.attempts
        begun_ms, ended_ms = self._begun_ms, self._load_ended_ms or self._target.now_ms()
        found = outages(attempts, begun_ms, ended_ms)
        for outage_begun_ms, outage_ended_ms in found:
            repairs = [
                deed
                for deed in self.deeds
                if deed.action not in REPAIRS and outage_begun_ms <= deed.at_ms + begun_ms < outage_ended_ms
            ]
            if repairs:
                repairs[-1].writes_again_ms = outage_ended_ms - begun_ms - repairs[-1].at_ms
        told = Counter(
            (attempt.outcome.value, _VERSION.sub("N", attempt.detail))
            for attempt in attempts
            if attempt.outcome is not Outcome.COMMITTED
        )
        writes = Counter(op.outcome for op in self.observed.history if op.is_write)
        return Course(
            schedule=self.name,
            quorum=self._quorum,
            deeds=self.deeds,
            bins=bins(attempts, begun_ms, ended_ms),
            longest_outage_ms=max((after - before for before, after in found), default=0.0),
            complaints=[Complaint(times, outcome, detail) for (outcome, detail), times in told.most_common()],
            committed=writes[Fate.OK],
            refused=writes[Fate.FAILED] + writes[Fate.CONDITION_FAILED],
            unknown=writes[Fate.UNKNOWN],
            operations=len(self.observed.history),
            ending=self._ending,
        )


class _Drill(_Trial):
    """One schedule of faults under load."""

    def __init__(self, target: Target, leader: str, mark: str, settings: FaultsSettings, schedule: Schedule) -> None:
        super().__init__(target, leader, mark, settings, schedule.name, schedule.quorum)
        self._schedule = schedule
        self._complaints: list[str] = []
        self._ended = False
        self._chores: list[asyncio.Task[None]] = []

    async def play(self, run: Run[Course]) -> None:
        """Break and mend nodes as the schedule says, wait until all is well, and compare."""
        settings, observed = self._settings, self.observed
        await self._set_quorum()
        player = SchedulePlayer(self._target, self._schedule)
        self._begun_ms, self.deeds = player.begun_ms, player.deeds
        heir = observed.leader
        clients = [asyncio.create_task(self._client(number)) for number in range(settings.clients)]
        looking = asyncio.create_task(self._look_for_the_leader())
        try:
            async for deed in player.play():
                self._follow_up(deed)
                heir = deed.node if deed.action is Action.PROMOTE else heir
                run.at(0.8 * self._now_ms() / self._schedule.duration_ms, str(deed))
            run.at(0.8, "waiting for writes to go on")
            await self._wait_for_writes(player, heir)
            self._ended = True
            await asyncio.gather(*clients)
            run.at(0.8, "waiting for the followers")
            await asyncio.gather(*self._chores)
        finally:
            self._ended = True
            for task in (*clients, looking, *self._chores):
                task.cancel()
            await asyncio.gather(*clients, looking, *self._chores, return_exceptions=True)
        self._load_ended_ms = self._target.now_ms()
        run.at(0.9, "comparing replicas")
        settled = await settle(self._target, Watch(self._target, self._mark), timeout_ms=settings.settle_s * 1000)
        silent = [
            f"{node} does not answer when everything should be whole: {why.rstrip('.')}"
            for node, why in settled.silent.items()
        ]
        moved = any(deed.action is Action.PROMOTE for deed in self.deeds)
        known = known_from(observed.history, settled, self._quorum)
        nodes = [node_facts(node, found, known) for node, found in settled.differences.items()]
        self._end(settled, STRONG_ONLY if moved else FIXED_LEADER, nodes, [*self._complaints, *silent])

    async def _client(self, number: int) -> None:
        observed = self.observed
        mix = observed.mix(number, RETRY_MS)
        client = observed.client(f"{self._mark}c{number}")
        await keep_busy(client, self._keys, self._target.nodes, mix, lambda: self._ended)

    async def _look_for_the_leader(self) -> None:
        while True:
            with suppress(RetinueError):  # while no node answers, clients go on asking the last known leader
                self.observed.leader = await self._target.leader() or self.observed.leader
            await asyncio.sleep(LOOK_S)

    def _follow_up(self, deed: ActionRecord) -> None:
        """Tell the clients about a new leader, and measure how long a mended node takes to catch up."""
        session = self.observed.newest_session
        if deed.detail:
            return
        if deed.action is Action.PROMOTE:
            self.observed.leader = deed.node
            self._chores.append(asyncio.create_task(self._keep_quorum()))
        elif deed.action not in REPAIRS and session:
            self._chores.append(asyncio.create_task(self._catch_up(deed, session)))

    async def _keep_quorum(self) -> None:
        """Set the write quorum of the schedule again: a new leader may have changed it."""
        with suppress(RetinueError):  # without enough followers it stays as it is
            await self._set_quorum()

    async def _set_quorum(self) -> None:
        """Change the write quorum as soon as enough followers are there: a leader refuses what cannot commit."""
        begun_ms = self._now_ms()
        while True:
            try:
                return await choose_quorum(self._target, self._quorum)
            except NoQuorum:
                if self._now_ms() > begun_ms + CATCH_UP_LIMIT_MS:
                    raise
            await asyncio.sleep(LOOK_S)

    async def _catch_up(self, deed: ActionRecord, session: str) -> None:
        """Measure how long a mended node takes to have every write that a client had seen when it was mended."""
        while self._now_ms() < deed.at_ms + CATCH_UP_LIMIT_MS:
            if (await self._target.read(deed.node, self._keys[0], session=session)).answered:
                deed.caught_up_ms = self._now_ms() - deed.at_ms
                return
            await asyncio.sleep(0.02)

    async def _wait_for_writes(self, player: SchedulePlayer, heir: str) -> None:
        """Wait until a write commits that began after the healing; promote `heir` if no node leads."""
        healed_ms = tried_ms = self._target.now_ms()
        while not self._committed_since(healed_ms):
            now_ms = self._target.now_ms()
            if now_ms >= healed_ms + self._settings.settle_s * 1000:
                patience = f"{self._settings.settle_s:g} s"
                self._complaints.append(f"no write was committed within {patience} after everything was healed")
                return
            if now_ms >= tried_ms + PROMOTE_AFTER_MS:
                tried_ms = now_ms
                self._follow_up(await player.do(Action.PROMOTE, heir))
            await asyncio.sleep(0.05)

    def _committed_since(self, since_ms: float) -> bool:
        """Whether a write that began after `since_ms` was committed; the newest attempts are the last."""
        for attempt in reversed(self.observed.attempts):
            if attempt.ended_ms < since_ms:
                return False
            if attempt.begun_ms >= since_ms and attempt.outcome is Outcome.COMMITTED:
                return True
        return False


class _Probes(_Trial):
    """Writes on a cluster whose nodes cannot be broken; see the module."""

    def __init__(self, target: Target, leader: str, mark: str, settings: FaultsSettings) -> None:
        super().__init__(target, leader, mark, settings, NO_FAULTS, settings.quorum)
        self._watch = Watch(target, mark)
        self._watched = False
        self._clients = 0

    async def play(self, run: Run[Course]) -> None:
        """Write while all nodes are watched, wait until nothing changes, and compare."""
        target, settings, observed = self._target, self._settings, self.observed
        async with tasks() as watcher:
            watcher.create_task(self._keep_watching())
            run.at(0.0, "keys that are written once")
            await closed_loop(self._names("once"), PROBES_AT_ONCE, lambda key: self._client().put(key))
            run.at(0.2, "keys that are overwritten at once")
            await closed_loop(self._names("twice"), PROBES_AT_ONCE, self._overwrite)
            if target.deletes:
                run.at(0.4, "keys that are deleted at once")
                await closed_loop(self._names("gone"), PROBES_AT_ONCE, self._put_and_delete)
            run.at(0.6, "clients at random")
            ends_ms = target.now_ms() + settings.duration_s * 1000

            async def client(number: int) -> None:
                mix = observed.mix(number, 0)
                await keep_busy(self._client(), self._keys, target.nodes, mix, lambda: target.now_ms() >= ends_ms)

            await closed_loop(range(settings.clients), settings.clients, client)
            self._watched = True
        self._load_ended_ms = target.now_ms()
        run.at(0.8, "waiting until nothing changes")
        settled = await settle(
            target, self._watch, timeout_ms=settings.settle_s * 1000, quiet_ms=settings.quiet_s * 1000
        )
        known = known_from(observed.history, settled, self._quorum)._replace(issued=self._issued(settled))
        changes = self._watch.changes
        nodes = [node_facts(node, found, known, changes[node]) for node, found in settled.differences.items()]
        self._end(settled, FIXED_LEADER, nodes)
        if settled.silent:
            raise ClusterError(f"Not all nodes could be compared: {next(iter(settled.silent.values()))}")

    async def _keep_watching(self) -> None:
        while not self._watched:
            await self._watch.look()
            await asyncio.sleep(POLL_S)

    def _names(self, kind: str) -> Iterator[str]:
        return (f"{self._mark}{kind}{number}" for number in range(self._settings.probe_keys))

    def _client(self) -> RecordingClient:
        self._clients += 1
        return self.observed.client(f"{self._mark}c{self._clients}")

    async def _overwrite(self, key: str) -> None:
        await _soon_after(self._client().put(key), self._client().put(key))

    async def _put_and_delete(self, key: str) -> None:
        client = self._client()
        await client.put(key)
        await _soon_after(client.put(key), self._client().delete(key))

    def _issued(self, settled: Settled) -> dict[str, list[str]]:
        """The values of the probed keys in the order in which the leader took them.

        If the leader holds the second value, the second write came last; otherwise the order is unknown.
        """
        leader = settled.dumps.get(settled.leader, {})
        history = sorted(self.observed.history, key=lambda op: op.invoked_ms)
        probed = (f"{self._mark}twice", f"{self._mark}gone")
        issued = {}
        for key, operations in by_key(op for op in history if op.is_write and op.key.startswith(probed)).items():
            cell = leader.get(key)
            if operations[-1].value == (cell.value if cell else None):
                issued[key] = [op.value for op in operations if op.value is not None]
        return issued


async def _soon_after(first: Coroutine[None, None, object], second: Coroutine[None, None, object]) -> None:
    """Start the second when the first is under way, not when it has ended."""
    with closing(second):  # After a cancellation it is never awaited, and Python would warn.
        async with tasks() as group:
            group.create_task(first)
            await asyncio.sleep(GAP_S)
            await second
