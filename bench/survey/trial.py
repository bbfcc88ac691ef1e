"""What one side of a row works with: its data, its server, and the rounds that the benchmark requests."""

import hashlib
import json
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cached_property
from multiprocessing.connection import Connection
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from bench.survey import clocks
from bench.survey.data import Data, Operation
from bench.survey.servers import SharedServer, connect
from retinue.errors import EXIT_USAGE

_SHOWN_CHARACTERS = 200


class UsageError(Exception):
    """A program does not know a subcommand or an option."""


def _digest(results: object) -> str:
    """The beginning and a hash of the results. Bytes equal the text that they spell."""
    text = json.dumps(results, default=lambda binary: binary.decode("latin-1"))
    return f"{text[:_SHOWN_CHARACTERS]} ({hashlib.sha256(text.encode()).hexdigest()[:16]})"


def run(*command: object, stdin: bytes = b"") -> bytes:
    """Run a program, and return its output. Raises `UsageError`, or `RuntimeError` if it fails otherwise."""
    done = subprocess.run([*map(str, command)], input=stdin, capture_output=True, check=False)
    if done.returncode:
        error = UsageError if done.returncode == EXIT_USAGE else RuntimeError
        raise error(f"{done.args} has failed: {(done.stderr or done.stdout)[-500:].decode(errors='replace')}")
    return done.stdout


class Trial(ExitStack):
    """One side of a row at one size. What the row enters into it ends with the row."""

    def __init__(self, data: Data, server: SharedServer, benchmark: Connection) -> None:
        super().__init__()
        self.data, self.server, self._benchmark = data, server, benchmark
        self._sample = clocks.Sample(0)

    @cached_property
    def redis_url(self) -> str:
        """The Redis URL of the shared server, which is empty when the row first uses it."""
        return self.server.emptied()

    @cached_property
    def redis(self) -> Any:
        """A client of the shared server."""
        return self.enter_context(connect(self.redis_url))

    @cached_property
    def url(self) -> str:
        """The HTTP URL of the shared node."""
        self.redis.ping()
        return self.server.node.url

    def new_folder(self) -> Path:
        """An empty folder."""
        return Path(self.enter_context(TemporaryDirectory()))

    def rounds(self) -> Iterator[list[Operation]]:
        """Wait for each round, and yield its operations. The sample of a round is sent when the next is awaited."""
        self._benchmark.send(None)
        while count := self._benchmark.recv():
            self._sample = clocks.Sample(count)
            yield self.data.draw(count)
            assert self._sample.results is not None, "a round needs a timed block, and results"
            self._sample.results = _digest(self._sample.results)
            self._benchmark.send(self._sample)

    @contextmanager
    def timed(self, clients: int = 1) -> Iterator[clocks.Sample]:
        """Measure the block of a round, in which each of so many clients does the round's operations."""
        self._sample.operations *= clients
        with clocks.timed(self._sample):
            yield self._sample
