"""Keeping the processes of a local cluster in step with its members."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

from retinue.cluster.health import START_TIMEOUT_S, Health
from retinue.cluster.ports import next_free_port
from retinue.errors import ClusterError, RetinueError
from retinue.parsing import QUORUM_RULES


class Members(Health):
    """Starts a node for a new member, and stops those of removed ones."""

    def add(self, admit: Callable[[str], object]) -> str:
        """Start one more node, and return its name. `admit` gets its URL, and must make it a member or raise.

        After an interruption the node keeps running while it may become a member, and the next call goes on with it.
        """
        with self._locked():
            if not self._joining:
                if (listed := self._list_members()) is None:
                    raise ClusterError("The local cluster has no leader: start it first.")
                self._joining = str(listed["next_name"])
            name, is_admitted = self._joining, False
            if name not in self._ports:  # Else an interrupted call has started it.
                self._ports = self._ports | {name: next_free_port(self._host, max(self.ports))}
            try:
                self._launch([name])
                self._wait_until(self._why_not_listening, [name], START_TIMEOUT_S)
                admit(self.url(name))
                is_admitted = self.members_changed = True
                self._joining = ""
                self._write_state({}, stopped=False)
            finally:
                if (listed := self._list_members()) is not None:
                    self._follow_members(listed, is_interrupted=not is_admitted)
        return name

    def follow_members(self) -> list[str]:
        """Stop and forget the nodes that are no members any more, and return their names. Their data stays."""
        with self._locked():
            return self._drop_removed()

    def _drop_removed(self) -> list[str]:
        """A node that was removed never becomes healthy."""
        listed = self._list_members()
        return [] if listed is None else self._follow_members(listed)

    def _list_members(self) -> dict[str, Any] | None:
        """`GET /members` of a leader that accepts writes; `None` if there is none, or it refuses."""
        for name in filter(self.running, self.names):
            with suppress(RetinueError):
                self.request(name, "GET", "/leader").checked()
                return self.request(name, "GET", "/members").checked().json_object
        return None

    def _follow_members(self, listed: Mapping[str, Any], *, is_interrupted: bool = False) -> list[str]:
        urls = {each["name"]: urlsplit(each["url"]) for each in listed["members"]}

        def is_member(name: str) -> bool:
            own, url = urlsplit(self.url(name)), urls.get(name)
            return url is not None and url.port == own.port and (name == "leader" or url.hostname == own.hostname)

        undecided = [name for name in self.names if self.url(name) in listed.get("joining", ())]
        gone = [name for name in self.names if not is_member(name) and name not in undecided]
        if not (gone or listed["changed"]):
            return []
        if self._joining in gone or not (is_interrupted or self._joining in undecided):
            self._joining = ""
        self._terminate({name: process for name in gone if (process := self.find_process(name))})
        self._ports = {name: port for name, port in self._ports.items() if name not in gone}
        self.members_changed = listed["changed"]
        self.labels |= {each["name"]: each["label"] for each in listed["members"] if each.get("label")}
        if self.members_changed and self.settings.get("write_quorum") not in QUORUM_RULES:
            self.settings.pop("write_quorum", None)  # The log has it, and the old number may be too high by now.
        self._write_state({}, stopped=False)
        return gone
