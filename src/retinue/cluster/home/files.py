"""The home: the directory with all files of one node."""

import json
import os
import shlex
import shutil
import stat
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from retinue import tokens
from retinue.cluster.home import aside
from retinue.errors import DataDirError, SettingsError
from retinue.plumbing.file_locks import flock
from retinue.plumbing.files import (
    GIT_RULES,
    delete_file,
    entries,
    hide_from_git,
    make_directory,
    remove_leftover,
    replace_file,
    sync_directory,
)
from retinue.plumbing.parsing import cleaned, join_address, path
from retinue.plumbing.platforms import IS_WINDOWS
from retinue.plumbing.processes import interruptible
from retinue.plumbing.settings import HOME_IDENTITY_FILE, Settings, collect, load, selecting_settings
from retinue.plumbing.tls import secret_files

HOME_VARIABLE = "RETINUE_HOME"
ROOT_HOME = Path("/var/lib/retinue")

NEW_SETTINGS = {
    "tls": True,
    "require_token": True,
    "resp": True,
    "write_quorum": "majority",
    "leader_returns": False,
    "forward_writes": True,
}
"""The settings of a new cluster."""

_UNFINISHED = ".retinue-unfinished"
"""The name of the file that marks a home as being created. No user's file may have this name.

If `Home.creating` was interrupted, the marker shows that the other entries of the directory are its leftovers.
"""


class Identity(msgspec.Struct, frozen=True, omit_defaults=True):
    """The name, address and port of a home's node, and how the node came into its cluster."""

    name: str
    address: str
    port: int
    host: str
    """The address to listen on."""
    is_joining: bool = False
    replaces: str = ""
    """The member whose place a joining node takes."""
    backup: str = ""
    """Identifies the backup that the home was restored from."""

    @property
    def url(self) -> str:
        """The node's HTTP address."""
        return f"https://{join_address(self.address, self.port)}"


