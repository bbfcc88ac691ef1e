"""The nodes of a local cluster: their names, ports and settings, and the start and stop of their processes."""

import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Self

import msgspec
import psutil

from retinue import tokens
from retinue.cluster.local import holders, network, owner, served
from retinue.cluster.local import state as cluster_state
from retinue.cluster.local.identity import STATE_FILE
from retinue.cluster.local.logs import read_end
from retinue.cluster.local.sidecars import SUPERVISOR, ProcessRecord
from retinue.cluster.local.state import Application, ClusterState, NodeRecord
from retinue.core.quorum import is_member_name
from retinue.errors import ClusterError, RetinueError, SettingsError
from retinue.plumbing import processes
from retinue.plumbing.files import delete_file, directory_id, make_directory, move, replace_file
from retinue.plumbing.interpreter import PYTHON
from retinue.plumbing.local_users.users import is_private
from retinue.plumbing.parsing import join_address, switch
from retinue.plumbing.polling import Polls
from retinue.plumbing.ports import PortClaims, taken_port
from retinue.plumbing.settings import DEFINITIONS, PEER_PORT_OFFSET, PREFIX, RESP_PORT_OFFSET, Settings, names_of
from retinue.plumbing.tls.credentials import Credentials
from retinue.plumbing.tls.secret_files import CA_FILE, read_rotation, trusted_secrets

SECRET_FILE = "peer-secret"  # noqa: S105 - a name

PER_NODE = frozenset(
    {"role", "port", "peer_port", "resp_port", "followers", "follower_id", "data_dir", "advertise_url", "peer_host"}
)
"""Settings that differ from node to node. The cluster sets them itself."""

NODE_PROGRAM, _SUPERVISOR_PROGRAM = "retinue.embedded.program", "retinue.embedded.supervisor"
"""The modules that run in a held directory."""

STOP_TIMEOUT_S = 10.0
_CLAIM_TIMEOUT_S, _CLAIM_POLL_S = 1.0, 0.02
"""How long a start waits for ports that another process has claimed, and how often it tries them.

A supervisor gives its ports up within this time after its last holder ends.
"""
_NOT_FOR_NODES = {name for definition in DEFINITIONS for name in definition.environment}


