"""The processes of a local cluster: starting them, finding them again, and stopping them."""

from __future__ import annotations

import os
import signal
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec
import psutil

from retinue import tokens
from retinue.cluster import processes
from retinue.cluster import state as cluster_state
from retinue.cluster.layout import ClusterLayout
from retinue.cluster.logs import read_end
from retinue.cluster.ports import taken_port
from retinue.cluster.state import ClusterState, NodeRecord
from retinue.errors import ClusterError, SettingsError
from retinue.files import make_directory, replace_file
from retinue.settings import DEFINITIONS, PEER_PORT_OFFSET, PREFIX
from retinue.tls.credentials import Credentials
from retinue.tls.secret_files import read_rotation, trusted_secrets

STOP_TIMEOUT_S = 10.0
_NOT_FOR_NODES = {name for definition in DEFINITIONS for name in definition.environment}


class Supervisor(ClusterLayout):
    """Starts and stops nodes, without asking them anything."""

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
        """Like `start`, without waiting until the nodes are healthy."""
        with self._locked():
            return list(self._launch(names))

    def stop(self, names: Sequence[str] | None = None, timeout_s: float = STOP_TIMEOUT_S) -> list[str]:
        """Stop these nodes (default: all), with SIGKILL after `timeout_s`. Returns those that were running."""
        if not self.data_dir.is_dir():
            return []
        with self._locked():
            running = {name: process for name in self._chosen(names) if (process := self.find_process(name))}
            self._terminate(running, timeout_s)
            any_running = any(self.running(name) for name in self.names)
            stopped = not any_running if running or names is None else self.stopped
            self._write_state(dict.fromkeys(self._chosen(names)), stopped=stopped)
        return list(running)

    def last_words(self, name: str) -> str:
        """The last line of a node's log."""
        try:
            lines, _ = read_end(self.log_file(name), 1)
        except OSError:
            lines = []
        return lines[-1].strip() if lines else f"it logged nothing; see {self.log_file(name)}."

    def find_process(self, name: str) -> psutil.Process | None:
        """The process of a node; `None` if it is not running."""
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
            replace_file(self.ca_file, pem.encode("ascii"), mode=None)
        except OSError as error:
            raise ClusterError(f"{self.ca_file} cannot be written: {error.strerror}.") from None

    def _spawn(self, name: str) -> psutil.Process:
        try:
            make_directory(self.node_dir(name))
            process = processes.spawn(self._command(), self._environment(name), self.log_file(name))
        except OSError as error:
            message = f"{name} cannot be started ({error.strerror})"
            raise ClusterError(f"{message}: it needs {self.node_dir(name)} and {self.log_file(name)}.") from None
        self._adopt(process)
        return process

    def _adopt(self, process: psutil.Process) -> None:
        self._children[process.pid, processes.started_s(process)] = process

    def _command(self) -> list[str]:
        return [*processes.RETINUE, "serve"]

    def _environment(self, name: str) -> dict[str, str]:
        """The environment of a node process: the shared settings and its own, under canonical names only."""
        own = {"port": str(self._ports[name]), "data_dir": str(self.node_dir(name))}
        if name == "leader" and not self.members_changed:
            founders = (each for each in self.names[1:] if each != self._joining)
            own |= {"role": "leader", "followers": ",".join(map(self.url, founders))}
        else:
            own |= {"role": "follower", "follower_id": "" if name == "leader" else name}
        given = {
            PREFIX + setting.upper(): text for setting, text in (self.settings | self._generated_secret() | own).items()
        }
        inherited = {
            key: text for key, text in os.environ.items() if not key.startswith(PREFIX) and key not in _NOT_FOR_NODES
        }
        return inherited | given

    def _terminate(self, running: Mapping[str, psutil.Process], timeout_s: float = STOP_TIMEOUT_S) -> None:
        # The leader comes last, or it might transfer the leadership to a follower that is about to stop too.
        if remaining := processes.terminate(list(running.values())[::-1], timeout_s):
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
        cluster_state.write(
            self.data_dir,
            ClusterState(self.settings, records, stopped, self.members_changed, self._joining, self.labels),
        )
