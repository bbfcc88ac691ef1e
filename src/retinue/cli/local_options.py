"""The options of a local cluster: from flags and the environment, and from what its directory has kept."""

import argparse
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from retinue.cli import output
from retinue.cli.destination import note_folder_above
from retinue.cli.options import (
    add_setting_options,
    given_settings,
    warn_of_unknown_variables,
)
from retinue.cli.setting_words import FOLLOWER_COUNT_NAMES
from retinue.client.cluster_url import DEFAULT_PORT
from retinue.cluster.local import folders, holders
from retinue.cluster.local import state as cluster_state
from retinue.cluster.local.cluster import Cluster
from retinue.cluster.local.lookup import DEFAULT_FOLLOWERS
from retinue.cluster.local.supervisor import PER_NODE
from retinue.errors import SettingsError
from retinue.plumbing.parsing import cleaned, integer, path
from retinue.plumbing.settings import (
    DATA_PARENT,
    DEFINITIONS,
    HTTP_PORT_MAX,
    RANDOM_DELAYS,
    SIMULATED_NETWORK,
    collect,
    named,
    suggestion_for,
)

MAX_FOLLOWERS = 99

_GIVEN_BY_CLUSTER = PER_NODE - {"port", "data_dir"}


def add_cluster_options(parser: argparse.ArgumentParser) -> None:
    """Add the options of a local cluster: size, location and shared settings."""
    parser.add_argument(
        "--follower-count",
        metavar="N",
        help=f"followers (default: FOLLOWER_COUNT, else as many as the data has, else {DEFAULT_FOLLOWERS})",
    )
    parser.add_argument(
        "--unset", metavar="NAME", action="append", help="give a setting that the directory has kept its default again"
    )
    add_setting_options(parser, exclude=_GIVEN_BY_CLUSTER)


@dataclass(frozen=True)
class ClusterOptions:
    """The options of a local cluster, from flags and the environment. Those not given are `None` or absent."""

    data_dir: Path
    port: int | None
    followers: int | None
    settings: dict[str, str]
    names: dict[str, str]
    """The flag or variable that each setting came from, for error messages."""
    unset: frozenset[str] = frozenset()
    """The settings that return to their defaults, instead of keeping the values of the last start."""

    def cluster(self, before: Cluster | None = None) -> Cluster:
        """The cluster to start. Options that were not given keep their values from `before`. Raises `SettingsError`."""
        old_ports = before.ports if before else tuple(range(DEFAULT_PORT, DEFAULT_PORT + DEFAULT_FOLLOWERS + 1))
        count = len(old_ports) - 1 if self.followers is None else self.followers
        port = old_ports[0] if self.port is None else self.port
        if port > HTTP_PORT_MAX - count:
            raise SettingsError(f"PORT={port} is not allowed: use a number from 1 to {HTTP_PORT_MAX - count}.")
        unchanged = before is not None and self.port is None and count == len(old_ports) - 1
        ports = old_ports if unchanged else tuple(range(port, port + count + 1))
        cluster = self._with_kept(ports, before.settings if before else {})
        if cluster.members_changed and (different := self.difference(cluster)):
            raise SettingsError(
                f"{different} cannot change, because the members of the cluster in {self.data_dir} have: use "
                "`retinue member`, or another DATA_DIR."
            )
        return cluster

    def cluster_after(self, before: Cluster | None) -> Cluster:
        """The cluster to start after `before` was stopped. It keeps all settings but those of the simulated network.

        A store that an application has created with `LocalCluster` moves to the default ports, unless programs hold it
        open. Its own ports and settings are saved for the application's next start.
        """
        state = cluster_state.read(self.data_dir)
        if state is None or before is None:
            return self.cluster()
        if holders.is_held(self.data_dir):
            return self.cluster(before)
        options = replace(self, unset=self.unset | set(SIMULATED_NETWORK))
        if not before.is_embedded:
            return options.cluster(before)
        kept = options._kept(state.settings | state.application.subcommand_protections)
        cluster = replace(self, settings=kept | self.settings).cluster()
        cluster.new_application = msgspec.structs.replace(
            state.application, ports=state.own_ports, settings=state.own_settings, subcommand_protections={}
        )
        return cluster

    def _with_kept(self, ports: Sequence[int], before: Mapping[str, str]) -> Cluster:
        kept = self._kept(before)
        try:
            return Cluster(self.data_dir, ports, kept | self.settings, self.names)
        except SettingsError as error:
            for name in kept:
                if error.detail.startswith(f"{name}="):
                    advice = f"{self.data_dir} has kept that value: give another one, or --unset {name}."
                    raise SettingsError(f"{error.detail} {advice}") from None
            raise

    def _kept(self, before: Mapping[str, str]) -> dict[str, str]:
        """The settings of the previous start (`before`) that these options neither set nor unset.

        Fixed distances and random delays exclude each other: setting one kind drops the other.
        """
        replaced = {*self.settings, *self.unset}
        if "distances_ms" in self.settings:
            replaced.update(RANDOM_DELAYS)
        if self.settings.keys() & set(RANDOM_DELAYS):
            replaced.add("distances_ms")
        return {name: text for name, text in before.items() if name not in replaced}

    def note_kept(self, cluster: Cluster) -> None:
        """Print the settings of a cluster that come from its directory, and differ from their defaults."""
        kept = {} if self.port is not None or cluster.ports[0] == DEFAULT_PORT else {"port": str(cluster.ports[0])}
        for setting in DEFINITIONS:
            text = cluster.settings.get(setting.name)
            # The write quorum may have changed at run time, and the summary shows the present one.
            is_kept = text is not None and setting.name not in (*self.settings, "write_quorum")
            if is_kept and setting.parse(text) != setting.default:
                kept[setting.name] = str(text).lower() if setting.is_switch else str(text)
        if kept:
            listed = ", ".join(f"{name}={text}" for name, text in kept.items())
            output.note(f"Kept from the last start: {listed}. To drop one, restart with --unset NAME.")

    def difference(self, running: Cluster) -> str:
        """The first flag or variable that differs from a running cluster; empty if none does."""
        if self.port is not None and self.port != running.ports[0]:
            return self.names["port"]
        if self.followers is not None and self.followers != len(running.ports) - 1:
            return "FOLLOWER_COUNT"
        for setting in DEFINITIONS:
            text, before = self.settings.get(setting.name), running.settings.get(setting.name)
            if text not in (None, before) and (before is None or setting.parse(before) != setting.parse(text)):
                return self.names[setting.name]
            if setting.name in self.unset and text is None and before is not None:
                return f"--unset {setting.name}"
        return ""


