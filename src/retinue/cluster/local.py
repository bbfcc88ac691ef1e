"""A whole cluster of node processes on this machine: start, stop, kill, pause, cut off.

Everything about it is in one directory: a folder of data and a log file for each node, and `cluster.json` with the
nodes and their processes. So any program can manage a cluster that another one started.
"""

from __future__ import annotations

import os
import re
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import msgspec
import psutil

from retinue import tokens
from retinue.client.blocking import call
from retinue.client.exchange import Response
from retinue.cluster import processes
from retinue.cluster import state as cluster_state
from retinue.cluster.ports import taken_port
from retinue.cluster.state import ClusterState, NodeRecord
from retinue.errors import ClusterError, RetinueError, SettingsError
from retinue.parsing import cleaned, path, unquoted
from retinue.settings import DEFINITIONS, PEER_PORT_OFFSET, PREFIX, Settings, join_address, names_of

START_TIMEOUT_S = 30.0
STOP_TIMEOUT_S = 10.0
HEALTH_TIMEOUT_S = 2.0
SECRET_FILE = "peer-secret"  # noqa: S105 - a name
_POLL_S = 0.03
_LOG_BLOCK_BYTES = 1 << 12
_NODE_DIR_MODE = 0o700

DEFAULT_URL = "http://127.0.0.1:8000"
DEFAULT_DATA_DIR = Path(".retinue")
_CHECKOUT = Path(__file__).parents[3]

PER_NODE = frozenset(
    {"role", "port", "peer_port", "resp_port", "followers", "follower_id", "data_dir", "advertise_url", "peer_host"}
)
"""Settings that differ from node to node. The cluster sets them itself."""

_NOT_FOR_NODES = {name for definition in DEFINITIONS for name in definition.environment}


class NodeStatus(msgspec.Struct, frozen=True):
    """One node as seen from outside. `pid` is `None` when its process does not run.

    `state`: "healthy", or why it is not. `trusted`, `lag_versions`: `None` where the node does not tell.
    """

    name: str
    role: str
    url: str
    pid: int | None
    data_dir: str
    healthy: bool
    state: str
    trusted: int | None = None
    lag_versions: int | None = None