@dataclass(frozen=True)
class Home:
    """The files of one node."""

    path: Path

    @property
    def settings_file(self) -> Path:
        """The file with the settings that are the same on all nodes."""
        return self.path / "retinue.toml"

    @property
    def identity_file(self) -> Path:
        """The file with the node's `Identity`. It is written last: a directory is a home once it has this file."""
        return self.path / HOME_IDENTITY_FILE

    @property
    def secret_file(self) -> Path:
        """The file with the peer secret."""
        return self.path / "secret"

    @property
    def ca_file(self) -> Path:
        """The file with the cluster's CA certificates. The node keeps it up to date."""
        return self.path / secret_files.CA_FILE

    @property
    def members_file(self) -> Path:
        """The file with the members' URLs, one a line. The node keeps it up to date."""
        return self.path / "members"

    @property
    def member_name_file(self) -> Path:
        """The file with the node's member name, which must outlast its data. The node keeps it up to date."""
        return self.path / "member-name"

    @property
    def data_dir(self) -> Path:
        """The node's data directory."""
        return self.path / "data"

    @property
    def log_file(self) -> Path:
        """The log of a node that runs in the background."""
        return self.path / "node.log"

    def exists(self) -> bool:
        """Whether this is a complete home that this user can read."""
        return os.access(self.identity_file, os.R_OK)

    def is_unfinished(self) -> bool:
        """Whether a command is creating this home, or was killed while it did."""
        return os.access(self.path / _UNFINISHED, os.F_OK) and not self.exists()

    def operator_token(self) -> str:
        """The token that the peer secret yields. Raises `SettingsError`."""
        return tokens.operator_token(tokens.read_secret(self.secret_file))

    def identity(self) -> Identity:
        """Read the node's identity. Raises `SettingsError`."""
        try:
            return msgspec.json.decode(self.identity_file.read_bytes(), type=Identity)
        except FileNotFoundError, NotADirectoryError:
            if self.is_unfinished():
                raise SettingsError(
                    f"{self.path} is not complete: wait for the `retinue init`, `join` or `restore` that makes it, or "
                    "repeat that if it was interrupted."
                ) from None
            raise SettingsError(
                f"{self.path} is not a node's home: run `retinue init` or `retinue join`. If this machine has lost its "
                "home, run `retinue invite --replace NAME` on another member first, and join with that ticket."
            ) from None
        except OSError as error:
            raise SettingsError(f"{self.path} cannot be read ({error.strerror}): run this as its owner.") from None
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise SettingsError(f"{self.identity_file} is damaged ({error}): correct it.") from None

    def write_identity(self, identity: Identity) -> None:
        """Replace the node's identity."""
        self.write(self.identity_file, msgspec.json.encode(identity).decode() + "\n")

    def write_settings(self, settings: Mapping[str, object]) -> None:
        """Replace the shared settings."""
        lines = (f"{name} = {json.dumps(value)}\n" for name, value in settings.items())
        self.write(self.settings_file, "# See `retinue settings`. Restart the node after a change.\n" + "".join(lines))

    def member_urls(self) -> tuple[str, ...]:
        """The URLs of the members as last seen, this node's first."""
        known: list[str] = []
        with suppress(OSError, UnicodeDecodeError):
            known = self.members_file.read_text(encoding="utf-8").split()
        return tuple(dict.fromkeys([self.identity().url, *known]))

    def settings(self, identity: Identity, flags: Mapping[str, object] | None = None) -> Settings:
        """The node's settings, which ignore the environment. Raises `SettingsError`.

        The role is always `follower`, so a node that has lost its data never bootstraps a second cluster.
        """
        own = {
            "role": "follower",
            "port": identity.port,
            "advertise_url": identity.url,
            "peer_host": identity.address,
            "data_dir": self.data_dir,
            "peer_secret_file": self.secret_file,
        }
        values, sources = collect(flags or {}, {}, self.settings_file)
        if fixed := next((name for name in (*own, "followers", "follower_id", "peer_port") if name in values), None):
            raise SettingsError(f"{sources[fixed]} cannot be set for the node in {self.path}: remove it.")
        settings = load({**(flags or {}), **own, "host": values.get("host", identity.host)}, {}, self.settings_file)
        if not (settings.tls and settings.require_token):
            raise SettingsError(f"The node in {self.path} needs tls and require_token: set both to true.")
        return settings

    def write(self, file: Path, content: str | bytes) -> None:
        """Replace a file atomically and durably, with mode 0600. Raises `DataDirError`."""
        try:
            replace_file(file, content.encode() if isinstance(content, str) else content)
        except OSError as error:
            raise DataDirError(f"{file} cannot be written ({error.strerror}): check its disk.") from None

    def set_data_aside(self) -> Path | None:
        """Set the stopped node's data aside, and return where it is. Raises `DataDirError`."""
        from retinue.node.storage.directory import DATABASE_NAME  # not at the top: Windows has no store

        return aside.set_aside(self.data_dir, DATABASE_NAME)

    def remove_strays(self) -> None:
        """Delete what killed processes have left in a complete home."""
        with suppress(OSError):
            (self.path / _UNFINISHED).unlink(missing_ok=True)
            for file in (
                self.settings_file,
                self.identity_file,
                self.secret_file,
                secret_files.rotation_file(self.secret_file),
                self.ca_file,
                self.members_file,
                self.member_name_file,
            ):
                remove_leftover(file)
                for leftover in self.path.glob(f"{file.name}.[0-9]*.new"):  # as earlier releases named it
                    leftover.unlink()

    @contextmanager
    def creating(self) -> Iterator[None]:
        """Provide the home's empty directory to a `with` block, which fills it and ends with `write_identity`.

        If the block raises, all that it has created is deleted.
        """
        made = [each for each in (self.path, *self.path.parents) if not os.path.exists(each)]  # noqa: PTH110
        try:
            make_directory(self.path)
            descriptor = os.open(self.path, os.O_RDONLY)
        except OSError as error:
            raise DataDirError(f"{self.path} cannot be created ({error.strerror}): choose another --home.") from None
        with locked(descriptor, f"Another command is creating {self.path}: wait for it to end."), interruptible():
            self._claim()
            try:
                yield
            except BaseException:
                self._empty()
                with suppress(OSError):
                    if not entries(self.path):
                        delete_file(self.path / GIT_RULES)
                    for directory in made:
                        directory.rmdir()
                raise
            delete_file(self.path / _UNFINISHED)

    def _claim(self) -> None:
        marker = self.path / _UNFINISHED
        try:
            if aside.is_interrupted(self.path):
                raise DataDirError(f"{self.path} is only partly set aside: run `retinue leave` again.")
            if aside.contents(self.path) and (self.exists() or not marker.exists()):
                raise DataDirError(f"{self.path} is not empty: move it away, or choose another --home.")
            self._empty()
            self._restrict()
            hide_from_git(self.path, ["*"])  # A home has no files of the user.
            marker.touch(0o600)  # Written directly: after a kill, a temporary file would look like the user's.
            sync_directory(self.path)
        except OSError as error:
            raise DataDirError(f"{self.path} cannot be written ({error.strerror}): choose another --home.") from None

    def _restrict(self) -> None:
        """Close the directory to others. A volume of another user keeps its mode; the files in it are private."""
        try:
            self.path.chmod(0o700)
        except PermissionError:
            if self.path.stat().st_mode & stat.S_IWOTH:
                raise DataDirError(
                    f"Every user can replace the files in {self.path}, and only its owner can change that: choose a "
                    f"directory within it, as in --home {shlex.quote(str(self.path / 'node'))}."
                ) from None

    def _empty(self) -> None:
        delete_file(self.identity_file)  # first, so that no part of a home passes for a whole one
        for entry in sorted(aside.contents(self.path), key=lambda entry: entry.name == _UNFINISHED):
            if entry.is_dir():
                shutil.rmtree(entry)
            else:
                entry.unlink()


