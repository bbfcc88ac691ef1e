"""An application of a job queue: a producer and a supervised worker."""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Self

import msgspec
import psutil

from bench.queues import program, streams
from retinue.errors import ClusterError
from retinue.plumbing import processes

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs/reference/queues.md"
SUPERVISOR_POLL_S = 0.2
STOP_TIMEOUT_S = 60.0


class Recipes(msgspec.Struct, frozen=True):
    """A folder with a module for each library, the variable that names their store, and the producer's module."""

    folder: Path
    variable: str
    producer: str = "myapp"
    without_options: tuple[str, ...] = ()
    """The options that are left out of the page's commands, with their values."""


SENTINEL = Recipes(ROOT / "examples" / "queues", "RETINUE_URL")
PROXY = Recipes(SENTINEL.folder / "proxy", "REDIS_URL")
DEFAULTS = Recipes(
    Path(__file__).with_name("defaults"), "REDIS_URL", "traffic", ("--worker-ttl", "--maintenance-interval")
)


def _worker_command(library: str, packages: Path | None, without_options: Sequence[str]) -> list[str]:
    """The page's command, with the program in `packages` or else of this Python environment."""
    if library in streams.WORKERS:  # Two of them log to standard output.
        return ["/bin/sh", "-c", f'exec "$0" -Pm {streams.WORKERS[library]} >&2', sys.executable]
    programs = packages / "bin" if packages else Path(sys.executable).parent
    if library.startswith("huey"):  # The page has no recipe for huey.
        return ["/usr/bin/env", sys.executable, str(programs / "huey_consumer"), f"{library}_app.huey"]
    (line,) = re.findall(rf"<!-- test: {library} -->\n```sh\n(.*)\n```", PAGE.read_text(encoding="utf-8"))
    for option in without_options:
        line = re.sub(rf" {option} \S+", "", line)
    words = shlex.split(line)
    at = words.index(library)
    return ["/usr/bin/env", *words[:at], sys.executable, str(programs / library), *words[at + 1 :]]


class App:
    """The application in a new `folder`. Its processes end with the `with` block, or with this program.

    `store` is the URL for the `recipes`, or the Sentinels of any server. `packages` has other library versions.
    """

    def __init__(
        self,
        library: str,
        store: str | Sequence[tuple[str, int]],
        folder: Path,
        packages: Path | None = None,
        recipes: Recipes = SENTINEL,
    ) -> None:
        self.library = library
        self.folder = folder
        self.exits_s: list[float] = []
        """When the supervisor had to restart the worker."""
        self._recipes = recipes
        packages = streams.installed() if library in streams.WORKERS else packages
        self._command = _worker_command(library, packages, recipes.without_options)
        import_path = f"{folder}{os.pathsep}{packages}" if packages else str(folder)
        self.environment = {**os.environ, "PYTHONPATH": import_path, "C_FORCE_ROOT": "1"}
        self._worker: psutil.Process | None = None
        self._lock = threading.RLock()
        self._ended = threading.Event()
        shutil.copytree(recipes.folder, folder)
        shutil.copy(program.__file__, folder / "myapp.py")
        for log in program.LOGS:
            (folder / log).touch()
        if isinstance(store, str):
            self.environment[recipes.variable] = store
        else:
            code = folder / "store.py"
            code.write_text(code.read_text().replace("retinue.redis_access()", f"{list(store)}, {{}}"))

    def __enter__(self) -> Self:
        self._keeper = processes.Keeper(None)
        with (self.folder / "producer.log").open("w") as log:
            self._producer = subprocess.Popen(
                [sys.executable, "-Pm", self._recipes.producer, self.library],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=self.environment,
                text=True,
                start_new_session=True,
            )
        self._keeper.keep(psutil.Process(self._producer.pid))
        threading.Thread(target=self._supervise, daemon=True).start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._ended.set()
        self.kill_worker()
        with suppress(BrokenPipeError), self._producer:
            self._producer.kill()
        self._keeper.end()

    # --- jobs ---

    def enqueue(self, name: str, delay_s: int = 0) -> None:
        """Enqueue a job. Raises `ClusterError` unless the library acknowledges it."""
        self._request("enqueue", name, delay_s)

    def call(self, name: str, delay_s: int = 0) -> str:
        """Enqueue a job, and return its result. Raises `ClusterError`."""
        return self._request("call", name, delay_s)

    def _request(self, *words: object) -> str:
        assert self._producer.stdout is not None
        print(*words, file=self._producer.stdin, flush=True)
        outcome, _, detail = self._producer.stdout.readline().strip().partition(" ")
        if outcome != "ok":
            raise ClusterError(f"The producer of {self.library} failed: {detail or self.log('producer')}")
        return detail

    def runs(self) -> dict[str, list[float]]:
        """When each job began, by name."""
        return program.noted(self.folder / program.RUNS)

    def is_producing(self) -> bool:
        """Whether the producer is still running."""
        return self._producer.poll() is None

    def release(self) -> None:
        """Let the jobs `held...` end."""
        (self.folder / program.RELEASE).touch()

    def log(self, process: str) -> str:
        """The standard error of the `worker` or the `producer`."""
        return (self.folder / f"{process}.log").read_text(errors="replace")

    # --- the worker ---

    def start_worker(self) -> None:
        """Start the worker. It is restarted whenever it exits by itself."""
        with self._lock:
            self._worker = processes.spawn(self._command, self.environment, self.folder / "worker.log")
            self._keeper.keep(self._worker)

    def stop_worker(self) -> None:
        """Ask the worker to shut down, and wait for that. Raises `ClusterError` on a timeout."""
        with self._lock:
            assert self._worker is not None
            self._worker.terminate()
            if processes.wait([self._worker], STOP_TIMEOUT_S):
                raise ClusterError(f"The worker of {self.library} does not stop: {self.log('worker')[-2000:]}")
            self.kill_worker()

    def kill_worker(self) -> None:
        """Kill the worker and its children, as the loss of their machine would."""
        with self._lock:
            if self._worker is not None:
                family = [self._worker]
                with suppress(psutil.NoSuchProcess):
                    family += self._worker.children(recursive=True)  # RQ gives each job a process group.
                with suppress(ProcessLookupError, PermissionError):
                    os.killpg(self._worker.pid, signal.SIGKILL)
                processes.send(family, signal.SIGKILL)
                processes.wait(family, STOP_TIMEOUT_S)
                self._keeper.release(self._worker)
                self._worker = None

    def _supervise(self) -> None:
        while not self._ended.wait(SUPERVISOR_POLL_S):
            with self._lock:
                if self._worker is not None and not processes.alive(self._worker):
                    self.exits_s.append(time.time())
                    self.kill_worker()
                    self.start_worker()