class Cluster:
    """One leader and its followers. `ports` are their HTTP ports, the leader's first; peer ports lie 1000 above.

    `settings` are shared by all nodes: texts by setting name. `sources` has the flag or variable of each, so
    that errors can name it. As a context manager the cluster starts on entry and stops on exit. Raises `SettingsError`
    for settings with which no node could start.
    """

    def __init__(
        self,
        data_dir: Path,
        ports: Sequence[int],
        settings: Mapping[str, str] | None = None,
        sources: Mapping[str, str] | None = None,
    ) -> None:
        self.data_dir = data_dir.absolute()
        self.settings = dict(settings or {})
        self.names = names_of(len(ports) - 1)
        self._ports = dict(zip(self.names, ports, strict=True))
        self._children: dict[tuple[int, float], psutil.Process] = {}
        shared: dict[str, Any] = self.settings | self._own_secret()
        followers = tuple(f"http://127.0.0.1:{port}" for port in ports[1:])
        checked = Settings(**shared, role="leader", port=ports[0], followers=followers, sources=sources or {})
        self._host = checked.host

    @classmethod
    def load(cls, data_dir: Path) -> Cluster | None:
        """The cluster that was last started in this directory, running or not; `None` if there is none."""
        state = cluster_state.read(data_dir.absolute())
        return cls(data_dir, [record.port for record in state.nodes], state.settings) if state else None

    @property
    def stopped(self) -> bool:
        """Whether the whole cluster was stopped, or never started. False if its processes died by themselves."""
        state = cluster_state.read(self.data_dir)
        return state is None or state.stopped

    @property
    def ports(self) -> tuple[int, ...]:
        """The HTTP ports, the leader's first."""
        return tuple(self._ports.values())

    def url(self, name: str) -> str:
        """The HTTP address of a node. Raises `ClusterError` for an unknown name."""
        host = "127.0.0.1" if self._host in ("0.0.0.0", "::") else self._host  # noqa: S104 - compared, not bound
        return f"http://{join_address(host, self._ports[self._known(name)])}"

    def node_dir(self, name: str) -> Path:
        """The data directory of a node."""
        return self.data_dir / self._known(name)

    def log_file(self, name: str) -> Path:
        """The log file of a node."""
        return self.data_dir / f"{self._known(name)}.log"

    def running(self, name: str) -> bool:
        """Whether the process of a node exists; a paused one does."""
        return self._process(name) is not None

    def pid(self, name: str) -> int | None:
        """The process id of a node, `None` if it does not run."""
        process = self._process(name)
        return process.pid if process else None

    def process(self, name: str) -> psutil.Process:
        """The process of a node. Raises `ClusterError` if it does not run."""
        process = self._process(name)
        if process is None:
            raise ClusterError(f"{name} does not run: start it first.")
        return process

    def start(self, names: Sequence[str] | None = None, timeout_s: float = START_TIMEOUT_S) -> list[str]:
        """Start these nodes (all by default) unless they run, and wait until they serve; the names of those started.

        A node serves when it is healthy. After a start of all nodes, one must lead and the others must follow it.
        Raises `SettingsError` for a port that is taken, and `ClusterError` when a node ends or does not become healthy;
        when one ends, those started by this call are stopped again.
        """
        with cluster_state.locked(self.data_dir):
            before = cluster_state.read(self.data_dir)
            quorum = self.settings.get("write_quorum")
            # A write quorum that was changed while the cluster ran stays in force, unless the setting is a new one.
            new_quorum = None if before and before.settings.get("write_quorum") == quorum else quorum
            started = self._launch(names)
            try:
                self.wait_healthy(names, timeout_s)
                if names is None:
                    self._wait_until(lambda name: self._why_not_led(name, new_quorum), self.names, timeout_s)
            except _Ended:
                self._end(started)
                raise
        return list(started)

    def launch(self, names: Sequence[str] | None = None) -> list[str]:
        """Start as `start` does, without waiting until the nodes are healthy."""
        with cluster_state.locked(self.data_dir):
            return list(self._launch(names))

    def stop(self, names: Sequence[str] | None = None, timeout_s: float = STOP_TIMEOUT_S) -> list[str]:
        """Stop these nodes (all by default), with SIGKILL after `timeout_s`; the names of those that ran."""
        if not self.data_dir.is_dir():
            return []
        with cluster_state.locked(self.data_dir):
            running = {name: process for name in self._chosen(names) if (process := self._process(name))}
            self._end(running, timeout_s)
            some_left = any(self.running(name) for name in self.names)
            stopped = not some_left if running or names is None else self.stopped
            self._write_state(dict.fromkeys(running), stopped=stopped)
        return list(running)

    def restart(self, name: str) -> None:
        """Stop one node and start it again with its data."""
        self.stop([name])
        self.start([name])

    def kill(self, name: str) -> None:
        """End a node with SIGKILL. It stays down until it is started."""
        process = self.process(name)
        process.kill()
        processes.wait([process], STOP_TIMEOUT_S)

    def pause(self, name: str) -> None:
        """Freeze a node with SIGSTOP: its connections stay open and nothing answers."""
        self.process(name).suspend()

    def resume(self, name: str) -> None:
        """Continue a paused node."""
        self.process(name).resume()

    def paused(self, name: str) -> bool:
        """Whether a node is frozen."""
        process = self._process(name)
        return process is not None and process.status() == psutil.STATUS_STOPPED

    def renew(self, name: str) -> Path:
        """Start a node without its data, so that it copies everything from the leader.

        The data is moved aside, because it may be the only copy of something; returns where it is.
        """
        with cluster_state.locked(self.data_dir):
            process = self._process(name)
            if process is not None:
                self._end({name: process})
            place = self.node_dir(name)
            aside = place.with_name(f"{name}.aside-{time.time_ns()}")
            try:
                place.rename(aside)
            except OSError as error:
                raise ClusterError(f"{place} cannot be moved aside: {error.strerror}.") from None
            self._launch([name])
        return aside

    def last_words(self, name: str) -> str:
        """The last line that a node wrote."""
        try:
            lines, _ = read_end(self.log_file(name), 1)
        except OSError:
            lines = []
        return lines[-1].strip() if lines else f"it said nothing; see {self.log_file(name)}."

    def cut_off(self, name: str, others: Sequence[str] | None = None) -> None:
        """Cut the links between this node and `others` (all by default); an empty list restores them."""
        cut = [other for other in self.names if other != name] if others is None else list(others)
        self.request(name, "PATCH", "/config", {"cut": cut}).checked()

    def heal(self, name: str) -> None:
        """End what `cut_off` did."""
        self.cut_off(name, [])

    def request(
        self, name: str, method: str, path: str, body: object = None, timeout_s: float = HEALTH_TIMEOUT_S
    ) -> Response:
        """Send one HTTP request to a node; `body` goes as JSON. The token is taken from `RETINUE_TOKEN`."""
        return call(self.url(name), method, path, body, token=tokens.from_environment(), timeout_s=timeout_s)

    def leader(self) -> str | None:
        """The name of a node that says that it leads; `None` if none does."""
        return next((node.name for node in self.status() if node.healthy and node.role == "leader"), None)

    def status(self) -> list[NodeStatus]:
        """All nodes, asked at the same time."""
        with ThreadPoolExecutor(len(self.names)) as pool:
            return list(pool.map(self._node_status, self.names))

    def wait_healthy(self, names: Sequence[str] | None = None, timeout_s: float = START_TIMEOUT_S) -> None:
        """Wait until these nodes (all by default) answer that they are healthy. Raises `ClusterError`."""
        self._wait_until(self._why_not_healthy, self._chosen(names), timeout_s)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()

    # --- the processes ---

    def _known(self, name: str) -> str:
        if name not in self.names:
            raise ClusterError(f"There is no node {name}: the nodes are {', '.join(self.names)}.")
        return name

    def _chosen(self, names: Sequence[str] | None) -> tuple[str, ...]:
        return self.names if names is None else tuple(self._known(name) for name in names)

    def _process(self, name: str) -> psutil.Process | None:
        state = cluster_state.read(self.data_dir)
        record = state.record(self._known(name)) if state else None
        if record is None or not record.pid:
            return None
        # Only the object that has started a process knows its exit code.
        process = self._children.get((record.pid, record.started_s))
        if process is None:
            process = processes.find(record.pid, record.start_time_s)
            # The state file may have come with a download, and could name any process.
            if process is None or not processes.was_given(process, "retinue"):
                return None
        return process if processes.alive(process) else None

    def _launch(self, names: Sequence[str] | None) -> dict[str, psutil.Process]:
        missing = [name for name in self._chosen(names) if not self.running(name)]
        for name in missing:
            self._refuse_taken_port(name)
        for file in self._own_secret().values():
            tokens.create_secret(Path(file))
        # An interrupt between the start of a process and its record would leave a process that no command finds.
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, processes.ENDING)
        started: dict[str, psutil.Process] = {}
        try:
            for name in missing:
                started[name] = self._spawn(name)
            self._write_state(started, stopped=False)
        except ClusterError:
            self._end(started)
            raise
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
        return started

    def _spawn(self, name: str) -> psutil.Process:
        command = [*processes.RETINUE, "serve"]
        try:
            self.node_dir(name).mkdir(_NODE_DIR_MODE, parents=True, exist_ok=True)
            process = processes.spawn(command, self._environment(name), self.log_file(name))
        except OSError as error:
            why = f"{name} cannot be started ({error.strerror})"
            raise ClusterError(f"{why}: it needs {self.node_dir(name)} and {self.log_file(name)}.") from None
        self._children[process.pid, processes.started_s(process)] = process
        return process

    def _environment(self, name: str) -> dict[str, str]:
        """The environment of a node process: the shared settings and its own, under canonical names only."""
        own = {"port": str(self._ports[name]), "data_dir": str(self.node_dir(name))}
        if name == "leader":
            own |= {"role": "leader", "followers": ",".join(map(self.url, self.names[1:]))}
        else:
            own |= {"role": "follower", "follower_id": name}
        given = {PREFIX + setting.upper(): text for setting, text in (self.settings | self._own_secret() | own).items()}
        inherited = {
            key: text for key, text in os.environ.items() if not key.startswith(PREFIX) and key not in _NOT_FOR_NODES
        }
        return inherited | given

    def _own_secret(self) -> dict[str, str]:
        """The setting for the peer secret that this cluster makes if clients need tokens and no secret is set."""
        needed = "token_file" in self.settings and "peer_secret_file" not in self.settings
        return {"peer_secret_file": str(self.data_dir / SECRET_FILE)} if needed else {}

    def _end(self, running: Mapping[str, psutil.Process], timeout_s: float = STOP_TIMEOUT_S) -> None:
        left = list(running.values())
        for number, patience_s in ((signal.SIGTERM, timeout_s), (signal.SIGKILL, STOP_TIMEOUT_S)):
            processes.send(left, number)
            processes.send(left, signal.SIGCONT)
            left = processes.wait(left, patience_s)
        if left:
            names = ", ".join(name for name, process in running.items() if process in left)
            raise ClusterError(f"These nodes could not be ended: {names}. Look at the disk they write to.")

    def _refuse_taken_port(self, name: str) -> None:
        port = self._ports[name]
        taken = taken_port(self._host, (port, port + PEER_PORT_OFFSET))
        if taken is not None:
            if taken_port(self._host, (0,)) is not None:
                raise SettingsError(f"{PREFIX}HOST={self._host} is no address of this machine. Try 127.0.0.1.")
            raise SettingsError(
                f"PORT={self._ports['leader']} is not possible: port {taken}, which {name} needs, is in use; "
                "stop the program that uses it, or set PORT to another number."
            )

    # --- asking the nodes ---

    def _wait_until(self, why_not: Callable[[str], str], names: Sequence[str], timeout_s: float) -> None:
        """Wait until `why_not` returns "" for each of these nodes. Raises `ClusterError` with the reason it gives."""
        deadline = time.monotonic() + timeout_s
        for name in names:
            while True:
                reason = why_not(name)
                # Checked even without a reason: another program may answer on the port of a node that has ended.
                for node in names:
                    if not self.running(node):
                        raise _Ended(f"{node} has ended: {self.last_words(node)}")
                if not reason:
                    break
                if time.monotonic() >= deadline:
                    raise ClusterError(f"{name} runs but was not healthy within {timeout_s:g} s: {reason}")
                time.sleep(_POLL_S)

    def _why_not_healthy(self, name: str) -> str:
        try:
            self.request(name, "GET", "/health").checked()
        except RetinueError as error:
            return error.detail
        return ""

    def _why_not_led(self, name: str, new_quorum: str | None) -> str:
        """Why a node has no leader that takes writes, with `new_quorum` if there is one; empty if it has."""
        try:
            health = self.request(name, "GET", "/health").checked().told
            if health.get("role") == "leader":
                self.request(name, "GET", "/leader").checked()
                if new_quorum not in (None, str(health.get("write_quorum"))):
                    return "its write quorum is not in force yet."
        except RetinueError as error:
            return error.detail
        return "" if health.get("leader") else "it has not heard of a leader."

    def _node_status(self, name: str) -> NodeStatus:
        process, role = self._process(name), "leader" if name == "leader" else "follower"
        place = (self.url(name), process.pid if process else None, str(self.node_dir(name)))
        if process is None:
            # A node that stopped by itself says why in its last line; a killed node says nothing.
            last_line = self.last_words(name)
            reason = last_line.removeprefix("retinue: ")
            return NodeStatus(name, role, *place, False, "stopped" if reason == last_line else f"stopped: {reason}")
        try:
            health = self.request(name, "GET", "/health")
            told = self.request(name, "GET", "/status").told
        except RetinueError:
            return NodeStatus(name, role, *place, False, "does not answer")
        healthy = health.status == 200
        state = "healthy" if healthy else str(health.told.get("detail", "not healthy"))
        lag = (told.get("lag") or {}).get("versions")
        return NodeStatus(name, health.told.get("role", role), *place, healthy, state, told.get("trusted"), lag)

    def _write_state(self, changed: Mapping[str, psutil.Process | None], *, stopped: bool) -> None:
        """Record these processes (`None`: ended) in the state file; the other records stay."""
        before = cluster_state.read(self.data_dir)
        records = []
        for name in self.names:
            known = before.record(name) if before else None
            if name not in changed and known is not None:
                records.append(msgspec.structs.replace(known, port=self._ports[name]))
            elif process := changed.get(name):
                records.append(NodeRecord(name, self._ports[name], process.pid, processes.started_s(process)))
            else:
                records.append(NodeRecord(name, self._ports[name]))
        cluster_state.write(self.data_dir, ClusterState(self.settings, records, stopped))


