"""Detached processes: spawn them, find them again, signal them and clean up after them.

A process is identified by its pid and start time, so one that reuses the pid is never signalled. The command
imports this module on Windows too, where only the functions for signals are called.
"""

from __future__ import annotations

import functools
import os
import select
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from retinue.clock import now_s
from retinue.platforms import IS_MACOS

_POLL_S = 0.003
_PARENT_POLL_S = 0.25
_EXIT_TIMEOUT_S = 10.0


def _signals(*names: str) -> tuple[signal.Signals, ...]:
    """Those of these signals that the system has."""
    return tuple(getattr(signal, name) for name in names if hasattr(signal, name))


RETINUE = (sys.executable, "-Pm", "retinue")
"""The command that runs this program. -P keeps the current directory, where others may write, off `sys.path`."""

TERMINATION_SIGNALS = _signals("SIGINT", "SIGTERM", "SIGHUP")
"""The termination signals: Ctrl-C, `kill`, and a closed terminal."""

OPEN_FILES = 8192


def _with_import_path(environment: Mapping[str, str]) -> dict[str, str]:
    """Let a Python child find retinue and its dependencies where this program has found them.

    The other entries of `sys.path` are left out: a module of the application must not hide one that a node needs.
    """
    roots = {Path(__file__).parents[2], Path(psutil.__file__).parents[1], Path(os.__file__).parent}
    folders = [Path(entry).absolute() for entry in sys.path if entry]
    libraries = [folder for folder in folders if folder in roots or _has_distributions(folder)]
    entries = [*environment.get("PYTHONPATH", "").split(os.pathsep), *map(str, [*libraries, *sorted(roots)])]
    return {**environment, "PYTHONPATH": os.pathsep.join(dict.fromkeys(filter(None, entries)))}


def _has_distributions(folder: Path) -> bool:
    """Whether packages are installed in a folder. Others may be able to write to the current directory."""
    with suppress(OSError):
        return any(folder.glob("*.dist-info")) and not folder.samefile(os.curdir)
    return False


def spawn(arguments: Sequence[str], environment: Mapping[str, str], log_file: Path) -> psutil.Process:
    """Start a process in a new session, without input, with its standard error appended to `log_file`.

    Standard output is discarded: it may contain secrets, such as the dashboard's token. The process inherits no other
    file: it may outlive a web server, whose listening socket it would keep open.
    """
    appending = os.O_WRONLY | os.O_APPEND | os.O_CREAT
    start = functools.partial(
        os.posix_spawn,
        arguments[0],
        list(arguments),
        _with_import_path(environment) if arguments[0] == sys.executable else dict(environment),
        file_actions=[
            (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
            (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
            (os.POSIX_SPAWN_OPEN, 2, str(log_file), appending, 0o600),
            *((os.POSIX_SPAWN_CLOSE, descriptor) for descriptor in _inheritable_descriptors()),
        ],
        setsigmask=(),
        setsigdef=(signal.SIGINT, signal.SIGQUIT, signal.SIGPIPE, signal.SIGTERM, signal.SIGHUP, signal.SIGCHLD),
    )
    try:
        pid = start(setsid=True)
    except NotImplementedError:  # a Python built for macOS before 10.15; a process group also keeps Ctrl-C away
        pid = start(setpgroup=0)
    return psutil.Process(pid)


def _inheritable_descriptors() -> Iterator[int]:
    with suppress(OSError):  # There is no list without /proc.
        for descriptor in [int(entry.name) for entry in Path("/dev/fd").iterdir()]:
            with suppress(OSError):  # That of the listing is closed by now.
                if descriptor > 2 and os.get_inheritable(descriptor):
                    yield descriptor


_AS_USER = """
import os, pwd, sys
user = pwd.getpwnam(sys.argv[1])
os.setgroups([])
os.setgid(user.pw_gid)
os.setuid(user.pw_uid)
os.chdir("/")
os.execv(sys.argv[2], sys.argv[2:])
"""


def as_user(user: str, command: Sequence[str]) -> list[str]:
    """Wrap `command` to run as another user, which requires root. An empty `user` leaves it unchanged."""
    return [sys.executable, "-ISc", _AS_USER, user, *command] if user else [*command]


def started_s(process: psutil.Process) -> float:
    """The start time of a process in seconds, as the kernel keeps it, so that changes of the clock do not affect it.

    Linux counts it from the boot, and macOS from the epoch. The public `create_time` of a recent psutil follows the
    clock, so this reads the value by which psutil itself tells processes apart.
    """
    try:
        started: float = process._proc.create_time(monotonic=True)  # type: ignore[attr-defined]
    except (AttributeError, TypeError):  # An older psutil has no such argument, and does not adjust the time on macOS.
        started = process.create_time() - (0 if IS_MACOS else psutil.boot_time())
    return round(started, 2)


def find(pid: int, started: float) -> psutil.Process | None:
    """The process with this pid and start time; `None` if it no longer exists."""
    with suppress(psutil.NoSuchProcess):
        process = psutil.Process(pid)
        if started_s(process) == started:
            return process
    return None


def has_argument(process: psutil.Process, word: str) -> bool:
    """Whether `word` is in the command line of a process. True if the process is gone; see `alive`."""
    try:
        return word in process.cmdline()
    except psutil.NoSuchProcess:
        return True
    except psutil.AccessDenied:  # macOS hides the command lines of other users
        return False


def alive(process: psutil.Process) -> bool:
    """Whether a process is running or paused. A zombie is not alive."""
    try:
        process.wait(0)
    except psutil.TimeoutExpired:
        with suppress(psutil.NoSuchProcess, psutil.TimeoutExpired):
            # A killed process holds its ports and locks until its last thread has exited.
            if process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1:
                return process.is_running()
            process.wait(0)  # Reap a child that has ended since the first wait.
    return False


def send(processes: Sequence[psutil.Process], number: signal.Signals) -> None:
    """Signal those of these processes that still exist."""
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def wait(
    processes: Sequence[psutil.Process], timeout_s: float, lasts: Callable[[psutil.Process], bool] = alive
) -> list[psutil.Process]:
    """Wait for these processes to exit, or until `lasts` is false. Returns those that remain after `timeout_s`."""
    deadline = now_s() + timeout_s
    while (remaining := list(filter(lasts, processes))) and now_s() < deadline:
        time.sleep(_POLL_S)
    return remaining


def terminate(processes: Sequence[psutil.Process], timeout_s: float) -> list[psutil.Process]:
    """Stop these processes, also paused ones, with SIGKILL after `timeout_s`. Returns those that even that leaves."""
    send(processes, signal.SIGTERM)
    send(processes, signal.SIGCONT)
    remaining = wait(processes, timeout_s)
    send(remaining, signal.SIGKILL)
    return wait(remaining, _EXIT_TIMEOUT_S)


def restore_signals() -> None:
    """Restore the default handling of SIGINT, SIGTERM and SIGCHLD if the parent process ignored them.

    Ignored signals are inherited, for example from a shell script that starts a program with `&`. SIGHUP stays ignored,
    because that is the purpose of `nohup`.
    """
    for number in _signals("SIGINT", "SIGTERM", "SIGCHLD"):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)


@contextmanager
def interruptible() -> Iterator[None]:
    """For the block, let SIGTERM and SIGHUP raise `KeyboardInterrupt` as Ctrl-C does, so that it cleans up."""
    is_main = threading.current_thread() is threading.main_thread()
    fatal = [number for number in TERMINATION_SIGNALS if is_main and signal.getsignal(number) is signal.SIG_DFL]
    for number in fatal:
        signal.signal(number, signal.default_int_handler)
    try:
        yield
    finally:
        for number in fatal:
            signal.signal(number, signal.SIG_DFL)


def raise_open_file_limit(wanted: int = OPEN_FILES) -> int:
    """Raise the open-file limit as far towards `wanted` as the system allows, and return how many of them it grants.

    Child processes inherit the limit. Each request in flight needs a connection.
    """
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    granted = wanted if soft == resource.RLIM_INFINITY else min(soft, wanted)
    # A binary search, because macOS has a maximum below the hard limit that it reports.
    trying, refused = wanted, wanted + 1
    while trying > granted:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (trying, hard))
            granted = trying
        except (OSError, OverflowError, ValueError):
            refused = trying
        trying = (granted + refused) // 2
    return granted


