"""Keeping the processes of a local cluster in step with its members."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

from retinue.cluster.local.health import START_TIMEOUT_S, Health
from retinue.cluster.local.supervisor import Supervisor
from retinue.errors import ClusterError, RetinueError
from retinue.plumbing.parsing import QUORUM_RULES
from retinue.plumbing.ports import next_free_port


class Members:
    """Starts a node for a new member, and stops those of removed ones."""

    def __init__(self, supervisor: Supervisor, health: Health) -> None:
        self._supervisor = supervisor
        self._health = health

    def add(self, admit: Callable[[str], object]) -> str:
        """Start one more node, and return its name. `admit` gets its URL, and must make it a member or raise.

        After an interruption the node keeps running while it may become a member, and the next call goes on with it.
        """
        supervisor = self._supervisor
        with supervisor.locked():
            if not supervisor.joining:
                if (listed := self._list_members()) is None:
                    raise ClusterError("The local cluster has no leader: start it first.")
                supervisor.joining = str(listed["next_name"])
            name, is_admitted = supervisor.joining, False
            if name not in supervisor.port_by_name:  # Else an interrupted call has started it.
                port = next_free_port(supervisor.host, max(supervisor.ports))
                supervisor.port_by_name = supervisor.port_by_name | {name: port}
            try:
                supervisor.spawn_missing([name])
                self._health.wait_until(self._health.why_not_listening, [name], START_TIMEOUT_S)
                admit(supervisor.url(name))
                is_admitted = supervisor.members_changed = True
                supervisor.joining = ""
                supervisor.write_state({}, stopped=False)
            finally:
                if (listed := self._list_members()) is not None:
                    self._follow_members(listed, is_interrupted=not is_admitted)
        return name

    def follow_members(self) -> list[str]:
        """Stop and forget the nodes that are no members any more, and return their names. Their data stays."""
        with self._supervisor.locked():
            return self.drop_removed()

    def drop_removed(self) -> list[str]:
        """Stop and forget the nodes that are no members any more, and return their names. Call this inside `locked`."""
        listed = self._list_members()
        return [] if listed is None else self._follow_members(listed)

    def _list_members(self) -> dict[str, Any] | None:
        """`GET /members` of a leader that accepts writes; `None` if there is none, or it refuses."""
        for name in filter(self._supervisor.running, self._supervisor.names):
            with suppress(RetinueError):
                self._health.request(name, "GET", "/leader").checked()
                return self._health.request(name, "GET", "/members").checked().json_object
        return None

    def _follow_members(self, listed: Mapping[str, Any], *, is_interrupted: bool = False) -> list[str]:
        supervisor = self._supervisor
        urls = {each["name"]: urlsplit(each["url"]) for each in listed["members"]}

        def is_member(name: str) -> bool:
            own, url = urlsplit(supervisor.url(name)), urls.get(name)
            return url is not None and url.port == own.port and (name == "leader" or url.hostname == own.hostname)

        undecided = [name for name in supervisor.names if supervisor.url(name) in listed.get("joining", ())]
        gone = [name for name in supervisor.names if not is_member(name) and name not in undecided]
        if not (gone or listed["changed"]):
            return []
        if supervisor.joining in gone or not (is_interrupted or supervisor.joining in undecided):
            supervisor.joining = ""
        supervisor.terminate({name: process for name in gone if (process := supervisor.find_process(name))})
        supervisor.port_by_name = {name: port for name, port in supervisor.port_by_name.items() if name not in gone}
        supervisor.members_changed = listed["changed"]
        supervisor.labels |= {each["name"]: each["label"] for each in listed["members"] if each.get("label")}
        if supervisor.members_changed and supervisor.settings.get("write_quorum") not in QUORUM_RULES:
            # The log has the write quorum, and the old number may be too high by now.
            supervisor.settings.pop("write_quorum", None)
        supervisor.write_state({}, stopped=False)
        return gone
