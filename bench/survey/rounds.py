"""The workers of all sides, and the alternating rounds of one case."""

import multiprocessing
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from bench.harness.running import CHECKOUT
from bench.harness.sources import WORKING_TREE
from bench.survey.clocks import Sample
from bench.survey.messages import Case, Failure
from bench.systems.proxy_process import own_environment
from retinue.errors import ClusterError

PEER = "the peer"
MAX_OPERATIONS = 1000
WARM_UP_ROUNDS = 3


class RowFailed(Exception):
    """A side has raised an exception, or its results differ from the peer's."""


class Side:
    """The connection to a worker."""

    def __init__(self, name: str, connection: Connection) -> None:
        self.name, self._connection = name, connection
        self.has_case = False

    def request(self, message: Case | int) -> Any:
        """The response to a message; `None` if another commit lacks the feature. Raises `RowFailed`, `ClusterError`."""
        self.has_case = False
        try:
            self._connection.send(message)
            response = self._connection.recv()
        except EOFError, ConnectionError:
            raise ClusterError(f"The process of {self.name} has ended: see above.") from None
        if not isinstance(response, Failure):
            self.has_case = message != 0
            return response
        if response.is_missing and self.name not in (PEER, WORKING_TREE):
            print(f"{self.name} seems to lack this feature: {response.text.rstrip().splitlines()[-1]}", file=sys.stderr)
            return None
        raise RowFailed(f"On {self.name}: {response.text}")


@contextmanager
def running_side(name: str, source: Path, folder: Path, programs: Mapping[str, Path]) -> Iterator[Side]:
    """Run a worker on the package in `source`, with its data in `folder`."""
    ours, theirs = multiprocessing.Pipe()
    environment = own_environment() | {"PYTHONPATH": f"{source}{os.pathsep}{CHECKOUT}", "TMPDIR": str(folder)}
    command = [sys.executable, "-Pm", "bench.survey.worker", str(theirs.fileno())]
    with theirs:
        worker = subprocess.Popen(command, env=environment, pass_fds=[theirs.fileno()], start_new_session=True)
    with ours:
        try:
            ours.send((name == PEER, programs))
            yield Side(name, ours)
        finally:
            worker.terminate()
            worker.wait()


def _round(sides: Sequence[Side], operations: int) -> dict[str, Sample]:
    """One sample of each side that can do the row. Raises `RowFailed`."""
    samples = {side.name: sample for side in sides if side.has_case and (sample := side.request(operations))}
    for name, sample in samples.items():
        if sample.results != samples[PEER].results:
            raise RowFailed(f"The results differ.\n{name}: {sample.results}\n{PEER}: {samples[PEER].results}")
    return samples


def _warm_up(sides: Sequence[Side], seconds: float) -> int:
    """Find how many operations take the slowest side about so much CPU time."""
    operations = 1
    for _ in range(WARM_UP_ROUNDS):
        slowest_s = max(sample.both for sample in _round(sides, operations).values())
        operations = max(1, min(int(operations * seconds / slowest_s), MAX_OPERATIONS))
    return operations


def measure(sides: Sequence[Side], case: Case, rounds: int, seconds: float) -> list[dict[str, Sample]]:
    """The samples of each round, by side. With 0 `seconds`, a round is one operation. Raises `RowFailed`."""
    try:
        for side in sides:
            side.request(case)
        operations = _warm_up(sides, seconds) if seconds else 1
        samples = [_round(sides[::-1] if number % 2 else sides, operations) for number in range(rounds)]
    except RowFailed:
        _end_case(sides)
        raise
    _end_case(sides)
    return samples


def _end_case(sides: Sequence[Side]) -> None:
    for side in sides:
        if side.has_case:
            side.request(0)
