"""Analysis of PostgreSQL's `synchronous_standby_names` on one primary, and whether a new value is safe to suggest.

A new value is suggested only if it changes nothing but the number: the setting is empty, or is `ANY k` of exactly the
streaming standbys. Any other value may express an intent that is not visible from here.
"""

import enum
import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from retinue.lab.advice.probes import literal

_NOT_WAITING = ("off", "local", "false", "no", "0")
"""The values of `synchronous_commit` with which a commit waits for no standby."""


class ReceiverKind(enum.Enum):
    """The kind of a WAL receiver. Any can confirm a commit if its name matches; only a standby can be promoted."""

    STANDBY = "a standby"
    STARTING = "not streaming yet"
    LOGICAL = "a logical consumer"
    ARCHIVER = "replays no WAL, like pg_receivewal"


class Receiver(NamedTuple):
    """A row of `pg_stat_replication`."""

    pid: int
    name: str
    """The `application_name` under which this receiver of the WAL is connected to the primary."""
    role: ReceiverKind

    def __str__(self) -> str:
        return self.name if self.role is ReceiverKind.STANDBY else f"{self.name} ({self.role.value})"


class StandbyNames(NamedTuple):
    """A parsed value of `synchronous_standby_names`.

    A commit waits for `needed` of the standbys in `names`: for the first ones if `by_priority`, and else for any.
    """

    needed: int
    names: tuple[str, ...]
    by_priority: bool

    @classmethod
    def parse(cls, setting: str) -> StandbyNames:
        """Read a value that the server has accepted: `ANY 2 (a, b)`, `FIRST 1 (a, b)`, `1 (a, b)` or `a, b`."""
        numbered = re.fullmatch(r"\s*(ANY|FIRST)?\s*(\d+)\s*\((.*)\)\s*", setting, re.IGNORECASE | re.DOTALL)
        method, count, listed = numbered.groups() if numbered else (None, "1", setting)
        found = re.findall(r'"((?:[^"]|"")*)"|([^\s,"]+)', listed)
        names = tuple(bare or quoted.replace('""', '"') for quoted, bare in found)
        return cls(int(count) if names else 0, names, by_priority=bool(names) and (method or "").upper() != "ANY")

    def matches(self, receiver: Receiver) -> bool:
        """Whether the confirmations of this receiver count. The server ignores case, also in quotes."""
        return any(name == "*" or name.lower() == receiver.name.lower() for name in self.names)


