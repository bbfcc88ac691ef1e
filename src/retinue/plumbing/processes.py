"""Detached processes: spawn them, find them again, signal them and clean up after them.

A process is identified by its pid and start time, so one that reuses the pid is never signalled. The command
imports this module on Windows too, where only the functions for signals are called.
"""

import functools
import os
import select
import shutil
import signal
import subprocess
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from retinue.plumbing.interpreter import PYTHON, real_python, with_import_path
from retinue.plumbing.platforms import IS_WINDOWS
from retinue.plumbing.polling import Polls

_POLL_S = 0.003
_PARENT_POLL_S = 0.25
_EXIT_TIMEOUT_S = 10.0


def _signals(*names: str) -> tuple[signal.Signals, ...]:
    """The signals with these names, except those that this operating system lacks."""
    return tuple(getattr(signal, name) for name in names if hasattr(signal, name))


RETINUE = (PYTHON, "-Pm", "retinue")
"""The command that runs this program. -P keeps the current directory, where others may write, off `sys.path`."""

TERMINATION_SIGNALS = _signals("SIGINT", "SIGTERM", "SIGHUP")
"""The termination signals: Ctrl-C, `kill`, and a closed terminal."""

OPEN_FILES = 8192


_children: dict[psutil.Process, Path] = {}
"""The processes that `spawn` has started, each with the directory of its log."""


