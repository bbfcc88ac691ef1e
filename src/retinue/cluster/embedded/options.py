"""The keywords of `LocalCluster` and its `configure`, checked and turned into settings."""

import logging
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from decimal import Decimal
from functools import cache
from pathlib import Path
from typing import Any

from retinue.cluster.local import state as cluster_state
from retinue.cluster.local.state import ClusterState
from retinue.cluster.local.supervisor import PER_NODE, Supervisor
from retinue.errors import SettingsError
from retinue.plumbing.parsing import path
from retinue.plumbing.settings import (
    DEFINITIONS,
    FILES_BY_PROTECTION,
    HTTP_PORT_MAX,
    PROTECTIONS,
    RANDOM_DELAYS,
    Settings,
    by_own_names,
    ignored_protections,
)

log = logging.getLogger("retinue")

MAX_NODES = 32

RUNTIME_SETTINGS = ("write_quorum", *RANDOM_DELAYS, "loss", "in_order_delivery", "seed")

_DEFINITIONS = {definition.name: definition for definition in DEFINITIONS}
_INSTEAD = {"data_dir": "directory", "followers": "nodes"}

# A majority survives the most failures, and the leadership moves only when the program moves it.
_DEFAULTS = {"write_quorum": "majority", "leader_returns": False}


@dataclass(frozen=True)
class ClusterArguments:
    """The checked arguments of a `LocalCluster`."""

    nodes: int | None
    """The number of nodes; `None` for as many as `directory` has, or else one."""
    directory: Path | None
    """The directory of the data; `None` for a temporary one."""
    port: int
    """The first node's HTTP port; 0 for free ones."""
    settings: dict[str, str]
    given: frozenset[str]
    """The names of all keyword arguments that were passed, including those that were `None`."""
    chosen: frozenset[str]
    """The names of the keyword arguments that were passed with a value."""

    @property
    def host(self) -> str:
        """The address that the nodes listen on."""
        return self.settings.get("host", "127.0.0.1")

    def named_ports(self, count: int) -> list[int]:
        """The HTTP ports from `port` on."""
        return list(range(self.port, self.port + count))

    def check_agreement(self, running: Supervisor, holders: Sequence[int]) -> None:
        """Raise `SettingsError` if an argument conflicts with the store that runs."""
        shown = ", ".join("this one" if pid == os.getpid() else str(pid) for pid in holders)
        for name, value, actual in self._conflicts(running):
            raise SettingsError(
                f"{name}={value} is not allowed: the store in {running.data_dir} is running with {name}={actual}. Pass "
                "that or leave it out. To change it, first stop each LocalCluster of the directory, or end the "
                f"processes that have one, with their forked children: {shown}."
            )

    def changes(self, running: Supervisor) -> dict[str, str]:
        """The given settings that differ from those of the running store. Raises `SettingsError`."""
        given = {name: text for name, text in self.settings.items() if name in self.chosen}
        wanted, actual = _changed(running, given).leader_settings, running.leader_settings
        changed = {name for name in given if getattr(wanted, name) != getattr(actual, name)}
        if running.private_directory:
            changed.add("host")  # Even the default address opens the store to other users.
        return {name: text for name, text in given.items() if name in changed}

    def _conflicts(self, running: Supervisor) -> Iterator[tuple[str, object, object]]:
        """Yield (name, wanted, actual) for each argument that would change the store under another holder."""
        if self.nodes not in (None, len(running.names)):
            yield "nodes", self.nodes, len(running.names)
        if self.port not in (0, running.ports[0]):
            yield "port", self.port, running.ports[0]
        changes = self.changes(running)
        fixed = {*running.application.arguments, *PROTECTIONS, "resp"}
        if _changed(running, changes).url(running.names[0]) != running.url(running.names[0]):
            fixed.add("host")
        for name, text in changes.items():
            # A subcommand records a setting without noting it as an argument.
            if name in fixed or running.settings.get(name) not in (None, str(_DEFAULTS.get(name))):
                yield name, text, running.settings.get(name, getattr(running.leader_settings, name))

    def with_protections(self) -> dict[str, str]:
        """The settings from the arguments, plus the TLS and token settings that the directory has recorded.

        An argument that names such a setting overrides the recorded one.
        """
        state, kept = self._state_of_data(), set[str]()
        recorded = state.own_settings if state else {}
        for name, needed in FILES_BY_PROTECTION.items():
            if name not in self.given and (text := recorded.get(name)) and _DEFINITIONS[name].read(name, text):
                kept |= {name, *needed} - self.given
        return self.settings | {name: text for name, text in recorded.items() if name in kept}

    def warn_of_ignored_protections(self, settings: Settings) -> None:
        """Log each variable that requests a protection which the nodes lack, unless an argument has decided that."""
        for name, variable in ignored_protections(settings, os.environ).items():
            if name not in self.given:
                _warn_once_of_variable(variable, name)

    def _state_of_data(self) -> ClusterState | None:
        if self.directory is None or not cluster_state.has_had_data(self.directory):
            return None
        return cluster_state.read(self.directory)

    def checked_node_count(self) -> int:
        """The number of nodes. Raises `SettingsError` if the arguments do not suit the data in the directory."""
        if (state := self._state_of_data()) is None:
            followers = cluster_state.followers_on_disk(self.directory) if self.directory else None
            return self.nodes or 1 + (followers or 0)
        if self.nodes not in (None, len(state.nodes)):
            raise SettingsError(
                f"nodes={self.nodes} is not allowed: {self.directory} has the data of {len(state.nodes)}. Leave out "
                "nodes, or choose another directory."
            )
        return len(state.nodes)


