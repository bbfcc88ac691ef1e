"""The order of the probes: for a project whose nodes can be controlled, and for a server that is already running.

A project is started without data each time: with a majority quorum and random delays, with the full quorum and one
long delay, and, if there is time or a suspicion, with quorum 1.
Probes that may leave the cluster in a strange state come last in each start.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from retinue.checking.diagnosis import counted
from retinue.errors import ClusterError
from retinue.lab.exercise import faults, queues
from retinue.lab.exercise.budget import Budget
from retinue.lab.exercise.delays import SingleWrites
from retinue.lab.exercise.failures import ALONE_FAULTS, MARGIN_MS, WAITING_FAULTS, FailureProbes
from retinue.lab.exercise.findings import Finding, Grid, Verdict
from retinue.lab.exercise.nodes import Nodes
from retinue.lab.exercise.replicas import (
    REPLICA_FAULTS,
    doubt_losses_under_load,
    judge_lasting_copies,
    probe_follower_writes,
    probe_replicas,
)
from retinue.lab.exercise.replication import Kind, ReplicationProbe
from retinue.lab.exercise.restarting import probe_versions
from retinue.lab.exercise.settings import Setup
from retinue.lab.exercise.starting import (
    Starter,
    Unhealthy,
    discover_with_retries,
    judge_unhealthy,
    learn_words,
    warm_up,
)
from retinue.lab.exercise.subject import Subject
from retinue.lab.exercise.tracking import Tracked
from retinue.lab.targets.contract import Action
from retinue.lab.targets.dialects import Dialect
from retinue.lab.targets.discovery import Search

ALONE_TIMEOUT_S = 6.5
"""For a write without followers: just above the usual timeout of a server."""
LONG_TIMEOUTS_S = (11.5, 32.0)
"""If that gets no response, another waits for as long as time is left, within these limits."""
QUORUM_PROBE_S = 5.0
BURST_S = 8.0
THIRD_PROBE_S = 17.0
"""These three are what the probes take at most, without a start."""
BURST_RETRIES = 2
SLOW_LEADER_MS = 400.0
"""A busy machine may hide the waves of one burst. A leader that each write occupies for so long hides them all."""
REFUSED_MS = 400.0
SHORT_DELAYS_MS = (20.0, 250.0)
"""For a repetition that must not run into a short timeout of the server."""
UNKNOWN_DELAY_MS = 2000.0
"""Assumed as the largest delay where it is not known, unless a write took longer."""

_TIMING_FAULTS = (faults.ONE_BY_ONE, *queues.QUEUE_FAULTS, faults.DELAY_NOT_RANDOM, faults.DELAY_IN_FOLLOWER)
_READING_FAULTS = (*REPLICA_FAULTS, *_TIMING_FAULTS, faults.FOLLOWER_TAKES_WRITES, faults.VERSIONS_RESTART)
_QUORUM_FAULTS = (*WAITING_FAULTS, faults.DEAD_FOLLOWER, faults.LEADER_COUNTED, faults.QUORUM_IGNORED)
_UNREADABLE = "no route returned a value at a follower: name their read in --dialect, or add one"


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
    subject.conclude(Verdict.OK, "writes are acknowledged", faults.WRITES_FAIL)


async def _probe_reading(subject: Subject, writes: SingleWrites) -> ReplicationProbe | None:
    """The probes that only write and read."""
    if not subject.followers or subject.target.api.follower_reader is None:
        why = _UNREADABLE if subject.followers else "give the followers' addresses with --followers"
        subject.conclude(Verdict.UNDECIDED, why, *_READING_FAULTS)
        return None
    await writes.run()
    _describe(subject, writes)
    writes.judge_waiting()
    probe = await probe_replicas(subject, writes, _longest_ms(subject, writes))
    subject.progress("a write at a follower")
    await probe_follower_writes(subject, _longest_ms(subject, writes))
    return probe


async def check_running(subject: Subject, urls: dict[str, str], named: Dialect | None, token: str) -> list[Finding]:
    """Run the probes that need no control of the nodes. The subject has the quorum and delay that the user gave."""
    subject.progress("discovering the API")
    timeout_s = max(12.0, 6 * (subject.max_delay_ms or 0) / 1000)
    try:
        await discover_with_retries(subject, urls, Search(named, (), False, timeout_s), token)
    except Unhealthy as error:
        judge_unhealthy(subject, error)
        return subject.findings(Verdict.SKIPPED, "no write is acknowledged")
    writes = SingleWrites(subject)
    _describe(subject, writes)
    subject.progress("single writes")
    if (probe := await _probe_reading(subject, writes)) is not None:
        writes.judge_sequence()
        if subject.max_delay_ms is None:
            subject.conclude(Verdict.SKIPPED, "needs --max-delay-ms", faults.DELAY_NOT_RANDOM, faults.POOL)
        elif not subject.has(faults.ONE_BY_ONE):
            if writes.has_delays:
                writes.judge_randomness()
            subject.progress("concurrent writes")
            await queues.probe_random_burst(subject, subject.max_delay_ms)
        doubt_losses_under_load(subject, probe, writes.losses, _longest_ms(subject, writes))
        judge_lasting_copies(subject, probe)
    return subject.findings(Verdict.SKIPPED, "needs control of the nodes: give the project's folder")


class ProjectCheck:
    """All probes, on nodes that it starts. `quorum` is a majority of their followers."""

    def __init__(self, subject: Subject, nodes: Nodes, named: Dialect | None, quorum: int) -> None:
        self.starter = Starter(subject, nodes, named)
        self._subject = subject
        self._nodes = nodes
        self._quorum = quorum
        self._budget = Budget()

    async def run(self) -> list[Finding]:
        """Run the probes. Raises `ClusterError` if the project does not start, or its API cannot be discovered."""
        subject, nodes = self._subject, self._nodes
        try:
            writes = await self.starter.first_start(self._quorum)
        except Unhealthy as error:
            judge_unhealthy(subject, error, await nodes.log(self.starter.leader), nodes.caveat)
            self._judge_containers()
            return subject.findings(Verdict.SKIPPED, "no write is acknowledged")
        setup = self.starter.setup
        _describe(subject, writes)
        self._judge_containers()
        if nodes.caveat and not subject.target.api.is_replicated:
            return subject.findings(Verdict.UNDECIDED, f"no write reached a follower; {nodes.caveat}")
        probe = await _probe_reading(subject, writes)
        longest_ms = _longest_ms(subject, writes)
        failures = FailureProbes(subject, nodes, max(subject.max_delay_ms or UNKNOWN_DELAY_MS / 2, writes.slowest_ms))
        await self._probe_failures(failures, writes, probe)
        with self._undecided_on_error(*_TIMING_FAULTS):
            await self._probe_long_delay(setup, failures, writes, can_read=probe is not None)
        with self._undecided_on_error(faults.QUORUM_IGNORED):
            if self._can_probe_quorum(self.starter.start_s + QUORUM_PROBE_S):  # Writes failed under the long delay.
                await self.starter.start(setup._replace(quorum=len(subject.followers)).with_delays(*SHORT_DELAYS_MS))
                await failures.probe_quorum_changed(self._quorum)
        with self._undecided_on_error():
            await self._probe_alone_again(failures)
        if probe is not None:
            doubt_losses_under_load(subject, probe, writes.losses, longest_ms)
            with self._undecided_on_error():
                await self._probe_smallest_quorum(setup, longest_ms, probe)
        self._explain_away()
        variables = nodes.variables
        named = [*variables.quorum, *variables.min_delay, *variables.max_delay]
        subject.about["settings"] = (", ".join(named) or "none found") + (
            f" in {setup.unit.name}" if setup.unit else ""
        )
        self.starter.setup = setup
        return subject.findings(Verdict.SKIPPED, "an earlier finding leaves nothing to probe")

    @contextmanager
    def _undecided_on_error(self, *probed: faults.Fault) -> Iterator[None]:
        """A probe that cannot be carried out spoils only its own findings."""
        try:
            yield
        except (ClusterError, Unhealthy) as error:
            why = error.detail.rstrip(".") if isinstance(error, ClusterError) else f"a healthy write got {error}"
            self._subject.conclude(Verdict.UNDECIDED, why, *(f for f in probed if self._subject.verdict(f) is None))

    def _judge_containers(self) -> None:
        shared, fault = self._nodes.shared_container, faults.SHARED_CONTAINER
        if shared:
            picture = Grid("The container of each follower.", [""], {node: [("the same", "bad")] for node in shared})
            evidence = f"{len(shared)} followers listen in one container"
            self._subject.found(fault, evidence, picture, "docker compose ps")
        else:
            self._subject.conclude(Verdict.OK, "each follower has its own container", fault)

    # --- paused and dead followers ---

    async def _probe_failures(
        self, failures: FailureProbes, writes: SingleWrites, probe: ReplicationProbe | None
    ) -> None:
        subject, quorum = self._subject, self._subject.quorum
        if quorum is None:
            why = "no variable that sets the write quorum was found, or it cannot be changed: give --quorum-variable"
            subject.conclude(
                Verdict.UNDECIDED, why, *(f for f in _QUORUM_FAULTS if subject.verdict(f) is not Verdict.OK)
            )
        elif self._nodes.shared_container or not 1 < quorum < len(subject.followers):
            why = "needs at least three followers that can fail alone"
            subject.conclude(Verdict.SKIPPED, why, *(f for f in _QUORUM_FAULTS if subject.verdict(f) is None))
            quorum = None
        if quorum is not None:
            subject.progress("paused followers")
            with self._undecided_on_error(*WAITING_FAULTS):
                await failures.probe_waiting(quorum, responds_early=writes.responds_early)
                await failures.probe_too_few_paused(quorum)
        if probe is not None:
            subject.progress("a restart of the leader")
            with self._undecided_on_error(faults.VERSIONS_RESTART):
                line = self._nodes.shell_line(Action.START, [subject.leader])
                keys, longest_ms = probe.keys[Kind.RACED], _longest_ms(subject, writes)
                await probe_versions(subject, keys, self.starter.restart_leader, line, longest_ms)
        with self._undecided_on_error(faults.DEAD_FOLLOWER, faults.LEADER_COUNTED, *ALONE_FAULTS):
            await self._probe_dead(failures, quorum)

    async def _probe_dead(self, failures: FailureProbes, quorum: int | None) -> None:
        subject = self._subject
        if not any(put.is_acknowledged for put in await asyncio.gather(subject.put(), subject.put())):
            await self._start_again(self.starter.setup)
        subject.progress("dead followers")
        if quorum is not None:
            is_explained = subject.has(faults.WAITS_FOR_TOO_MANY) or subject.has(faults.WAITS_FOR_FIXED)
            if is_explained:
                subject.conclude(Verdict.SKIPPED, "it waits for the wrong followers", faults.DEAD_FOLLOWER)
            elif await failures.probe_dead_followers(quorum):
                with self._undecided_on_error():  # The earlier probes may have confused it.
                    subject.withdraw(faults.DEAD_FOLLOWER, Verdict.UNDECIDED, "failed writes could not be repeated")
                    await self._start_again(self.starter.setup.with_delays(*SHORT_DELAYS_MS))
                    await failures.probe_dead_followers(quorum)
            await failures.probe_too_few_alive(quorum)
        await failures.probe_alone(1000 * ALONE_TIMEOUT_S)

    async def _probe_alone_again(self, failures: FailureProbes) -> None:
        """The leader has a long timeout, or none. It may yet respond to a write without followers."""
        shortest_s, longest_s = LONG_TIMEOUTS_S
        if self._subject.verdict(faults.FAILURE_IN_BODY) is Verdict.UNDECIDED and self._budget.allows(shortest_s):
            self._subject.progress("a long wait without followers")
            await failures.probe_alone(1000 * min(max(int(self._budget.left_s) - 2, shortest_s), longest_s))

    async def _start_again(self, setup: Setup) -> None:
        await self.starter.start(setup)
        await warm_up(self._subject)

    # --- the full quorum, and one long delay ---

    async def _probe_long_delay(
        self, first: Setup, failures: FailureProbes, writes: SingleWrites, *, can_read: bool
    ) -> None:
        subject = self._subject
        if not can_read:
            return
        if first.unit is None:
            why = "no variable that sets the delay was found, or it has no effect"
            subject.conclude(Verdict.UNDECIDED, why, *_TIMING_FAULTS)
            writes.judge_sequence()
            return
        full = first._replace(quorum=first.quorum and len(subject.followers))
        long = full.with_delays(queues.DELAY_MS - queues.DELAY_RANGE_MS, queues.DELAY_MS)
        undelayed = full.with_delays(1, 10)
        await self.starter.start(long, followers=undelayed)  # That shows who sleeps.
        if (write := await self._probe_single_write(long, writes)) is None:
            return
        if write.put is not None and write.put.is_acknowledged and self._can_probe_quorum(QUORUM_PROBE_S + BURST_S):
            subject.progress("paused followers at the full quorum")
            await failures.probe_quorum_changed(self._quorum, write.put.written.latency_ms + MARGIN_MS)
        if subject.verdict(faults.POOL) is None:
            subject.progress("concurrent writes")
            await queues.probe_burst(subject, holds_lock=failures.holds_lock)
            for _ in range(
                BURST_RETRIES if writes.stall_ms < SLOW_LEADER_MS and not subject.has(faults.DELAY_IN_FOLLOWER) else 0
            ):
                is_open = subject.verdict(faults.POOL) is Verdict.UNDECIDED
                if is_open and self._budget.allows(self.starter.start_s + BURST_S):
                    await self.starter.start(long, followers=undelayed)
                    await queues.probe_burst(subject, holds_lock=failures.holds_lock)

    def _can_probe_quorum(self, cost_s: float) -> bool:
        subject, fault = self._subject, faults.QUORUM_IGNORED
        is_suspect = any(map(subject.has, (faults.LEADER_COUNTED, faults.WAITS_FOR_TOO_MANY)))
        if subject.verdict(fault) is None and not is_suspect and not self._budget.allows(cost_s):
            subject.conclude(Verdict.UNDECIDED, "the other probes left no time for this one", fault)
        return subject.verdict(fault) is None

    async def _probe_single_write(self, long: Setup, writes: SingleWrites) -> Tracked | None:
        """Judge who sleeps, and whether the sends of one write are concurrent. Return it, if it was delayed."""
        subject = self._subject
        subject.progress("one write with a long delay")
        tracker = await queues.single_write(subject)
        if (put := tracker.writes[0].put) and put.reports_failure and put.written.latency_ms < REFUSED_MS:
            await asyncio.sleep(1)  # The leader may not have found its followers yet.
            tracker = await queues.single_write(subject)
        [write] = tracker.writes
        if not any(copy.has_arrived for copy in write.copies):
            why = f"under a delay of {queues.DELAY_MS / 1000:g} s no copy arrived: the leader may give up sooner"
            subject.conclude(Verdict.UNDECIDED, why, *_TIMING_FAULTS)
            writes.judge_randomness()
            writes.judge_sequence()
            return None
        if queues.delayed_share(write) > 1 / 3:
            subject.conclude(Verdict.OK, "the leader's delay holds the sends back", faults.DELAY_IN_FOLLOWER)
        else:
            await self.starter.start(long)
            tracker = await queues.single_write(subject)
            if queues.delayed_share(tracker.writes[0]) < 0.8:
                subject.conclude(Verdict.UNDECIDED, "the variables of the delay have no effect", *_TIMING_FAULTS)
                return None
            queues.found_delay_in_follower(subject, write, tracker.writes[0])
        writes.judge_randomness()
        queues.judge_single_write(subject, tracker)
        return tracker.writes[0]

    # --- quorum 1 ---

    async def _probe_smallest_quorum(self, setup: Setup, longest_ms: float, first: ReplicationProbe) -> None:
        """Compare the replicas once more.

        A leader that counts itself may send nothing at quorum 1. One that takes the writes of a key in turn reorders
        only the sends beyond the quorum, and those are most at quorum 1.
        """
        subject = self._subject
        order = subject.verdict(faults.OLD_VALUE_WINS)
        takes_turns = first.race_ms > 1.5 * setup.max_ms and not any(map(subject.has, queues.QUEUE_FAULTS))
        is_in_doubt = (
            subject.has(faults.LEADER_COUNTED)
            or Verdict.UNDECIDED in (order, subject.verdict(faults.LOST_SENDS))
            or (order is Verdict.OK and takes_turns)
        )
        cost_s = self.starter.start_s + THIRD_PROBE_S
        is_due = self._budget.allows(cost_s) if is_in_doubt else cost_s < self._budget.left_s
        if is_due and (setup.quorum or 0) > 1 and self._nodes.variables.quorum and not subject.has(faults.LOST_SENDS):
            await self._start_again(setup._replace(quorum=1))
            writes = SingleWrites(subject, setup.min_ms)
            await writes.run(2)
            probe = await probe_replicas(subject, writes, longest_ms, with_deletes=False)
            doubt_losses_under_load(subject, probe, writes.losses, longest_ms)

    def _explain_away(self) -> None:
        """Withdraw findings that are only the effect of another, or rest on a setting that may not be in force."""
        subject, variables = self._subject, self._nodes.variables
        if subject.verdict(faults.ONE_BY_ONE) in (Verdict.FOUND, Verdict.SKIPPED):
            subject.withdraw(faults.WAITS_FOR_FIXED, Verdict.SKIPPED, "sends that queue wait for those before them")
        if subject.has(faults.DELAY_IN_FOLLOWER):
            for fault in queues.QUEUE_FAULTS:
                subject.withdraw(fault, Verdict.UNDECIDED, "sends queue, but perhaps only because the followers sleep")
        if subject.has(faults.QUORUM_IGNORED):
            for fault in (faults.LEADER_COUNTED, faults.WAITS_FOR_TOO_MANY):
                subject.withdraw(fault, Verdict.SKIPPED, "the quorum is ignored")
        is_declared = any(name in variables.own for name in variables.quorum)
        if not is_declared and subject.verdict(faults.QUORUM_IGNORED) is not Verdict.OK:
            why = "the compose file sets no quorum, and none could be shown to be in force: give --quorum-variable"
            for fault in _QUORUM_FAULTS:
                subject.withdraw(fault, Verdict.UNDECIDED, why)