class _Ended(ClusterError):
    """A node ended while it was waited for."""


def read_end(file: Path, count: int) -> tuple[list[str], int]:
    """The last `count` lines of a log that are not blank, and how long it is. Raises `OSError`.

    A log may have gigabytes, so only its end is read.
    """
    with file.open("rb") as opened:
        size = opened.seek(0, os.SEEK_END)
        wanted, content = _LOG_BLOCK_BYTES, b""
        while True:
            opened.seek(max(0, size - wanted))
            content = opened.read(wanted)
            lines = [line for line in content.decode("utf-8", "backslashreplace").splitlines() if line.strip()]
            if len(lines) > count or wanted >= size:
                return lines[max(0, len(lines) - count) :], size
            wanted *= 2


def data_dir_from(environ: Mapping[str, str]) -> str | Path:
    """The directory of the local cluster: from the environment, else the default."""
    given = (environ.get(name, "") for name in (f"{PREFIX}DATA_DIR", "DATA_DIR"))
    return next(filter(cleaned, given), DEFAULT_DATA_DIR)


def addresses(given: str | None, environ: Mapping[str, str]) -> tuple[str, ...]:
    """The nodes that a command talks to. Its token goes to no other address.

    They come from `given` (separated by commas), else from `RETINUE_URL`, else from the local cluster that runs: in the
    directory that the environment names, or in the checkout of this program.
    """
    named = given or environ.get(f"{PREFIX}URL") or ""
    urls = tuple(_as_url(url) for text in re.split(r"[,;\s]+", unquoted(named)) if (url := unquoted(text)))
    return urls or _running(data_dir_from(environ)) or _running(_CHECKOUT / DEFAULT_DATA_DIR) or (DEFAULT_URL,)


def _as_url(text: str) -> str:
    """An address in the form that nodes use for theirs, so that both can be compared."""
    return (text if "://" in text else f"http://{text}").rstrip("/")


def _running(directory: str | Path) -> tuple[str, ...]:
    """The nodes of the cluster in this directory, running ones first; empty if no node runs.

    The directory must belong to this user, because another user could name any address in it.
    """
    try:
        data_dir = path(directory)
        owned = data_dir.stat().st_uid == os.getuid()
    except (OSError, ValueError):
        return ()
    cluster = Cluster.load(data_dir) if owned else None
    if cluster is None:
        return ()
    runs = {name: cluster.running(name) for name in cluster.names}
    return (
        tuple(cluster.url(name) for name in sorted(runs, key=lambda name: not runs[name])) if any(runs.values()) else ()
    )
