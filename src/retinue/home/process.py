"""The process of a home's node: find it, start it in the background or under systemd, and stop it."""

from __future__ import annotations

import os
import shlex
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import psutil

from retinue.client.blocking import call
from retinue.cluster import processes
from retinue.cluster.local import read_end
from retinue.errors import ClusterError, DataDirError, Unreachable
from retinue.home import systemd
from retinue.home.files import Home, default_home, locked
from retinue.parsing import join_address

STOP_TIMEOUT_S = 30.0
_POLL_S = 0.03
_PROBE_TIMEOUT_S = 2.0
_PID_FILE = "pid"


@contextmanager
def registered(home: Home) -> Iterator[None]:
    """Record this process as the home's node for the block. Raises `DataDirError` if it has one."""
    try:
        descriptor = os.open(home.path / _PID_FILE, os.O_RDWR | os.O_CREAT, 0o600)
    except OSError as error:
        raise DataDirError(f"{home.path} cannot be written ({error.strerror}): run this as its owner.") from None
    with locked(descriptor, f"The node in {home.path} is already running: `retinue stop` ends it."):
        os.pwrite(descriptor, f"{os.getpid()} {processes.started_s(psutil.Process())}".ljust(63).encode() + b"\n", 0)
        yield


def running(home: Home) -> psutil.Process | None:
    """The process of the home's node, if there is one."""
    with suppress(OSError, ValueError):
        pid, started = (home.path / _PID_FILE).read_text(encoding="ascii").split()
        found = processes.find(int(pid), float(started))
        return found if found is not None and processes.alive(found) else None
    return None


def own_url(home: Home) -> str:
    """The URL at which this machine reaches its node, also behind NAT."""
    settings = home.settings(home.identity())
    loopback = "::1" if ":" in settings.host else "127.0.0.1"
    return f"https://{join_address(loopback if settings.listens_everywhere else settings.host, settings.port)}"


def start(home: Home, *, background: bool) -> str:
    """Start the node unless it runs, and wait until it listens. Returns a sentence on how it runs."""
    url = own_url(home)  # An invalid setting is reported here, not in a log.
    if (process := running(home)) is not None:
        how = f"It was already running (pid {process.pid})."
    elif not background and systemd.is_available():
        return systemd.start(home)
    else:
        command = [*processes.RETINUE, "serve", "--home", str(home.path)]
        process = processes.spawn(command, os.environ, home.log_file)
        option = "" if home == default_home() else f" --home {shlex.quote(str(home.path))}"
        how = f"It runs in the background (pid {process.pid}); after a reboot, run `retinue start{option}`."
    while not (home.ca_file.exists() and _listens(home, url)):
        if not processes.alive(process):
            last = read_end(home.log_file, 1)[0] if home.log_file.exists() else []
            raise ClusterError(f"The node did not start; see {home.log_file}. {' '.join(last)}".rstrip())
        time.sleep(_POLL_S)
    return how


def _listens(home: Home, url: str) -> bool:
    with suppress(Unreachable):
        return call(url, "GET", "/livez", ca=home.ca_file, timeout_s=_PROBE_TIMEOUT_S).status == 200
    return False


def stop(home: Home) -> bool:
    """Stop the node, and return whether it ran."""
    process = running(home)
    systemd.stop(home)
    if process is None:
        return False
    processes.send([process], signal.SIGTERM)
    if processes.wait([process], STOP_TIMEOUT_S):
        processes.send([process], signal.SIGKILL)
        processes.wait([process], STOP_TIMEOUT_S)
    return True