@dataclass(frozen=True, kw_only=True)
class Replication:
    """The replication state of a primary."""

    receivers: list[Receiver]
    setting: str
    """The value of `synchronous_standby_names`."""
    level: str | None
    """The server's `synchronous_commit`; `None` if this connection overrides it, which hides it."""
    overrides: list[str]
    """The values of `synchronous_commit` for individual roles or databases."""
    fixed: bool
    """Whether `ALTER SYSTEM` cannot change the setting."""

    @property
    def standbys(self) -> list[Receiver]:
        """The physical standbys that stream."""
        return [receiver for receiver in self.receivers if receiver.role is ReceiverKind.STANDBY]

    @property
    def wanted(self) -> StandbyNames:
        """The parsed value of `synchronous_standby_names`."""
        return StandbyNames.parse(self.setting)

    @property
    def counted(self) -> list[Receiver]:
        """The receivers whose confirmations count now."""
        return [each for each in self.receivers if each.role is not ReceiverKind.STARTING and self.wanted.matches(each)]

    @property
    def write_quorum(self) -> int | None:
        """The k if commits wait for any k of all standbys; `None` if they wait for something else."""
        wanted = self.wanted
        if self.level in _NOT_WAITING or not wanted.names:
            return 0
        if self.level is None or self.counted != self.standbys:
            return None
        if wanted.by_priority and wanted.needed < len(self.standbys):
            return None
        return wanted.needed

    def warnings(self) -> list[str]:
        """Warnings about the ways in which this primary's commits differ from the table that `lab advice` prints."""
        found = []
        others = [receiver for receiver in self.receivers if receiver.role is not ReceiverKind.STANDBY]
        if self.level is None:
            found.append("This connection has its own synchronous_commit: what other commits wait for is not known.")
        elif self.write_quorum is None:
            found.append(
                f"No row describes the present setting, {self.setting}. Of what is connected, it counts "
                f"{_listed(self.counted) or 'nothing'}."
            )
        if self.level is not None and self.write_quorum != 0 and len(self.counted) < self.wanted.needed:
            found.append(f"Commits hang now: they need {self.wanted.needed}, and only {len(self.counted)} can confirm.")
        if self.write_quorum != 0 and (stand_ins := [each for each in others if each in self.counted]):
            found.append(f"A commit can be confirmed by {_listed(stand_ins)} in place of a standby.")
        if others:
            found.append(f"The table does not count {_listed(others)}.")
        if self.level == "remote_write":
            found.append(
                "With synchronous_commit = remote_write, commits do not wait for the standbys' disks; probes do."
            )
        if any(value.lower() in _NOT_WAITING for value in self.overrides):
            found.append("Some roles or databases set synchronous_commit so that they wait for no standby: see \\drds.")
        return found

    def why_no_line(self) -> str:
        """Why setting a new quorum might weaken or stall the cluster, or have no effect; empty if it is safe."""
        return self._why_other_settings_interfere() or self._why_names_are_unsafe() or self._why_more_would_change()

    def _why_other_settings_interfere(self) -> str:
        if self.level is None:
            return (
                "This role, database or connection sets its own synchronous_commit, which hides the server's. With "
                "remote_apply there, a line could stall commits. Connect without such a setting."
            )
        if self.level in _NOT_WAITING:
            return f"synchronous_commit is {self.level}, so commits wait for no standby. Set it to on first."
        if "remote_apply" in (self.level, *map(str.lower, self.overrides)):
            return (
                "With synchronous_commit = remote_apply, commits wait until standbys have replayed them. Probes cannot "
                "measure that, and a delayed standby would stall commits."
            )
        if self.fixed:
            return "The server's command line or allow_alter_system fixes synchronous_standby_names: change it there."
        return ""

    def _why_names_are_unsafe(self) -> str:
        uses = Counter(receiver.name.lower() for receiver in self.receivers)
        unclear = {each.name for each in self.standbys if uses[each.name.lower()] > 1 or each.name in ("", "*")}
        if unclear:
            return (
                f"{_listed(map(repr, sorted(unclear)))} does not name exactly one standby, and * would count logical "
                "consumers and WAL archivers too. Give each standby its own application_name in primary_conninfo."
            )
        return ""

    def _why_more_would_change(self) -> str:
        wanted = self.wanted
        if not wanted.names:
            return ""
        if "*" in wanted.names:
            return (
                f"The setting is {self.setting}. A list in place of * would drop standbys that are down now, and * "
                "also counts logical consumers and WAL archivers. List all your standbys by name."
            )
        streaming = {standby.name.lower() for standby in self.standbys}
        if missing := [name for name in wanted.names if name.lower() not in streaming]:
            return (
                f"The setting is {self.setting}, but no standby streams as {_listed(missing)}. A new list would drop "
                "that: run this again when all standbys stream."
            )
        if left_out := [standby for standby in self.standbys if not wanted.matches(standby)]:
            return (
                f"The setting is {self.setting}, without {_listed(left_out)}. With more names, a commit might no "
                "longer reach the standby that your failover relies on. Add them yourself if any standby may take over."
            )
        if wanted.by_priority and len(self.standbys) > 1:
            return (
                f"The setting {self.setting} chooses standbys by priority. With ANY, a commit might no longer reach "
                "the standby that your failover relies on. Change it yourself if any standby may take over."
            )
        return ""

    def lines(self) -> tuple[tuple[str, str], ...]:
        """Statements that make commits wait for any `{quorum}` standbys. They must be sent separately."""
        names = ", ".join('"{}"'.format(standby.name.replace('"', '""')) for standby in self.standbys)
        escaped = literal(names.replace("\\", "\\\\").replace("'", "''"))
        prefix = "E" if "\\" in names else ""  # means the same with any standard_conforming_strings
        value = f"{prefix}'ANY {{quorum}} ({escaped})'"
        return (
            ("Wait for {quorum}:", f"ALTER SYSTEM SET synchronous_standby_names = {value};"),
            ("Then reload:", "SELECT pg_reload_conf();"),
        )


def _listed(items: Iterable[object]) -> str:
    return ", ".join(map(str, items))