class Keeper:
    """A watchdog that stops processes and removes their `folder`, if any, on `end` or when this program is killed.

    A separate process reads a pipe, on which each line lists all processes. It acts when the pipe closes or has the
    line "end", or when it gets another parent: a forked child may keep the pipe open. It then sends `signal_name` to
    each process group. It does not wait for zombies: in a container they may never be reaped.
    """

    _PROGRAM = "import sys; from retinue.cluster.processes import _keep; _keep(*sys.argv[1:])"

    def __init__(self, folder: Path | None, signal_name: str = "KILL") -> None:
        self._processes: dict[psutil.Process, float] = {}
        self._watchdog = subprocess.Popen(
            [sys.executable, "-Pc", self._PROGRAM, signal_name, str(folder or ""), str(os.getpid())],
            env=_with_import_path(os.environ),
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,  # so that Ctrl-C does not kill it first
        )

    def keep(self, process: psutil.Process) -> None:
        """Watch a process that `spawn` has just started."""
        self._processes[process] = started_s(process)
        self._send_processes()

    def release(self, process: psutil.Process) -> None:
        """Forget a process that has exited as intended."""
        del self._processes[process]
        self._send_processes()

    def _send_processes(self) -> None:
        self._send(" ".join(f"{process.pid}:{started}" for process, started in self._processes.items()))

    def _send(self, line: str) -> None:
        assert self._watchdog.stdin is not None
        with suppress(BrokenPipeError, ValueError):  # The watchdog was killed, or `end` has closed its pipe.
            self._watchdog.stdin.write(f"{line}\n".encode())

    @property
    def ended(self) -> bool:
        """Whether a process has exited by itself."""
        return not all(map(alive, self._processes))

    def end(self) -> None:
        """Stop the processes, and wait until the cleanup is complete."""
        assert self._watchdog.stdin is not None
        self._send("end")
        self._watchdog.stdin.close()
        wait(list(self._processes), _EXIT_TIMEOUT_S)  # reap them
        self._watchdog.wait()


def _keep(signal_name: str, folder: str, parent: str) -> None:
    """The program of a `Keeper`'s process."""
    received = b"\n"
    while not received.endswith(b"end\n"):
        is_orphan = os.getppid() != int(parent)
        if select.select([0], [], [], 0 if is_orphan else _PARENT_POLL_S)[0]:
            received += os.read(0, 1 << 16) or b"end\n"
        elif is_orphan:
            break
    kept = []
    for listed in received.removesuffix(b"end\n").splitlines()[-1].decode().split():
        pid, started = int(listed.partition(":")[0]), float(listed.partition(":")[2])
        if process := find(pid, started):
            kept.append(process)
        elif psutil.pid_exists(pid):  # Another process has its number by now.
            continue
        with suppress(ProcessLookupError, PermissionError):  # macOS gives the latter for a group of zombies
            os.killpg(pid, signal.Signals[f"SIG{signal_name}"])
    wait(kept, _EXIT_TIMEOUT_S)
    if folder:
        shutil.rmtree(folder, ignore_errors=True)
