"""The state file of a local cluster: its settings, its nodes and their processes."""

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec
import psutil
from msgspec.structs import replace

from retinue.cluster.local import owner
from retinue.cluster.local.identity import STATE_FILE, Place, identify
from retinue.cluster.local.owner import LOCK_FILE
from retinue.core.quorum import is_member_name
from retinue.errors import ClusterError, SettingsError
from retinue.node.storage.watermark import WATERMARK_NAME
from retinue.plumbing import processes
from retinue.plumbing.file_locks import flock
from retinue.plumbing.files import PRIVATE, hide_from_git, make_directory
from retinue.plumbing.polling import Polls

log = logging.getLogger("retinue")

_LOCK_POLL_S, _QUIET_WAIT_S = 0.01, 30.0


class NodeRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """One node in the state file."""

    name: str
    port: int
    """The HTTP port."""
    pid: int = 0
    """The process id; 0 if the node has no process."""
    started_s: float = 0.0
    """The start time of the process; see `processes.find`."""

    def process(self) -> psutil.Process | None:
        """The process; `None` if it is not running."""
        return processes.find_recorded(self.pid, self.started_s, "retinue")


class Application(msgspec.Struct, frozen=True, omit_defaults=True):
    """The part of the state file that belongs to the *application*.

    The application is the set of programs that open the directory with `LocalCluster`, as opposed to subcommands.
    """

    ports: dict[str, int] | None = None
    """The HTTP ports for `LocalCluster`, by node; `None` if the nodes' records have them, empty if none are chosen."""
    settings: dict[str, str] | None = None
    """The settings for `LocalCluster`; `None` if they are the same as `ClusterState.settings`."""
    arguments: frozenset[str] = frozenset()
    """The names of the keyword arguments that the holders have given since the store started."""
    subcommand_protections: dict[str, str] = {}
    """The TLS and token settings that a subcommand has added.

    They are kept here so that the next subcommand has them.
    """


class ClusterState(msgspec.Struct, frozen=True):
    """The content of the state file."""

    settings: dict[str, str]
    """The settings that all nodes share."""
    nodes: list[NodeRecord]
    stopped: bool = False
    """Whether the last operation stopped all nodes."""
    members_changed: bool = False
    """Whether the nodes differ from the founders. Their data then fixes their names and ports."""
    joining: str = ""
    """The node of an unfinished `member add`, which may or may not become a member."""
    labels: dict[str, str] = {}
    """The operator's names of nodes, where they have one."""
    application: Application = Application()
    place: Place | None = None

    @property
    def own_ports(self) -> dict[str, int]:
        """The HTTP ports on which `LocalCluster` runs the nodes, by node.

        They may differ from the ports in `nodes`, because a subcommand may have started the nodes on others.
        """
        ports = self.application.ports
        return {node.name: node.port for node in self.nodes} if ports is None else ports

    @property
    def own_settings(self) -> dict[str, str]:
        """The settings with which a program has last opened the directory through `LocalCluster`.

        They may differ from `settings`, because a subcommand may have started the nodes with others.
        """
        return self.settings if self.application.settings is None else self.application.settings

    def record(self, name: str) -> NodeRecord | None:
        """The record of a node."""
        return next((record for record in self.nodes if record.name == name), None)


def read(data_dir: Path) -> ClusterState | None:
    """The state of the cluster in this directory; `None` if there is none. Raises `ClusterError` for a damaged file."""
    file = data_dir / STATE_FILE
    try:
        state = msgspec.json.decode(file.read_bytes(), type=ClusterState)
    except FileNotFoundError, NotADirectoryError:
        return None
    except PermissionError:
        raise ClusterError(f"{file} cannot be read (Permission denied): run this as the file's owner.") from None
    except (OSError, msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise ClusterError(
            f"{file} cannot be read ({error}): remove it once no node of this cluster is running."
        ) from None
    identity = identify(data_dir, state.place)
    if not identity.owns_processes:
        state = replace(state, nodes=[NodeRecord(node.name, node.port) for node in state.nodes])
    if not identity.owns_ports:
        state = replace(state, application=replace(state.application, ports={}))
    if state.place is not None:
        for settings in (state.settings, state.application.settings or {}, state.application.subcommand_protections):
            _follow_files(settings, state.place.directory, data_dir)
    return state


def _follow_files(settings: dict[str, str], old: Path, new: Path) -> None:
    """After a move or a copy of the directory, change the file paths in `settings` from under `old` to under `new`."""
    for name, text in settings.items():
        if name.endswith("_file") and Path(text).is_relative_to(old):
            settings[name] = str(new.resolve() / Path(text).relative_to(old))


def has_had_data(data_dir: Path, node: str = "*") -> bool:
    """Whether a node has a database, or the watermark by which it will notice that its database is missing."""
    return any(any(data_dir.glob(f"{node}/{name}")) for name in ("*.db", WATERMARK_NAME))


def followers_on_disk(data_dir: Path) -> int | None:
    """The number of followers, for a directory without a state file; `None` if it has no data."""
    if not has_had_data(data_dir):
        return None
    return sum(is_member_name(file.parent.name) for file in data_dir.glob("follower*/retinue.db"))


def write(data_dir: Path, state: ClusterState) -> None:
    """Replace the state file atomically. Raises `ClusterError`."""
    try:
        encoded = msgspec.json.encode(replace(state, place=Place.of(data_dir)))
        owner.write_record(data_dir / STATE_FILE, msgspec.json.format(encoded, indent=2) + b"\n")
    except OSError as error:
        raise ClusterError(f"{data_dir / STATE_FILE} cannot be written: {error.strerror}.") from None


@contextmanager
def locked(data_dir: Path, name: str = LOCK_FILE) -> Iterator[None]:
    """Hold the lock that lets one program at a time start and stop nodes. Creates the directory."""
    try:
        make_directory(data_dir)
        hide_from_git(data_dir, owner.OWN_NAMES)
        descriptor = os.open(data_dir / name, os.O_WRONLY | os.O_CREAT | owner.open_flags(data_dir), PRIVATE)
    except OSError as error:
        message = f"DATA_DIR={data_dir} cannot be used ({error.strerror})"
        raise SettingsError(f"{message}: choose a writable directory.") from None
    owner.hand_over_files(data_dir)
    with os.fdopen(descriptor, "wb"):
        # Blocking would stop all greenlets of gevent, also the one that has the lock.
        if not any(flock(descriptor) for _ in Polls(_LOCK_POLL_S, _QUIET_WAIT_S)):
            log.warning(
                "Waiting for %s: another program is starting or stopping nodes, or is suspended.", data_dir / name
            )
            for _ in Polls(_LOCK_POLL_S):
                if flock(descriptor):
                    break
        try:
            yield
        finally:
            owner.hand_over_files(data_dir)
            flock(descriptor, "unlock")  # Another thread may have forked a child, which shares the lock.