def spawn(
    arguments: Sequence[str],
    environment: Mapping[str, str],
    log_file: Path,
    *,
    descriptors: Sequence[int] = (),
    user: int | None = None,
    log_flags: int = 0,
) -> psutil.Process:
    """Start a process in a new session, without input, with its standard error appended to `log_file`.

    Standard output is discarded: it may contain secrets, such as the dashboard's token. The process inherits no files
    but the `descriptors`: it may outlive a web server, whose listening socket it would keep open.
    """
    appending = os.O_WRONLY | os.O_APPEND | os.O_CREAT | log_flags
    if arguments[0] == PYTHON:
        arguments, environment = [real_python(), *arguments[1:]], with_import_path(environment)
    if user is not None:
        arguments = as_user(user, arguments)
    first_unused = max([2, *descriptors]) + 1
    start = functools.partial(
        os.posix_spawn,
        arguments[0],
        list(arguments),
        dict(environment),
        file_actions=[
            *((os.POSIX_SPAWN_CLOSE, descriptor) for descriptor in _inheritable_descriptors()),
            *((os.POSIX_SPAWN_DUP2, each, number) for number, each in enumerate(descriptors, first_unused)),
            (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
            (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
            (os.POSIX_SPAWN_OPEN, 2, str(log_file), appending, 0o600),
        ],
        setsigmask=(),
        setsigdef=(signal.SIGINT, signal.SIGQUIT, signal.SIGPIPE, signal.SIGTERM, signal.SIGHUP, signal.SIGCHLD),
    )
    try:
        pid = start(setsid=True)
    except NotImplementedError:  # a Python built for old systems, as by conda; a process group also keeps Ctrl-C away
        pid = start(setpgroup=0)
    for child in _children.copy():
        if not child.is_running():
            _children.pop(child, None)
    process = psutil.Process(pid)
    _children[process] = log_file.parent
    return process


@contextmanager
def signals_blocked(signals: Iterable[int]) -> Iterator[None]:
    """Block these signals in this thread until the block ends."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def reap_children(directory: Path) -> None:
    """Reap the exited processes whose logs are in this directory."""
    for child in _children_in(directory):
        alive(child)


def take_children(directory: Path) -> list[psutil.Process]:
    """Hand over the child processes whose logs are in this directory: the caller must reap them.

    Each is returned once.
    """
    return [child for child in _children_in(directory) if _children.pop(child, None)]


def _children_in(directory: Path) -> Iterator[psutil.Process]:
    for child, place in _children.copy().items():
        with suppress(psutil.Error):
            # A forked process inherits `_children`, but is not their parent.
            if place == directory and child.is_running() and child.ppid() == os.getpid():
                yield child


def _inheritable_descriptors() -> Iterator[int]:
    with suppress(OSError):  # There is no list without /proc.
        for descriptor in [int(entry.name) for entry in Path("/dev/fd").iterdir()]:
            with suppress(OSError):  # The descriptor of the directory listing itself is closed by now.
                if descriptor > 2 and os.get_inheritable(descriptor):
                    yield descriptor


_AS_USER = """
import os, pwd, sys
try:
    name, _, uid, gid = (pwd.getpwuid(int(sys.argv[1])) if sys.argv[1].isdecimal() else pwd.getpwnam(sys.argv[1]))[:4]
    os.initgroups(name, gid)
except KeyError:  # The user of a container may have only a number.
    uid = gid = int(sys.argv[1])
    os.setgroups([])
os.setgid(gid)
os.setuid(uid)
os.chdir("/")
os.execv(sys.argv[2], sys.argv[2:])
"""


def as_user(user: str | int, command: Sequence[str]) -> list[str]:
    """Wrap `command` to run as another user, which requires root. An empty `user` leaves it unchanged."""
    return [real_python(), "-ISc", _AS_USER, str(user), *command] if user else [*command]


def started_s(process: psutil.Process) -> float:
    """The start time of a process in seconds, as the kernel keeps it, so that changes of the clock do not affect it.

    Linux counts it from the boot, and macOS from the epoch. On both, the public `create_time` of psutil follows the
    clock, so this reads the value by which psutil itself tells processes apart.
    """
    if IS_WINDOWS:
        return round(process.create_time(), 2)
    started: float = process._proc.create_time(monotonic=True)  # type: ignore[attr-defined]
    return round(started, 2)


def find(pid: int, started: float) -> psutil.Process | None:
    """The process with this pid and start time; `None` if it no longer exists."""
    with suppress(psutil.NoSuchProcess):
        if pid > 0 and started_s(process := psutil.Process(pid)) == started:
            return process
    return None


def find_recorded(pid: int, started: float, word: str) -> psutil.Process | None:
    """The running process with a pid and start time from a file, if it has `word` as an argument; otherwise `None`.

    The file is not trusted: it may be part of a download, and could name any process.
    """
    process = find(pid, started)
    # Only the object that `spawn` has returned keeps the exit code for its caller.
    own = next((child for child in _children.copy() if child == process), None)
    if own is not None:
        return own if alive(own) else None
    return process if process and has_argument(process, word) and alive(process) else None


def has_argument(process: psutil.Process, word: str) -> bool:
    """Whether `word` is in the command line of a process. True if the process is gone; see `alive`."""
    try:
        arguments = process.cmdline()
    except psutil.NoSuchProcess:
        return True
    except psutil.AccessDenied:  # macOS hides the command lines of other users
        return False
    return word in arguments or not arguments  # A process has no arguments while its program is being loaded.


def alive(process: psutil.Process) -> bool:
    """Whether a process is running or paused. A zombie is not alive, and is reaped if it is a child."""
    with suppress(psutil.NoSuchProcess):  # On macOS, `num_threads` raises this for a zombie, which must be reaped too.
        # A killed process holds its ports and locks until its last thread has exited.
        if process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1:
            return process.is_running()
    with suppress(psutil.NoSuchProcess, psutil.TimeoutExpired):
        if process.ppid() == os.getpid():  # In a fork, gevent would wait for ever for a child of the parent.
            process.wait(0)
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
    for _ in Polls(_POLL_S, timeout_s):
        if not (remaining := list(filter(lasts, processes))):
            break
    return remaining


def terminate(processes: Sequence[psutil.Process], timeout_s: float) -> list[psutil.Process]:
    """Stop these processes, also paused ones: SIGTERM, then SIGKILL after `timeout_s`.

    Returns any that survive both.
    """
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
    """Raise the open-file limit as far towards `wanted` as the system allows. Returns the limit, at most `wanted`.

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
        except OSError, OverflowError, ValueError:
            refused = trying
        trying = (granted + refused) // 2
    return granted


class Keeper:
    """A watchdog that stops foreign servers and removes their `folder`, on `end` or when this program is killed.

    A separate process reads a pipe, on which each line lists all processes. It acts when the pipe closes or has the
    line "end", or when it gets another parent: a forked child may keep the pipe open. It then sends `signal_name` to
    each process group. It does not wait for zombies: in a container they may never be reaped.
    """

    _PROGRAM = "import sys; from retinue.plumbing.processes import _keep; _keep(*sys.argv[1:])"

    def __init__(self, folder: Path | None, signal_name: str = "KILL") -> None:
        self._processes: dict[psutil.Process, float] = {}
        self._watchdog = subprocess.Popen(
            [PYTHON, "-Pc", self._PROGRAM, signal_name, str(folder or ""), str(os.getpid())],
            env=with_import_path(os.environ),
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
        """Stop watching a process, because it has exited as intended."""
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
