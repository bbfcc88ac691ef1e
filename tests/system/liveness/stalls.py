"""The applications of a schedule: how long each of their clients waits while the rule applies, and their history."""

import math
import subprocess
import threading
import time
from bisect import bisect_right, insort
from collections import Counter
from dataclasses import dataclass
from functools import partial
from typing import IO, NamedTuple

import msgspec

from retinue.client.locks import DEFAULT_TTL_S
from retinue.lab.histories.checks import AT_LEADER, check_history, check_outcome
from retinue.lab.histories.history import Operation
from retinue.lab.histories.replicas import Cell
from tests.system.liveness.clients import ACTIVITIES, KEY, LOCKS, PAUSE_S, WATCHES, WRITES, Report, probe_name
from tests.system.liveness.conditions import Conditions
from tests.system.repair.machines import STARTED_S, Machine, log

LIMIT_S = 10
PATIENCE_S = 20
"""A stall that has broken the rule is measured up to this length."""
START_S = 20
"""A client's first wait begins when its program has started and its proxy listens, but no later than this."""
TICK_S = 0.2


class Stall(NamedTuple):
    seconds: float
    text: str

    def __str__(self) -> str:
        return f"{self.seconds:.1f} s, {self.text}"


@dataclass
class Probe:
    """One activity of one client."""

    name: str
    activity: str
    machine: Machine
    started_s: float
    reached_s: float = 0
    """Of a writer, when its last write succeeded. Of a reader, by when the newest value it has seen was written."""
    applies_since_s: float = 0
    """Since when the rule has applied without a break; infinite while it does not."""
    error: str = ""


