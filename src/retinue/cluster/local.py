"""Local cluster of node processes: start, stop, and fault injection (kill, pause, partition).

All its state is in one directory: a data directory and a log file for each node, and `cluster.json` with the nodes and
their processes. So any program can manage a cluster that another one started.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self
from urllib.parse import urlsplit

import msgspec
import psutil

from retinue import tokens
from retinue.client.blocking import call
from retinue.client.exchange import Response
from retinue.cluster import processes
from retinue.cluster import state as cluster_state
from retinue.cluster.ports import next_free_port, taken_port
from retinue.cluster.state import ClusterState, NodeRecord
from retinue.core.quorum import is_member_name
from retinue.errors import ClusterError, RetinueError, SettingsError
from retinue.parsing import QUORUM_RULES, cleaned, path, switch, unquoted
from retinue.platforms import IS_WINDOWS
from retinue.settings import DEFINITIONS, PEER_PORT_OFFSET, PREFIX, Settings, join_address, names_of
from retinue.tls.credentials import Credentials
from retinue.tls.secret_files import read_rotation, trusted_secrets

if TYPE_CHECKING:
    from retinue.backup.reading import OnProgress
    from retinue.backup.restoring import Restored

START_TIMEOUT_S = 30.0
STOP_TIMEOUT_S = 10.0
HEALTH_TIMEOUT_S = 2.0
SECRET_FILE = "peer-secret"  # noqa: S105 - a name
CA_FILE = "ca.pem"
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
    """The status of one node, as an observer sees it."""

    name: str
    role: str
    """`leader` or `follower`; `none` if it is not running, `unknown` if it does not respond."""
    url: str
    pid: int | None
    """`None` if its process is not running."""
    data_dir: str
    healthy: bool
    state: str
    """Either "healthy", or the reason why it is not."""
    trusted: int | None = None
    """Its trusted version; `None` if the node does not report it."""
    lag_versions: int | None = None
    """How far it is behind the leader; `None` if the node does not report it."""


class Cluster:
    """One leader and its followers. As a context manager, it starts on entry and stops on exit.

    `ports`: the HTTP ports, the leader's first; each peer port is 1000 higher. `settings`: the values that all nodes
    share, as text by setting name. `sources`: the flag or variable that each came from, for error messages. Raises
    `SettingsError` for invalid settings.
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
        self._ports = dict(zip(names_of(len(ports) - 1), ports, strict=True))
        self.members_changed = False
        self._children: dict[tuple[int, float], psutil.Process] = {}
        self.reload()
        ports = self.ports
        shared: dict[str, Any] = self.settings | self._generated_secret()
        if "distances_ms" in shared and self._has_recorded_distances():
            del shared["distances_ms"]  # They apply by name: during and after a member change, their number may differ.
        followers = tuple(f"http://127.0.0.1:{port}" for port in ports[1:])
        checked = Settings(**shared, role="leader", port=ports[0], followers=followers, sources=sources or {})
        self._host, self._leader_settings = checked.host, checked
        self.ca_file = self.data_dir / CA_FILE if checked.tls else None

    @classmethod
    def load(cls, data_dir: Path) -> Cluster | None:
        """Load the cluster last started in this directory, running or not; `None` if there is none."""
        state = cluster_state.read(data_dir.absolute())
        return cls(data_dir, [record.port for record in state.nodes], state.settings) if state else None

    def reload(self) -> None:
        """Take over the member changes that another program has recorded, unless their data is gone."""
        state = cluster_state.read(self.data_dir)
        if state is None or not state.members_changed:
            return
        ports = {record.name: record.port for record in state.nodes if is_member_name(record.name)}
        if not state.stopped or any(any((self.data_dir / name).glob("*.db")) for name in ports):
            self._ports, self.members_changed = ports, True

    def _has_recorded_distances(self) -> bool:
        """Whether the state file has these distances, for as many nodes."""
        state = cluster_state.read(self.data_dir)
        if state is None or len(state.nodes) != len(self.names):
            return False
        return state.settings.get("distances_ms") == self.settings["distances_ms"]

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the nodes."""
        return tuple(self._ports)

    @property
    def stopped(self) -> bool:
        """Whether the whole cluster was stopped, or never started. False if its processes crashed."""
        state = cluster_state.read(self.data_dir)
        return state is None or state.stopped

    @property
    def ports(self) -> tuple[int, ...]:
        """The HTTP ports, the leader's first."""
        return tuple(self._ports.values())

    def url(self, name: str) -> str:
        """The HTTP address of a node. Raises `ClusterError` for an unknown name."""
        host = "127.0.0.1" if self._host in ("0.0.0.0", "::") else self._host  # noqa: S104 - compared, not bound
        return f"{self._leader_settings.scheme}://{join_address(host, self._ports[self._check_name(name)])}"

    def node_dir(self, name: str) -> Path:
        """The data directory of a node."""
        return self.data_dir / self._check_name(name)

    def log_file(self, name: str) -> Path:
        """The log file of a node."""
        return self.data_dir / f"{self._check_name(name)}.log"

    def running(self, name: str) -> bool:
        """Whether a node's process exists, even if paused."""
        return self._process(name) is not None

    def pid(self, name: str) -> int | None:
        """The process id of a node; `None` if it is not running."""
        process = self._process(name)
        return process.pid if process else None

    def process(self, name: str) -> psutil.Process:
        """The process of a node. Raises `ClusterError` if it is not running."""
        process = self._process(name)
        if process is None:
            raise ClusterError(f"{name} is not running: start it first.")
        return process

    def start(self, names: Sequence[str] | None = None, timeout_s: float = START_TIMEOUT_S) -> list[str]:
        """Start these nodes (default: all) unless running, wait until they are healthy, and return those started.

        When starting all nodes, also wait until one leads and the others follow it. Raises `SettingsError` if a port is
        in use, and `ClusterError` if a node exits or does not become healthy. If one exits, the nodes that this call
        started are stopped.
        """
        with self._locked():
            before = cluster_state.read(self.data_dir)
            quorum = self.settings.get("write_quorum")
            # A write quorum changed at run time is kept, unless the setting has changed too.
            is_kept = quorum is None or (before and before.settings.get("write_quorum") == quorum)
            new_quorum = None if is_kept else str(self._leader_settings.write_quorum)
            started = self._launch(names)
            try:
                self._wait_until(self._why_not_healthy, self._chosen(names), timeout_s, follows_members=names is None)
                if names is None:
                    why_no_leader = partial(self._why_no_leader, new_quorum=new_quorum)
                    self._wait_until(why_no_leader, self.names, timeout_s, follows_members=True)
            except _Exited:
                self._terminate(started)
                raise
        return list(started)

    def restore(self, file: Path, progress: OnProgress | None = None) -> Restored:
        """Give this cluster, which must have no data, that of a backup. `start` then starts it.

        Raises `SettingsError`, and the errors of `restore_into`.
        """
        from retinue.backup.restoring import has_data, restore_into  # not at the top: Windows has no store

        settings = self._leader_settings
        if settings.memory:
            raise SettingsError("A restore needs a data directory: leave out the setting memory.")
        with self._locked():
            before = Cluster.load(self.data_dir) or self
            if any(before.running(name) for name in before.names) or any(
                has_data(known.node_dir(name)) for known in (before, self) for name in known.names
            ):
                raise SettingsError(
                    f"{self.data_dir} has a cluster, which a restore never overwrites: stop it and move that directory "
                    "away, or choose another DATA_DIR. If an interrupted restore has made it, continue with `start`."
                )
            for name in self.names:
                self._check_ports_free(name)
            place = self.node_dir("leader")
            is_new = not place.exists()
            try:
                restored = restore_into(
                    place, file, nodes=len(self.names), write_quorum=settings.write_quorum, progress=progress
                )
            except BaseException:
                if is_new:
                    shutil.rmtree(place, ignore_errors=True)
                raise
            self._write_state(dict.fromkeys(self.names), stopped=True)
        return restored

    def add(self, admit: Callable[[str], object]) -> str:
        """Start one more node, and return its name. `admit` gets its URL, and must make it a member or raise."""
        with self._locked():
            listed = self._list_members()
            if listed is None:
                raise ClusterError("The local cluster has no leader: start it first.")
            name = str(listed["next_name"])
            if name not in self._ports:  # Else an interrupted call has started it.
                self._ports = self._ports | {name: next_free_port(self._host, max(self.ports))}
            try:
                self._launch([name])
                self._wait_until(self._why_not_listening, [name], START_TIMEOUT_S)
                admit(self.url(name))
            finally:
                self._follow_members(self._list_members() or listed, joining=name)
        return name

    def follow_members(self) -> list[str]:
        """Stop and forget the nodes that are no members any more, and return their names. Their data stays."""
        with self._locked():
            listed = self._list_members()
            return [] if listed is None else self._follow_members(listed)

    def launch(self, names: Sequence[str] | None = None) -> list[str]:
        """Like `start`, without waiting until the nodes are healthy."""
        with self._locked():
            return list(self._launch(names))

    def stop(self, names: Sequence[str] | None = None, timeout_s: float = STOP_TIMEOUT_S) -> list[str]:
        """Stop these nodes (default: all), with SIGKILL after `timeout_s`. Returns those that were running."""
        if not self.data_dir.is_dir():
            return []
        with self._locked():
            running = {name: process for name in self._chosen(names) if (process := self._process(name))}
            self._terminate(running, timeout_s)
            any_running = any(self.running(name) for name in self.names)
            stopped = not any_running if running or names is None else self.stopped
            self._write_state(dict.fromkeys(running), stopped=stopped)
        return list(running)

    def restart(self, name: str) -> None:
        """Stop one node and start it again with its data."""
        self.stop([name])
        self.start([name])

    def kill(self, name: str) -> None:
        """Kill a node with SIGKILL. It stays down until it is started."""
        process = self.process(name)
        process.kill()
        processes.wait([process], STOP_TIMEOUT_S)

    def pause(self, name: str) -> None:
        """Pause a node with SIGSTOP: its connections stay open, but it does not respond."""
        self.process(name).suspend()

    def resume(self, name: str) -> None:
        """Resume a paused node."""
        self.process(name).resume()

    def paused(self, name: str) -> bool:
        """Whether a node is paused."""
        process = self._process(name)
        return process is not None and process.status() == psutil.STATUS_STOPPED

    def renew(self, name: str) -> Path:
        """Start a node with an empty data directory, so that it replicates everything from the leader.

        The old directory is renamed, because it may hold the only replica of a write. Returns its new path.
        """
        with self._locked():
            process = self._process(name)
            if process is not None:
                self._terminate({name: process})
            place = self.node_dir(name)
            aside = place.with_name(f"{name}.aside-{time.time_ns()}")
            try:
                place.rename(aside)
            except OSError as error:
                raise ClusterError(f"{place} cannot be moved aside: {error.strerror}.") from None
            self._launch([name])
        return aside

    def last_words(self, name: str) -> str:
        """The last line of a node's log."""
        try:
            lines, _ = read_end(self.log_file(name), 1)
        except OSError:
            lines = []
        return lines[-1].strip() if lines else f"it logged nothing; see {self.log_file(name)}."

    def cut_off(self, name: str, others: Sequence[str] | None = None) -> None:
        """Partition this node from `others` (default: all). An empty list restores its links."""
        cut = [other for other in self.names if other != name] if others is None else list(others)
        self.request(name, "PATCH", "/config", {"cut": cut}).checked()

    def heal(self, name: str) -> None:
        """Undo `cut_off`."""
        self.cut_off(name, [])

    def request(
        self, name: str, method: str, path: str, body: object = None, timeout_s: float = HEALTH_TIMEOUT_S
    ) -> Response:
        """Send one HTTP request to a node, with `body` as JSON and the token in `RETINUE_TOKEN`."""
        token = tokens.from_environment()
        return call(self.url(name), method, path, body, token=token, ca=self.ca_file, timeout_s=timeout_s)

    def leader(self) -> str | None:
        """The name of a healthy node that reports the role of leader; `None` if there is none."""
        return next((node.name for node in self.status() if node.healthy and node.role == "leader"), None)

    def status(self) -> list[NodeStatus]:
        """Query the status of all nodes concurrently."""
        with ThreadPoolExecutor(len(self.names)) as pool:
            return list(pool.map(self._node_status, self.names))

    def wait_healthy(self, names: Sequence[str] | None = None, timeout_s: float = START_TIMEOUT_S) -> None:
        """Wait until these nodes (default: all) pass the health check. Raises `ClusterError`."""
        self._wait_until(self._why_not_healthy, self._chosen(names), timeout_s)

    def wait_replicated(self, version: int, timeout_s: float = START_TIMEOUT_S) -> None:
        """Wait until a leader takes writes, and each follower has `version` on its disk. Raises `ClusterError`."""
        self._wait_until(lambda name: self._why_not_replicated(name, version), self.names, timeout_s)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()

    # --- members ---

    @contextmanager
    def _locked(self) -> Iterator[None]:
        with cluster_state.locked(self.data_dir):
            self.reload()
            yield

    def _list_members(self) -> dict[str, Any] | None:
        """`GET /members` of a leader that accepts writes; `None` if there is none, or it refuses."""
        for name in filter(self.running, self.names):
            with suppress(RetinueError):
                self.request(name, "GET", "/leader").checked()
                return self.request(name, "GET", "/members").checked().json_object
        return None

    def _follow_members(self, listed: Mapping[str, Any], joining: str = "") -> list[str]:
        urls = {each["name"]: urlsplit(each["url"]) for each in listed["members"]}

        def is_member(name: str) -> bool:
            own, url = urlsplit(self.url(name)), urls.get(name)
            return url is not None and url.port == own.port and (name == "leader" or url.hostname == own.hostname)

        gone = [name for name in self.names if not is_member(name)]
        if not (gone or joining or listed["changed"]):
            return []
        self._terminate({name: process for name in gone if (process := self._process(name))})
        self._ports = {name: port for name, port in self._ports.items() if name not in gone}
        self.members_changed = listed["changed"]
        if self.members_changed and self.settings.get("write_quorum") not in QUORUM_RULES:
            self.settings.pop("write_quorum", None)  # The log has it, and the old number may be too high by now.
        self._write_state({}, stopped=False)
        return gone

    # --- processes ---

    def _check_name(self, name: str) -> str:
        if name not in self.names:
            raise ClusterError(f"There is no node {name}: the nodes are {', '.join(self.names)}.")
        return name

    def _chosen(self, names: Sequence[str] | None) -> tuple[str, ...]:
        return self.names if names is None else tuple(self._check_name(name) for name in names)

    def _process(self, name: str) -> psutil.Process | None:
        state = cluster_state.read(self.data_dir)
        record = state.record(self._check_name(name)) if state else None
        if record is None or not record.pid:
            return None
        # Only the object that started a process can get its exit code.
        process = self._children.get((record.pid, record.started_s))
        if process is None:
            process = processes.find(record.pid, record.start_time_s)
            # The state file is untrusted (it may be part of a download) and could name any process.
            if process is None or not processes.has_argument(process, "retinue"):
                return None
        return process if processes.alive(process) else None

    def _launch(self, names: Sequence[str] | None) -> dict[str, psutil.Process]:
        missing = [name for name in self._chosen(names) if not self.running(name)]
        for name in missing:
            self._check_ports_free(name)
        for file in self._generated_secret().values():
            tokens.create_secret(Path(file))
        self._write_ca()
        # An interrupt between spawning a process and recording it would orphan the process.
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, processes.TERMINATION_SIGNALS)
        started: dict[str, psutil.Process] = {}
        try:
            for name in missing:
                started[name] = self._spawn(name)
            self._write_state(started, stopped=False)
        except ClusterError:
            self._terminate(started)
            raise
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
        return started

    def _write_ca(self) -> None:
        """With TLS, write the CA's certificate for clients. Others may be reading the file, so it is replaced."""
        secret_file = self._leader_settings.peer_secret_file
        if self.ca_file is None or secret_file is None:
            return
        secret = tokens.read_secret(secret_file)
        credentials = Credentials(secret, self._leader_settings)
        credentials.replace(secret, trusted_secrets(secret, read_rotation(secret_file, secret)))
        pem = credentials.ca_pem
        try:
            new = self.ca_file.with_suffix(".new")
            new.write_text(pem, encoding="ascii")
            new.replace(self.ca_file)
        except OSError as error:
            raise ClusterError(f"{self.ca_file} cannot be written: {error.strerror}.") from None

    def _spawn(self, name: str) -> psutil.Process:
        command = [*processes.RETINUE, "serve"]
        try:
            self.node_dir(name).mkdir(_NODE_DIR_MODE, parents=True, exist_ok=True)
            process = processes.spawn(command, self._environment(name), self.log_file(name))
        except OSError as error:
            message = f"{name} cannot be started ({error.strerror})"
            raise ClusterError(f"{message}: it needs {self.node_dir(name)} and {self.log_file(name)}.") from None
        self._children[process.pid, processes.started_s(process)] = process
        return process

    def _environment(self, name: str) -> dict[str, str]:
        """The environment of a node process: the shared settings and its own, under canonical names only."""
        own = {"port": str(self._ports[name]), "data_dir": str(self.node_dir(name))}
        if name == "leader" and not self.members_changed:
            own |= {"role": "leader", "followers": ",".join(map(self.url, self.names[1:]))}
        else:
            own |= {"role": "follower", "follower_id": "" if name == "leader" else name}
        given = {
            PREFIX + setting.upper(): text for setting, text in (self.settings | self._generated_secret() | own).items()
        }
        inherited = {
            key: text for key, text in os.environ.items() if not key.startswith(PREFIX) and key not in _NOT_FOR_NODES
        }
        return inherited | given

    def _generated_secret(self) -> dict[str, str]:
        """The `peer_secret_file` setting for a generated secret, if tokens or TLS need one and none is configured."""
        needs_secret = False
        with suppress(ValueError):  # `Settings` reports it
            needs_secret = any(switch(self.settings.get(name, "false")) for name in ("tls", "require_token"))
        needed = (needs_secret or "token_file" in self.settings) and "peer_secret_file" not in self.settings
        return {"peer_secret_file": str(self.data_dir / SECRET_FILE)} if needed else {}

    def _terminate(self, running: Mapping[str, psutil.Process], timeout_s: float = STOP_TIMEOUT_S) -> None:
        # The leader comes last, or it might transfer the leadership to a follower that is about to stop too.
        remaining = list(running.values())[::-1]
        for number, wait_s in ((signal.SIGTERM, timeout_s), (signal.SIGKILL, STOP_TIMEOUT_S)):
            processes.send(remaining, number)
            processes.send(remaining, signal.SIGCONT)
            remaining = processes.wait(remaining, wait_s)
        if remaining:
            names = ", ".join(name for name, process in running.items() if process in remaining)
            raise ClusterError(f"These nodes could not be stopped: {names}. Check the disk they write to.")

    def _check_ports_free(self, name: str) -> None:
        port = self._ports[name]
        taken = taken_port(self._host, (port, port + PEER_PORT_OFFSET))
        if taken is not None:
            if taken_port(self._host, (0,)) is not None:
                raise SettingsError(f"{PREFIX}HOST={self._host} is not an address of this machine. Try 127.0.0.1.")
            raise SettingsError(
                f"PORT={self.ports[0]} cannot be used: port {taken}, which {name} needs, is in use; "
                "stop the program that uses it, or set PORT to another number."
            )

    # --- health checks ---

    def _wait_until(
        self, why_not: Callable[[str], str], names: Sequence[str], timeout_s: float, *, follows_members: bool = False
    ) -> None:
        """Wait until `why_not` returns "" for each node. On timeout, raises `ClusterError` with its last reason.

        `follows_members`: drop nodes that were removed meanwhile, which never become healthy.
        """
        deadline = time.monotonic() + timeout_s
        listed_s = time.monotonic()
        for name in names:
            while name in self.names:
                reason = why_not(name)
                # Check even without a reason: another program may respond on the port of a node that has exited.
                for node in names:
                    if node in self.names and not self.running(node):
                        raise _Exited(f"{node} has exited: {self.last_words(node)}")
                if not reason:
                    break
                if time.monotonic() >= deadline:
                    raise ClusterError(f"{name} is running but did not become healthy within {timeout_s:g} s: {reason}")
                if follows_members and time.monotonic() >= listed_s + HEALTH_TIMEOUT_S:
                    if (listed := self._list_members()) is not None:
                        self._follow_members(listed)
                    listed_s = time.monotonic()
                time.sleep(_POLL_S)

    def _why_not_healthy(self, name: str, path: str = "/health") -> str:
        try:
            self.request(name, "GET", path).checked()
        except RetinueError as error:
            return error.detail
        return ""

    def _why_not_listening(self, name: str) -> str:
        return self._why_not_healthy(name, "/livez")

    def _why_no_leader(self, name: str, new_quorum: str | None) -> str:
        """Why a node has no leader that accepts writes (with `new_quorum`, if given); empty if it has one."""
        try:
            health = self.request(name, "GET", "/health").checked().json_object
            if health.get("role") == "leader":
                self.request(name, "GET", "/leader").checked()
                if new_quorum not in (None, str(health.get("write_quorum"))):
                    return "its write quorum is not in effect yet."
        except RetinueError as error:
            return error.detail
        return "" if health.get("leader") else "it knows no leader."

    def _why_not_replicated(self, name: str, version: int) -> str:
        """Asks the leader, because a follower shows a snapshot before it has saved it."""
        if (leader := self.leader()) is None:
            return "there is no leader."
        try:
            followers = self.request(leader, "GET", "/status").checked().json_object["followers"]
        except RetinueError as error:
            return error.detail
        holders = [each["name"] for each in followers if (each.get("contiguous") or 0) >= version]
        return self._why_no_leader(leader, None) if name in (leader, *holders) else "it has not received the data yet."

    def _node_status(self, name: str) -> NodeStatus:
        process = self._process(name)
        place = (self.url(name), process.pid if process else None, str(self.node_dir(name)))
        if process is None:
            # A node that exited by itself logs the reason in its last line; a killed node does not.
            last_line = self.last_words(name)
            reason = last_line.removeprefix("retinue: ")
            return NodeStatus(name, "none", *place, False, "stopped" if reason == last_line else f"stopped: {reason}")
        try:
            health = self.request(name, "GET", "/health")
            status = self.request(name, "GET", "/status").json_object
        except RetinueError:
            return NodeStatus(name, "unknown", *place, False, "does not answer")
        healthy = health.status == 200
        state = "healthy" if healthy else str(health.json_object.get("detail", "not healthy"))
        lag = (status.get("lag") or {}).get("versions")
        role = health.json_object.get("role") or status.get("node_type", "unknown")
        return NodeStatus(name, role, *place, healthy, state, status.get("trusted"), lag)

    def _write_state(self, changed: Mapping[str, psutil.Process | None], *, stopped: bool) -> None:
        """Record these processes (`None`: stopped) in the state file, and keep the other records."""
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
        cluster_state.write(self.data_dir, ClusterState(self.settings, records, stopped, self.members_changed))