class Supervisor:
    """Starts, finds and stops nodes, and sends them no requests. `Cluster` describes the arguments."""

    def __init__(
        self,
        data_dir: Path,
        ports: Sequence[int],
        settings: Mapping[str, str] | None = None,
        sources: Mapping[str, str] | None = None,
    ) -> None:
        self.data_dir = data_dir.absolute()
        self.port_by_name = dict(zip(names_of(len(ports) - 1), ports, strict=True))
        self.members_changed = False
        self.labels: dict[str, str] = {}
        self.token = ""
        self.joining = ""
        """The node that was started to become a member, and may not be one yet."""
        self.new_application: Application | None = None
        """The `Application` that the next write of the state file records; `None` keeps the recorded one."""
        self.last_spawned: dict[str, psutil.Process] = {}
        """The process that this object has last started for each node, even if it has exited."""
        self.reload()
        self.change_settings(settings or {}, sources)

    @classmethod
    def load(cls, data_dir: Path) -> Self | None:
        """Load the cluster last started in this directory, running or not; `None` if there is none."""
        state = cluster_state.read(data_dir.absolute())
        return cls(data_dir, [record.port for record in state.nodes], state.settings) if state else None

    def change_settings(self, settings: Mapping[str, str], sources: Mapping[str, str] | None = None) -> None:
        """Set the settings of the nodes that are started from now on. Raises `SettingsError`."""
        self.settings = dict(settings)
        ports = self.ports
        shared: dict[str, Any] = self.settings | self._generated_secret()
        if "distances_ms" in shared and self._has_recorded_distances():
            del shared["distances_ms"]  # They apply by name: during and after a member change, their number may differ.
        followers = tuple(f"http://127.0.0.1:{port}" for port in ports[1:])
        checked = Settings(**shared, role="leader", port=ports[0], followers=followers, sources=sources or {})
        self.host, self.leader_settings = checked.host, checked
        self.ca_file = self.data_dir / CA_FILE if checked.tls else None

    # --- names, ports and files ---

    def reload(self) -> None:
        """Adopt the member changes that another program has written to the state file.

        They are ignored if the cluster is stopped and the data of all its nodes is gone.
        """
        state = cluster_state.read(self.data_dir)
        if state is None or not (state.members_changed or state.joining or self.joining):
            return
        ports = {record.name: record.port for record in state.nodes if is_member_name(record.name)}
        if not state.stopped or any(cluster_state.has_had_data(self.data_dir, name) for name in ports):
            self.port_by_name, self.members_changed, self.joining = ports, state.members_changed, state.joining
            self.labels = state.labels

    def _has_recorded_distances(self) -> bool:
        """Whether the state file records the same setting `distances_ms` and number of nodes as this object has."""
        state = cluster_state.read(self.data_dir)
        if state is None or len(state.nodes) != len(self.names):
            return False
        return state.settings.get("distances_ms") == self.settings["distances_ms"]

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the nodes."""
        return tuple(self.port_by_name)

    @property
    def directory_id(self) -> str:
        """The id of the directory whose nodes these are."""
        return directory_id(self.data_dir)

    def display_name(self, name: str) -> str:
        """The label that the operator has given a node, or else its member name."""
        return self.labels.get(name, name)

    @property
    def stopped(self) -> bool:
        """Whether the whole cluster was stopped, or never started. False if its processes crashed."""
        state = cluster_state.read(self.data_dir)
        return state is None or state.stopped

    @property
    def is_embedded(self) -> bool:
        """Whether a program has ever opened the directory with `LocalCluster`."""
        return SUPERVISOR.file(self.data_dir).exists()

    @property
    def application(self) -> Application:
        """The state that the directory keeps for the programs that open it with `LocalCluster`."""
        state = cluster_state.read(self.data_dir)
        return self.new_application or (state.application if state else Application())

    @property
    def private_directory(self) -> str:
        """The path of the cluster's directory if the cluster is private, and otherwise empty."""
        private = is_private(has_host="host" in self.settings, has_tokens=self.leader_settings.needs_token)
        return str(self.data_dir) if private else ""

    @property
    def ports(self) -> tuple[int, ...]:
        """The HTTP ports, the leader's first."""
        return tuple(self.port_by_name.values())

    @property
    def admin_token(self) -> str:
        """A token with the role admin; empty if the nodes need none."""
        settings = self.leader_settings
        if not settings.needs_token or settings.peer_secret_file is None:
            return ""
        return tokens.operator_token(tokens.read_secret(settings.peer_secret_file))

    def url(self, name: str) -> str:
        """The HTTP address of a node. Raises `ClusterError` for an unknown name."""
        host = "127.0.0.1" if self.host in ("0.0.0.0", "::") else self.host  # noqa: S104 - compared, not bound
        return f"{self.leader_settings.scheme}://{join_address(host, self.port_by_name[self._check_name(name)])}"

    def redis_port(self, name: str) -> int:
        """A node's port of the Redis protocol; 0 if that is off."""
        return self.port_by_name[name] - RESP_PORT_OFFSET if self.leader_settings.resp else 0

    def node_dir(self, name: str) -> Path:
        """The data directory of a node."""
        return self.data_dir / self._check_name(name)

    def log_file(self, name: str) -> Path:
        """The log file of a node."""
        return self.data_dir / f"{self._check_name(name)}.log"

    def set_aside(self, name: str) -> Path:
        """Rename the data directory of a stopped node, and return its new path. Raises `ClusterError`."""
        place = self.node_dir(name)
        try:
            return move(place, place.with_name(f"{name}.aside-{time.time_ns()}"))
        except OSError as error:
            raise ClusterError(f"{place} cannot be moved aside: {error.strerror}.") from None

    def _check_name(self, name: str) -> str:
        if name not in self.names:
            raise ClusterError(f"There is no node {name}: the nodes are {', '.join(self.names)}.")
        return name

    def chosen(self, names: Sequence[str] | None) -> tuple[str, ...]:
        """Check and return these node names, or all names for `None`. Raises `ClusterError` for an unknown name."""
        return self.names if names is None else tuple(self._check_name(name) for name in names)

    def _generated_secret(self) -> dict[str, str]:
        """The `peer_secret_file` setting for a generated secret, if tokens or TLS need one and none is configured."""
        needs_secret = False
        with suppress(ValueError):  # `Settings` reports it
            needs_secret = any(switch(self.settings.get(name, "false")) for name in ("tls", "require_token"))
        needed = (needs_secret or "token_file" in self.settings) and "peer_secret_file" not in self.settings
        return {"peer_secret_file": str(self.data_dir / SECRET_FILE)} if needed else {}

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Keep other programs from changing the cluster, and take over their earlier changes."""
        with cluster_state.locked(self.data_dir):
            self.reload()
            yield

    # --- the processes ---

    def running(self, name: str) -> bool:
        """Whether a node's process exists, even if paused."""
        return self.find_process(name) is not None

    def pid(self, name: str) -> int | None:
        """The process id of a node; `None` if it is not running."""
        process = self.find_process(name)
        return process.pid if process else None

    def process(self, name: str) -> psutil.Process:
        """The process of a node. Raises `ClusterError` if it is not running."""
        process = self.find_process(name)
        if process is None:
            raise ClusterError(f"{name} is not running: start it first.")
        return process

    def launch(self, names: Sequence[str] | None = None) -> list[str]:
        """Start these nodes (default: all) unless running, and return those started. Does not wait for them."""
        with self.locked():
            return list(self.spawn_missing(names))

    def stop(self, names: Sequence[str] | None = None, timeout_s: float = STOP_TIMEOUT_S) -> list[str]:
        """Stop these nodes (default: all), with SIGKILL after `timeout_s`. Returns those that were running."""
        if not self.data_dir.is_dir():
            return []
        with self.locked():
            running = {name: process for name in self.chosen(names) if (process := self.find_process(name))}
            self.terminate(running, timeout_s)
            any_running = any(self.running(name) for name in self.names)
            stopped = not any_running if running or names is None else self.stopped
            self.write_state(dict.fromkeys(self.chosen(names)), stopped=stopped)
            served.record(self.data_dir)
        return list(running)

    def last_words(self, name: str) -> str:
        """The last line of a node's log."""
        try:
            lines, _ = read_end(self.log_file(name), 1)
        except OSError:
            lines = []
        return lines[-1].strip() if lines else "it logged nothing."

    def find_process(self, name: str) -> psutil.Process | None:
        """The process of a node; `None` if it is not running."""
        state = cluster_state.read(self.data_dir)
        record = state.record(self._check_name(name)) if state else None
        return record.process() if record else None

    @contextmanager
    def undoing_failed_start(self) -> Iterator[None]:
        """If the block raises and leaves no node running, put the earlier state back, so that the next start works.

        Call this inside `locked` or `holders.locked`.
        """
        earlier, had_data = cluster_state.read(self.data_dir), cluster_state.has_had_data(self.data_dir)
        try:
            yield
        except RetinueError:
            with suppress(OSError, RetinueError):
                self._put_back(earlier, had_data=had_data)
            raise

    def _put_back(self, earlier: ClusterState | None, *, had_data: bool) -> None:
        failed = cluster_state.read(self.data_dir)
        if failed is None or any(node.process() for node in failed.nodes):
            return
        if earlier is not None:
            cluster_state.write(self.data_dir, earlier)
        elif had_data:
            delete_file(self.data_dir / STATE_FILE)
        else:  # The nodes of a first start may have created their databases, and have logs.
            cluster_state.write(self.data_dir, ClusterState({}, failed.nodes, stopped=True))

    def spawn_missing(self, names: Sequence[str] | None) -> dict[str, psutil.Process]:
        """Start those of these nodes that do not run, and return their processes. Call this inside `locked`."""
        missing = [name for name in self.chosen(names) if not self.running(name)]
        with closing(self._claim_ports()) as claims:
            for name in missing:
                self._check_ports_free(name)
            for file in self._generated_secret().values():
                tokens.create_secret(Path(file))
            self._write_ca()
            started: dict[str, psutil.Process] = {}
            # An interrupt between spawning a process and recording it would orphan the process.
            with processes.signals_blocked(processes.TERMINATION_SIGNALS):
                try:
                    if is_held := self._is_held():
                        self.start_supervisor(claims)
                    elif not any(map(self.running, self.names)):
                        # The simulated network ends with the last node, or in a held directory with the holders.
                        network.write(self.data_dir, network.NetworkRecord())
                    for name in missing:
                        started[name] = self._spawn(name, claims, is_held=is_held)
                    self.write_state(started, stopped=False)
                except BaseException:
                    self.terminate(started)
                    raise
        return started

    def _is_held(self) -> bool:
        """Whether new nodes must end with the holders: a program holds the directory, or its supervisor still runs."""
        return holders.is_held(self.data_dir) or SUPERVISOR.running(self.data_dir) is not None

    def _claim_ports(self) -> PortClaims:
        """Claim the nodes' ports. Raises `SettingsError` if the cluster of another directory has claimed one.

        A claim counts as another directory's if it lasts while no process of this directory runs.
        """
        claims = PortClaims()
        has_processes = any(map(self.running, self.names)) or SUPERVISOR.running(self.data_dir)
        for waited_s in Polls(_CLAIM_POLL_S):
            if not (taken := claims.take(self.host, self.ports)) or has_processes:
                break
            claims.close()
            if waited_s >= _CLAIM_TIMEOUT_S:
                raise self._port_in_use(taken, self.names[self.ports.index(taken)])
        return claims

    def start_supervisor(self, claims: PortClaims) -> None:
        """Start the supervisor process unless it runs, and pass it the claims on the nodes' ports.

        Call this inside `locked`.
        """
        with closing(claims):
            if SUPERVISOR.running(self.data_dir):
                return
            claims.take(self.host, self.ports)
            option = "delete" if holders.is_temporary(self.data_dir) else "restart"
            command = [PYTHON, "-Pm", _SUPERVISOR_PROGRAM, SUPERVISOR.name, str(self.data_dir.resolve()), option]
            log_file = self.data_dir / SUPERVISOR.log_name
            try:
                process = owner.spawn(command, self.shared_environment(), log_file, self.settings, claims.descriptors)
            except OSError as error:
                raise ClusterError(f"The supervisor cannot be started: {error.strerror}.") from None
            SUPERVISOR.write(self.data_dir, ProcessRecord(process.pid, processes.started_s(process)))

    def _write_ca(self) -> None:
        """With TLS, write the CA's certificate for clients. Others may be reading the file, so it is replaced."""
        secret_file = self.leader_settings.peer_secret_file
        if self.ca_file is None or secret_file is None:
            return
        secret = tokens.read_secret(secret_file)
        credentials = Credentials(secret, self.leader_settings)
        credentials.replace(secret, trusted_secrets(secret, read_rotation(secret_file, secret)))
        pem = credentials.ca_pem
        try:
            replace_file(self.ca_file, pem.encode("ascii"), mode=None)
        except OSError as error:
            raise ClusterError(f"{self.ca_file} cannot be written: {error.strerror}.") from None

    def _spawn(self, name: str, claims: PortClaims, *, is_held: bool) -> psutil.Process:
        command, environment = [*processes.RETINUE, "serve"], self._environment(name)
        if is_held:
            command = [PYTHON, "-Pm", NODE_PROGRAM, "retinue", str(self.data_dir.resolve())]
            # A node exits if an explicit Redis port is taken. Otherwise the holders would write to another program.
            if redis_port := self.redis_port(name):
                environment[f"{PREFIX}RESP_PORT"] = str(redis_port)
        try:
            make_directory(self.node_dir(name))
            process = owner.spawn(command, environment, self.log_file(name), self.settings, claims.descriptors)
        except OSError as error:
            message = f"{name} cannot be started ({error.strerror})"
            raise ClusterError(f"{message}: it needs {self.node_dir(name)} and {self.log_file(name)}.") from None
        self.last_spawned[name] = process
        return process

    def shared_environment(self) -> dict[str, str]:
        """The environment of the cluster's processes: that of this program, without its settings."""
        inherited = {
            key: text for key, text in os.environ.items() if not key.startswith(PREFIX) and key not in _NOT_FOR_NODES
        }
        return inherited | {f"{PREFIX}PRIVATE_DIRECTORY": self.private_directory}

    def _environment(self, name: str) -> dict[str, str]:
        """The environment of a node process: the shared settings and its own, under canonical names only."""
        own = {"port": str(self.port_by_name[name]), "data_dir": str(self.node_dir(name))}
        if name == "leader" and not self.members_changed:
            founders = (each for each in self.names[1:] if each != self.joining)
            own |= {"role": "leader", "followers": ",".join(map(self.url, founders))}
        else:
            own |= {"role": "follower", "follower_id": "" if name == "leader" else name}
        own["local_members"] = ",".join(f"{each}={self.url(each)}" for each in self.names)
        given = {
            PREFIX + setting.upper(): text for setting, text in (self.settings | self._generated_secret() | own).items()
        }
        return self.shared_environment() | given

    def terminate(self, running: Mapping[str, psutil.Process], timeout_s: float = STOP_TIMEOUT_S) -> None:
        """End these processes, and leave their records as they are. Raises `ClusterError` if one remains."""
        # The leader comes last, or it might transfer the leadership to a follower that is about to stop too.
        if remaining := processes.terminate(list(running.values())[::-1], timeout_s):
            names = ", ".join(name for name, process in running.items() if process in remaining)
            raise ClusterError(f"These nodes could not be stopped: {names}. Check the disk they write to.")

    def _check_ports_free(self, name: str) -> None:
        port = self.port_by_name[name]
        taken = taken_port(self.host, (port, port + PEER_PORT_OFFSET))
        if taken is not None:
            if taken_port(self.host, (0,)) is not None:
                raise SettingsError(f"{PREFIX}HOST={self.host} is not an address of this machine. Try 127.0.0.1.")
            raise self._port_in_use(taken, name)

    def _port_in_use(self, port: int, name: str) -> SettingsError:
        return SettingsError(
            f"PORT={self.ports[0]} cannot be used: port {port}, which {name} needs, is in use; "
            "stop the program that uses it, or set PORT to another number.",
            taken_port=port,
        )

    def write_state(self, changed: Mapping[str, psutil.Process | None], *, stopped: bool) -> None:
        """Record these processes (`None`: stopped) in the state file, and keep the other records."""
        before = cluster_state.read(self.data_dir)
        records = []
        for name in self.names:
            known = before.record(name) if before else None
            if name not in changed and known is not None:
                records.append(msgspec.structs.replace(known, port=self.port_by_name[name]))
            elif process := changed.get(name):
                records.append(NodeRecord(name, self.port_by_name[name], process.pid, processes.started_s(process)))
            else:
                records.append(NodeRecord(name, self.port_by_name[name]))
        cluster_state.write(
            self.data_dir,
            ClusterState(
                self.settings, records, stopped, self.members_changed, self.joining, self.labels, self.application
            ),
        )
        self.new_application = None