@cache
def _warn_once_of_variable(variable: str, name: str) -> None:
    """Warn once per program that a variable is ignored: a program may open its store for every request."""
    log.warning("%s is ignored, because LocalCluster reads no setting from the environment: pass %s=.", variable, name)


def _changed(running: Supervisor, changes: Mapping[str, str]) -> Supervisor:
    return Supervisor(running.data_dir, running.ports, {**running.settings, **changes})


@contextmanager
def worded_as_keywords() -> Iterator[None]:
    """Make the errors of a start name keyword arguments instead of variables, which `LocalCluster` ignores."""
    try:
        yield
    except SettingsError as error:
        raise SettingsError(re.sub(r"^DATA_DIR(?==)", "directory", re.sub(r"\bPORT\b", "port", error.detail))) from None


def cluster_arguments(nodes: object, directory: object, keywords: Mapping[str, object]) -> ClusterArguments:
    """Check the arguments of `LocalCluster`, each on its own. Raises `SettingsError`."""
    if nodes is not None and not (type(nodes) is int and 1 <= nodes <= MAX_NODES):
        raise SettingsError(f"nodes={nodes!r} is not allowed: use a whole number from 1 to {MAX_NODES}.")
    try:
        place = None if directory is None else path(directory).absolute()
    except ValueError as error:
        raise SettingsError(f"directory={directory!r} is not allowed: {error}.") from None
    keywords = by_own_names(keywords.items(), ("nodes", "directory"))
    # Data that ends with the program need not survive a power cut.
    defaults = _DEFAULTS | ({} if place else {"synchronous": "OFF"})
    values = _parsed(defaults | {name: value for name, value in keywords.items() if value is not None})
    port = values.pop("port", 0)
    if port > HTTP_PORT_MAX - MAX_NODES:
        raise SettingsError(f"port={port} is not allowed: use one up to {HTTP_PORT_MAX - MAX_NODES}, or leave it out.")
    for name in sorted(PER_NODE & values.keys()):
        cure = f"use {_INSTEAD[name]}" if name in _INSTEAD else "leave it out"
        raise SettingsError(f"{name} differs from node to node, so LocalCluster sets it: {cure}.")
    if place and values.get("memory"):
        raise SettingsError("memory=True would keep nothing in the directory: leave out one of the two.")
    settings = {name: _as_text(value) for name, value in values.items()}
    chosen = frozenset(name for name, value in keywords.items() if value is not None and (name != "port" or port))
    return ClusterArguments(nodes, place, port, settings, frozenset(keywords), chosen)


def runtime_changes(keywords: Mapping[str, object]) -> dict[str, Any]:
    """Check the arguments of `configure`, and return them as for `PATCH /config`. Raises `SettingsError`."""
    values = _parsed(by_own_names(keywords.items()))
    for name in sorted(values.keys() - RUNTIME_SETTINGS):
        raise SettingsError(
            f"{name} cannot be changed while the nodes run: pass it to LocalCluster. These can: "
            f"{', '.join(RUNTIME_SETTINGS)}."
        )
    return values


def _parsed(keywords: Mapping[str, object]) -> dict[str, Any]:
    return {name: _DEFINITIONS[name].read(name, value) for name, value in keywords.items()}


def _as_text(value: object) -> str:
    if isinstance(value, tuple):
        return ",".join(map(_as_text, value))
    if isinstance(value, Path):
        return str(value.absolute())  # The program may change its directory before a node starts.
    return "" if value is None else f"{Decimal(repr(value)):f}" if isinstance(value, float) else str(value)