class _Exited(ClusterError):
    """A node exited while it was being waited for."""


def read_end(file: Path, count: int) -> tuple[list[str], int]:
    """Return the last `count` non-blank lines of a log, and its size in bytes. Raises `OSError`.

    A log may have gigabytes, so only its tail is read.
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
    """The node addresses that a subcommand uses. Its token is sent to no other address.

    They come from `given` (comma-separated), else from `RETINUE_URL`, else from the running local cluster: in the
    directory that the environment names, or in this program's checkout.
    """
    named = given or environ.get(f"{PREFIX}URL") or ""
    urls = tuple(_as_url(url) for text in re.split(r"[,;\s]+", unquoted(named)) if (url := unquoted(text)))
    if urls or (cluster := running_cluster(environ)) is None:
        return urls or (DEFAULT_URL,)
    return tuple(cluster.url(name) for name in sorted(cluster.names, key=lambda name: not cluster.running(name)))


def running_cluster(environ: Mapping[str, str]) -> Cluster | None:
    """The local cluster that subcommands use if they are given no address."""
    return _running(data_dir_from(environ)) or _running(_CHECKOUT / DEFAULT_DATA_DIR)


def _as_url(text: str) -> str:
    """Normalise an address to the form that nodes advertise, so that the two can be compared."""
    return (text if "://" in text else f"http://{text}").rstrip("/")


def _running(directory: str | Path) -> Cluster | None:
    """The cluster in this directory, if any of its nodes is running.

    The directory must belong to this user, because another user could put any address in it.
    """
    if IS_WINDOWS:
        return None
    try:
        data_dir = path(directory)
        owned = data_dir.stat().st_uid == os.getuid()
    except (OSError, ValueError):
        return None
    cluster = Cluster.load(data_dir) if owned else None
    return cluster if cluster is not None and any(map(cluster.running, cluster.names)) else None