def default_home() -> Home:
    """The home of a user who names none."""
    if not IS_WINDOWS and os.geteuid() == 0:
        return Home(ROOT_HOME)
    state = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")  # noqa: PTH111 - never raises
    return Home(_normalized(Path(state)) / "retinue")


def named_home(given: str | None = None) -> Home | None:
    """The home that `--home` or else `RETINUE_HOME` names. Raises `SettingsError`."""
    source, text = ("--home", given) if given else (HOME_VARIABLE, os.environ.get(HOME_VARIABLE, ""))
    try:
        return Home(_normalized(Path(path(text)))) if cleaned(text) else None
    except ValueError as error:
        raise SettingsError(f"{source}={text} is not allowed: {error}.") from None


def image_home() -> Home | None:
    """The existing home that `retinue serve` should run inside the container image; `None` if there is none.

    The home is used although `PORT` and `DATA_DIR` are set, because the image itself sets these two.
    """
    from retinue.node.storage.directory import DATABASE_NAME  # not at the top: Windows has no store

    given = selecting_settings(os.environ)[0] if "RETINUE_IN_IMAGE" in os.environ else {}
    if given.keys() != {"port", "data_dir"} or os.access(given["data_dir"] / DATABASE_NAME, os.F_OK):
        return None
    home = named_home() or Home(given["data_dir"].absolute())
    return home if home.exists() else None


def _normalized(directory: Path) -> Path:
    """An absolute path without `..`, which systemd refuses."""
    return Path(os.path.realpath(directory)) if ".." in directory.parts else directory.absolute()


@contextmanager
def locked(descriptor: int, if_taken: str) -> Iterator[None]:
    """Lock an open file for the block, then close it. Raises `DataDirError` with `if_taken` if it is locked already."""
    try:
        if not flock(descriptor):
            raise DataDirError(if_taken)
        yield
    finally:
        os.close(descriptor)
