"""The alternating rounds of one workload, and their table."""

import statistics
from collections import defaultdict
from collections.abc import Sequence

from rich.table import Table

from bench.commit.systems import VALKEY, Running
from bench.commit.workloads import Workload
from bench.harness.running import new_table
from retinue.errors import ClusterError


class Comparison:
    """The time and the CPU time of an operation in each round, by the name of the system."""

    def __init__(self, name: str, workload: Workload) -> None:
        self._name, self._workload = name, workload
        self.times_s: dict[str, list[float]] = defaultdict(list)
        self.cpu_times_s: dict[str, list[float]] = defaultdict(list)

    def add_rounds(self, systems: Sequence[Running], rounds: int) -> None:
        """Measure so many rounds, after one for warming up. Raises `ClusterError`."""
        systems = [system for system in systems if self._workload.suits(system)]
        if [system.name for system in systems] == [VALKEY]:
            raise ClusterError(f"The workload {self._name} does not run through the proxy: leave out --only proxy.")
        for system in systems:
            self._workload.run(system)
        for number in range(rounds):
            for system in reversed(systems) if number % 2 else systems:
                cpu_before_s = system.cpu_s()
                sample = self._workload.run(system)
                cpu_each_s = sample.cpu_each_s or (system.cpu_s() - cpu_before_s) / sample.operations
                self.cpu_times_s[system.name].append(cpu_each_s)
                self.times_s[system.name].append(sample.each_s)

    def table(self, commit: str | None) -> Table:
        """The medians. Each system is compared with Valkey, and retinue also with `commit` on the same route."""
        columns = ["time, ms", "CPU, ms", *[f"rate against {baseline}" for baseline in (VALKEY, commit) if baseline]]
        table = new_table(self._name, *columns, right=columns)
        for name, times_s in self.times_s.items():
            _, _, route = name.rpartition(", ")
            baselines = [each for each in (VALKEY, f"{commit}, {route}") if each in self.times_s]
            medians = [f"{statistics.median(each) * 1000:.3f}" for each in (times_s, self.cpu_times_s[name])]
            table.add_row(name, *medians, *[_format_ratio(self.times_s[each], times_s) for each in baselines])
        return table


def _format_ratio(baseline_s: Sequence[float], own_s: Sequence[float]) -> str:
    """The median ratio of the rates in the same round, and its quartiles."""
    ratios = [theirs / ours for theirs, ours in zip(baseline_s, own_s, strict=True)]
    lower, median, upper = statistics.quantiles(ratios, method="inclusive")
    return f"{median:.2f} ({lower:.2f}-{upper:.2f})"