def read_options(parsed: argparse.Namespace, environ: Mapping[str, str]) -> ClusterOptions:
    """Read the options from flags and the environment. Raises `SettingsError`."""
    warn_of_unknown_variables(environ)
    values, names = collect(given_settings(parsed), environ)
    unset = frozenset(_setting_to_unset(parsed, name) for name in parsed.unset or ())
    values = {name: value for name, value in values.items() if name not in unset}
    if "port" in unset:
        values["port"], names["port"] = DEFAULT_PORT, "--unset port"
    for setting in DEFINITIONS:
        if setting.name in values and (warning := setting.warning(names[setting.name], values[setting.name])):
            output.warn(warning)
    counts = [
        ("--follower-count", parsed.follower_count),
        *((name, cleaned(environ.get(name, ""))) for name in FOLLOWER_COUNT_NAMES),
    ]
    count_name, count = next((pair for pair in counts if pair[1]), ("FOLLOWER_COUNT", None))
    followers = whole_number(count_name, count, 0, MAX_FOLLOWERS)
    port = whole_number(names.get("port", "PORT"), values.pop("port", None), 1, HTTP_PORT_MAX)
    may_be_new = any((values, unset, port, followers is not None, parsed.subcommand == "restore"))
    data_dir = checked_directory(values.pop("data_dir", None) or _default_directory(may_be_new=may_be_new))
    shared = {name: _as_text(value) for name, value in values.items() if name not in _GIVEN_BY_CLUSTER}
    shared_names = {name: source for name, source in names.items() if name in shared or name == "port"}
    return ClusterOptions(data_dir, port, followers, shared, shared_names, unset)


def _default_directory(*, may_be_new: bool) -> Path:
    """The directory in which a cluster starts if none is given: that of the folder.

    Raises `SettingsError` if that is above, and the user may mean a new cluster: the command would change the cluster,
    or the folder above is the user's home folder, which has all projects.
    """
    directory = folders.folder_directory() or DATA_PARENT
    if not folders.is_above(directory) or folders.is_unused(directory):
        return DATA_PARENT
    folders.check_owner(directory)
    if may_be_new or not folders.is_project(directory):
        risk = ", which this command, its options or settings in the environment could change" if may_be_new else ""
        advice = folders.choice(directory, f"add `--data-dir {DATA_PARENT}`")
        raise SettingsError(f"The folder {directory.parent} has a cluster already{risk}. {advice}")
    note_folder_above(directory)
    return directory


def _setting_to_unset(parsed: argparse.Namespace, name: str) -> str:
    setting = named(name)
    if setting is None or setting.name in PER_NODE - {"port"}:
        advice = suggestion_for(name) if setting is None else "a directory does not keep this setting, so leave it out."
        raise SettingsError(f"--unset {name} is not allowed: {advice}")
    if setting.name in given_settings(parsed):
        raise SettingsError(f"--unset {name} and {setting.flag} conflict: leave one out.")
    return setting.name


def whole_number(name: str, value: object, low: int, high: int) -> int | None:
    """The value of a flag or variable as a number; `None` if it was not given. Raises `SettingsError`."""
    try:
        return None if value is None else int(str(integer(low, high)(value)))
    except ValueError as error:
        raise SettingsError(f"{name}={value} is not allowed: {error}.") from None


def _as_text(value: object) -> str:
    if isinstance(value, Path):
        return str(value.absolute())
    if isinstance(value, tuple):
        return ",".join(map(str, value))
    return "" if value is None else str(value)


def checked_directory(value: object) -> Path:
    """The value of `DATA_DIR` as a path. Raises `SettingsError`."""
    try:
        return Path(str(path(value)))
    except ValueError as error:
        raise SettingsError(f"DATA_DIR={value} is not allowed: {error}.") from None