class Stalls:
    def __init__(self, conditions: Conditions, url: str) -> None:
        self.conditions, self.url = conditions, url
        self.history: dict[tuple[str, float], Operation] = {}
        """The last report of each operation, by its client and its beginning."""
        self._longest: dict[str, Stall] = {}
        self._probes: dict[str, Probe] = {}
        self._programs: dict[Machine, tuple[subprocess.Popen[bytes], IO[bytes]]] = {}
        self._writes: list[Operation] = []
        """The acknowledged writes of the key, in the order of their invocation."""
        self._written_by_s: dict[str, float] = {}
        """When each value was first acknowledged or read."""
        self._ticks: Counter[bool] = Counter()
        """How often the rule has applied to a probe, and how often not."""
        self._failure: BaseException | None = None
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    @property
    def longest(self) -> Stall:
        return max(list(self._longest.values()), default=Stall(0, "no client has waited"))

    @property
    def coverage(self) -> float:
        """The share of the clients' time in which the rule has applied."""
        return self._ticks[True] / self._ticks.total()

    def start(self, machine: Machine, clients: list[str]) -> None:
        """Start a process with these clients."""
        log(f"{machine} starts {' '.join(clients)}")
        for client in clients:
            for activity in ACTIVITIES[client.partition(":")[0]]:
                name = probe_name(machine.name, client, activity)
                self._probes[name] = Probe(name, activity, machine, time.monotonic() + START_S)
        reports = machine.home.with_name("reports.jsonl")
        with reports.open("a") as out, reports.with_name("clients.log").open("a") as err:
            process = machine.spawn(
                ["tests.system.liveness.clients", machine.name, *clients], out, err, RETINUE_URL=self.url
            )
        self._programs[machine] = process, reports.open("rb")

    def check(self) -> None:
        """Raise if a client has crashed, or has waited so long that the schedule should end."""
        if self._failure:
            raise self._failure
        if self.longest.seconds >= PATIENCE_S:
            self._check_rule()

    def _check_rule(self) -> None:
        for stall in sorted(self._longest.values()):
            if stall.seconds > LIMIT_S:
                log(f"  stalled for {stall}")
        assert self.longest.seconds <= LIMIT_S, f"longest stall {self.longest}"

    def wait_for_progress(self, after_s: float) -> None:
        """Wait until each client that the rule applies to has written, or seen a write, `after_s` from now or later."""
        has_majority = partial(self.conditions.has_majority, self.conditions.faults, next(iter(self._programs)))
        while has_majority() and not has_majority(time.monotonic()):  # A node that is needed may still catch up.
            self.check()
            time.sleep(TICK_S)
        due_s = time.monotonic() + after_s
        time.sleep(after_s)
        while any(self._is_behind(probe, due_s) for probe in self._probes.values()):
            self.check()
            time.sleep(TICK_S)
        self.check()
        self._check_rule()

    def _is_behind(self, probe: Probe, due_s: float) -> bool:
        has_writer = any(each.activity == WRITES and each.applies_since_s < math.inf for each in self._probes.values())
        return probe.reached_s < due_s and probe.applies_since_s < math.inf and (has_writer or probe.activity == LOCKS)

    def _run(self) -> None:
        try:
            while not self._ended.wait(TICK_S):
                self._tick()
        except BaseException as error:
            self._failure = error

    def _tick(self) -> None:
        programs = dict(self._programs)
        served, now_s = self.conditions.served(programs), time.monotonic()
        probes = [probe for probe in list(self._probes.values()) if probe.machine in programs]
        self._ticks.update(probe.machine in served for probe in probes)
        for probe in probes:
            if now_s < probe.started_s and probe.machine.home.with_name("started").exists():
                probe.started_s = now_s
            if probe.machine not in served:
                probe.applies_since_s = math.inf
            elif probe.applies_since_s == math.inf:
                # A holder that could not release its lock keeps the other one waiting for the TTL.
                probe.applies_since_s = now_s + (DEFAULT_TTL_S if probe.activity == LOCKS else 0)
        for machine, (process, _) in programs.items():
            assert process.poll() is None, machine.home.with_name("clients.log").read_text()
        self._read_reports()
        for probe in probes:
            self._measure(probe, now_s)

    def _read_reports(self) -> None:
        lines = [line for _, file in list(self._programs.values()) for line in _whole_lines(file)]
        reports = [msgspec.json.decode(line, type=Report) for line in lines]
        for report in sorted(reports, key=lambda each: each.operation.completed_ms or each.operation.invoked_ms):
            operation, probe = report.operation, self._probes[report.operation.client]
            self.history[operation.client, operation.invoked_ms] = operation
            probe.error = report.error or probe.error
            if operation.ok:
                self._note_success(probe, operation)

    def _note_success(self, probe: Probe, operation: Operation) -> None:
        completed_s = operation.completed_ms / 1000
        self._measure(probe, completed_s)
        written_by_s = self._written_by_s.setdefault(operation.value or operation.observed, completed_s)
        probe.reached_s, probe.error = max(probe.reached_s, completed_s if operation.is_write else written_by_s), ""
        if probe.activity == WRITES:
            insort(self._writes, operation, key=_invoked_s)

    def _waits_since_s(self, probe: Probe) -> float:
        """When a writer began its next write, or when the first write that a reader has missed was acknowledged."""
        if probe.activity in (WRITES, LOCKS):
            return probe.reached_s + PAUSE_S
        missed = self._writes[bisect_right(self._writes, probe.reached_s, key=_invoked_s) :]
        return min((write.completed_ms / 1000 for write in missed), default=math.inf)

    def _measure(self, probe: Probe, until_s: float) -> None:
        since_s = max(self._waits_since_s(probe), probe.started_s, probe.applies_since_s)
        if until_s - since_s > self._longest.get(probe.name, Stall(0, "")).seconds:
            error = f"; its last error: {probe.error}" if probe.error else ""
            text = f"{probe.name} from {since_s - STARTED_S:.1f} s on, under: {self.conditions}{error}"
            self._longest[probe.name] = Stall(until_s - since_s, text)

    def stop(self) -> None:
        self._ended.set()
        self._thread.join()
        for machine in self._programs:
            machine.kill()
        self._read_reports()

    def check_history(self, leader: Machine, first: Operation) -> None:
        """Check linearizability, sessions, fencing tokens and the final value, and that no watch skipped a write."""
        found = leader.request("GET", f"/kv/{KEY}?read=strong")
        final = {KEY: Cell(found["value"], found["version"])}
        news = [first, *(_with_own_version(each) for each in self.history.values() if each.key == KEY)]
        results = [
            check_outcome(news, final, time.monotonic() * 1000, AT_LEADER),
            check_history([each for each in self.history.values() if each.key != KEY and each.ok]),
        ]
        for result in results:
            assert (result.linearizable, [*map(str, [*result.violations, *result.lost])]) == (True, []), result
        for probe in self._probes.values():
            if probe.activity == WATCHES:
                self._check_watch(probe.name)

    def _check_watch(self, name: str) -> None:
        changes = [each for each in self.history.values() if each.client == name and each.ok]
        versions = [each.version for each in changes]
        assert versions == sorted(versions), f"{name}: changes are out of order"
        assert len({each.observed for each in changes}) == len(changes), f"{name}: a change is repeated"
        skipped = {each.version for each in self._writes if versions[0] < each.version < versions[-1]} - set(versions)
        assert not skipped, f"{name}: versions {sorted(skipped)} are missing"


def _with_own_version(operation: Operation) -> Operation:
    """Redis writes that arrive together may share a version, so a read of their values counts as having none."""
    return msgspec.structs.replace(operation, version=0) if "redis-py" in (operation.observed or "") else operation


def _invoked_s(operation: Operation) -> float:
    return operation.invoked_ms / 1000


def _whole_lines(file: IO[bytes]) -> list[bytes]:
    *lines, begun = file.read().split(b"\n")
    file.seek(-len(begun), 1)
    return lines
