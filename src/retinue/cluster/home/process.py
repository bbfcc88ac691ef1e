"""The process of a home's node: find it, start it in the background or under systemd, and stop it."""

import os
import shlex
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Literal

import psutil

from retinue.client.blocking import call
from retinue.cluster.home import addresses, systemd
from retinue.cluster.home.files import Home, default_home, locked
from retinue.cluster.local.healing import HealingDeadline, blocking_damage
from retinue.cluster.local.logs import read_end
from retinue.errors import ClusterError, DataDirError, SettingsError, Unreachable
from retinue.plumbing import processes
from retinue.plumbing.parsing import join_address
from retinue.plumbing.polling import Polls
from retinue.plumbing.starting import Deadline, StartDeadline

START_TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 30.0
_POLL_S = 0.03
_HEALING_POLL_S = 0.2
_PROBE_TIMEOUT_S = 2.0
_PID_FILE = "pid"


Supervisor = Literal["systemd", "background", "other"]
"""The supervisor of a home's node: its systemd unit, none ("background"), or another, such as a container."""


@contextmanager
def kept_stopped(home: Home) -> Iterator[int]:
    """Keep any node from starting for the block, by a lock on the yielded pid file. Raises `DataDirError`."""
    try:
        descriptor = os.open(home.path / _PID_FILE, os.O_RDWR | os.O_CREAT, 0o600)
    except OSError as error:
        raise DataDirError(f"{home.path} cannot be written ({error.strerror}): run this as its owner.") from None
    taken = f"The node in {home.path} is already running: `retinue stop` ends it."
    with locked(descriptor, taken if running(home) else f"Another command is using {home.path}: wait for it to end."):
        yield descriptor


@contextmanager
def registered(home: Home) -> Iterator[None]:
    """Record this process as the home's node for the block. Raises `DataDirError` if it has one."""
    with kept_stopped(home) as descriptor:
        record = f"{os.getpid()} {processes.started_s(psutil.Process())}"
        os.pwrite(descriptor, record.ljust(63).encode() + b"\n", 0)
        yield


def running(home: Home) -> psutil.Process | None:
    """The process of the home's node, if there is one."""
    with suppress(OSError, ValueError):
        pid, started = (home.path / _PID_FILE).read_text(encoding="ascii").split()
        found = processes.find(int(pid), float(started))
        return found if found is not None and processes.alive(found) and not _is_of_original(found, home) else None
    return None


def _open_files(process: psutil.Process) -> list[str]:
    with suppress(psutil.Error):
        return [file.path for file in process.open_files()]
    return []


def _is_of_original(process: psutil.Process, home: Home) -> bool:
    """Whether this home is a copy, whose pid file names the process of the home that it was copied from."""
    held = [file for file in map(Path, _open_files(process)) if file.name == _PID_FILE and file.exists()]
    return bool(held) and not any(file.samefile(home.path / _PID_FILE) for file in held)


def supervisor(home: Home) -> Supervisor | None:
    """The kind of supervisor that runs the home's node, or ran it last; `None` if that is not known."""
    if systemd.is_installed(home):
        return "systemd"
    if (process := running(home)) is not None and (files := _open_files(process)):  # They may be hidden from us.
        return "background" if any(Path(file).name.startswith(home.log_file.name) for file in files) else "other"
    return "background" if home.log_file.exists() else None


def own_url(home: Home) -> str:
    """The URL at which this machine reaches its node, also behind NAT."""
    settings = home.settings(home.identity())
    loopback = "::1" if ":" in settings.host else "127.0.0.1"
    return f"https://{join_address(loopback if settings.listens_everywhere else settings.host, settings.port)}"


def check_owner(home: Home) -> None:
    """Raise `SettingsError` if the node is another user's, whose unit and files this user must not take over."""
    if systemd.is_installed(home):
        return
    try:
        process = running(home)
        owner = home.identity_file.stat().st_uid if process is None else process.uids().effective
    except PermissionError:
        owner = None
    except OSError, psutil.Error:
        return
    if owner != os.geteuid():
        raise SettingsError(
            f"The node in {home.path} belongs to another user: run this as that user, or stop it and chown its files."
        )


def check_startable(home: Home, *, background: bool = False, as_unit: bool = False) -> None:
    """Raise the error that `start` would raise, so that a restart does not stop a running node in vain."""
    identity = home.identity()
    check_owner(home)
    if home.settings(identity).host == identity.host:
        addresses.check_address(identity)
    if (as_unit or (not background and systemd.is_installed(home))) and not systemd.is_available():
        raise ClusterError(
            f"systemd takes no commands from this user, so it cannot run {identity.name}: log in as this user, or run "
            "`sudo loginctl enable-linger $USER`. With --background, nothing restarts the node after a crash."
        )


def start(home: Home, *, background: bool = False, as_unit: bool = False) -> str:
    """Start the node unless it runs, and wait until it listens. Returns a sentence on how it runs.

    It keeps its supervisor, unless `background` or `as_unit` chooses one. A new node gets a unit if that is possible.
    Raises `ClusterError` if the node exits, or misses its `StartDeadline`; then it keeps running.
    """
    url = own_url(home)  # An invalid setting is reported here, not in a log.
    deadline = StartDeadline(START_TIMEOUT_S)
    if (process := running(home)) is not None:
        how = f"It was already running (pid {process.pid})."
    else:
        check_startable(home, background=background, as_unit=as_unit)
        if as_unit or (not background and supervisor(home) != "background" and systemd.is_available()):
            time_for_systemd = Deadline(START_TIMEOUT_S)
            how = systemd.start(home, START_TIMEOUT_S)
            if time_for_systemd.has_passed():
                _wait_for_unit(home, url, deadline)
            return how
        systemd.uninstall(home)
        command = [*processes.RETINUE, "serve", "--home", str(home.path)]
        process = processes.spawn(command, os.environ, home.log_file)
        how = f"It runs in the background (pid {process.pid}); after a reboot, run `{command_for(home, 'start')}`."
    deadline.add(process)
    for _ in Polls(_POLL_S):
        if _listens(home, url) and running(home) in (None, process):
            break
        if not processes.alive(process):
            if (process := running(home)) is None:
                last = " ".join(read_end(home.log_file, 1)[0] if home.log_file.exists() else [])
                raise ClusterError(
                    f"The node did not start; see {home.log_file}. {last.removeprefix('retinue: ')}".rstrip()
                )
            how = f"Another command has started it (pid {process.pid})."
            deadline.add(process)
        elif deadline.has_passed():
            raise _not_listening(home, deadline)
    return how


def _wait_for_unit(home: Home, url: str, deadline: StartDeadline) -> None:
    """Go on waiting for a node that systemd is still starting."""
    deadline.add(running(home))
    for _ in Polls(_POLL_S):
        if _listens(home, url):
            return
        if deadline.has_passed():
            raise _not_listening(home, deadline)


def own_status(home: Home) -> dict[str, Any]:
    """The status of the home's node. Raises `Unreachable`."""
    return call(own_url(home), "GET", "/status", token=home.operator_token(), ca=home.ca_file).json_object


def await_healing(home: Home) -> None:
    """Wait while a node that has just started heals its damaged files.

    At the end of the healing, the node's ports close for a moment.
    """
    deadline, healing = StartDeadline(START_TIMEOUT_S, [running(home)], heals=True), HealingDeadline()
    for _ in Polls(_HEALING_POLL_S):
        if running(home) is None or deadline.has_passed():
            return
        with suppress(Unreachable):
            damage = blocking_damage(own_status(home))
            if damage is None or healing.has_passed(damage):
                return


def _not_listening(home: Home, deadline: Deadline) -> ClusterError:
    late = f"{home.identity().name} did not respond within {deadline.allowed_s:g} s, and is left running."
    with suppress(psutil.Error):
        if (process := running(home)) is not None and process.status() == psutil.STATUS_STOPPED:
            return ClusterError(f"{late} It is paused: run `kill -CONT {process.pid}`, then this command again.")
    return ClusterError(
        f"{late} It makes no progress: `{command_for(home, 'logs')}` shows how far it is, and "
        f"`{command_for(home, 'start')}` goes on waiting."
    )


def command_for(home: Home, subcommand: str) -> str:
    """The command line that applies a subcommand to this home."""
    return f"retinue {subcommand}" + ("" if home == default_home() else f" --home {shlex.quote(str(home.path))}")


def _listens(home: Home, url: str) -> bool:
    with suppress(Unreachable):
        if home.ca_file.exists():
            return call(url, "GET", "/livez", ca=home.ca_file, timeout_s=_PROBE_TIMEOUT_S).status == 200
    return False


def stop(home: Home) -> bool:
    """Stop the node, and return whether it ran."""
    process = running(home)
    systemd.stop(home)
    if process is None:
        return False
    processes.terminate([process], STOP_TIMEOUT_S)
    return True
