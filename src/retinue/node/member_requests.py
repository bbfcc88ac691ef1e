"""An operator's requests to add, remove or replace a member, and changes of the cluster's metadata.

The core decides (`core/member_changes.py`). This module checks what only the node knows, keeps an addition going
between the requests that poll it, and explains the results.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

from retinue.core.entries import Location
from retinue.core.events import MembersRequested, MetadataRequested, Outcome, Reason, Result
from retinue.core.progress import Progress
from retinue.errors import (
    NOT_WRITTEN,
    Conflict,
    InvalidValue,
    NoQuorum,
    NotFound,
    NotServing,
    QuorumTimeout,
    RetinueError,
)
from retinue.links.handshake import ROSTER_PROTOCOL
from retinue.node.refusals import lack_of_followers, not_leader, write_error
from retinue.parsing import acknowledgements
from retinue.settings import join_address, peer_address

if TYPE_CHECKING:
    from retinue.node.node import Node

TIMEOUT_MS = 10_000.0
"""How long a new node may be unreachable, and how long an entry may take."""

RETRY_S = 0.05

Quorum = int | str | None
"""A number of followers, `majority`, `all`, or `None` for the present rule or number."""


class MemberRequests:
    """The member changes that were requested on one node."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._driver = node.driver
        self._changes: dict[tuple[str, Location], asyncio.Task[None]] = {}
        """Additions and replacements by member and location, until a request has got their result."""

    def name_of(self, member: str) -> str:
        """The name of the member with this name or label. Raises `NotFound`."""
        labels = {each.name: self._driver.directory.label_of(each.name) for each in self._node.members}
        found = member if member in labels else next((name for name in labels if labels[name] == member), None)
        if not member or found is None:
            known = ", ".join(label or name for name, label in labels.items())
            raise NotFound(f"No member is called {member[:64]!r}: use one of {known}.", outcome=NOT_WRITTEN)
        return found

    # --- changes ---

    async def add(self, url: str, label: str = "", write_quorum: Quorum = None, wait_s: float = 2.0) -> str | None:
        """Add the empty follower at `url`. Returns its name, or `None` if it still catches up after `wait_s`.

        The change then goes on, and the same call reports its result.
        """
        self.refuse_unless_possible()
        key = "", _location(url, label)
        if key not in self._changes:
            if (name := self._member_at(url)) is not None:
                return name
            self._begin(key, lambda: self._quorum_with(label, write_quorum))
        return self._member_at(url) if await self._poll(key, wait_s) else None

    async def replace(self, member: str, url: str, wait_s: float = 2.0, label: str = "") -> str | None:
        """Give a member the machine at `url`, and perhaps a new label. Returns as `add` does."""
        self.refuse_unless_possible()
        name = self.name_of(member)
        key = name, _location(url, label or self._driver.directory.label_of(name))
        if key not in self._changes:
            self._refuse_others(url, label, name)
            if self._member_at(url) is not None and name in self._able():
                return name
            self._refuse_leader(name)
            self._begin(key, lambda: 0)
        return name if await self._poll(key, wait_s) else None

    async def remove(self, member: str, write_quorum: Quorum = None) -> str:
        """Remove a follower, and return its name. Its machine may then be switched off."""
        self.refuse_unless_possible()
        name = self.name_of(member)
        self._refuse_leader(name)
        await self._request(name, None, lambda: self._quorum_for(len(self._node.members) - 2, write_quorum))
        return name

    def _begin(self, key: tuple[str, Location], write_quorum: Callable[[], int]) -> None:
        self._changes = {other: task for other, task in self._changes.items() if not task.done()}
        task = self._changes[key] = asyncio.create_task(self._request(*key, write_quorum))
        task.add_done_callback(lambda done: done.cancelled() or done.exception())  # Nobody may ask again.

    async def _poll(self, key: tuple[str, Location], wait_s: float) -> bool:
        task = self._changes[key]
        await asyncio.wait([task], timeout=wait_s)
        if task.done():
            self._changes.pop(key, None)
            task.result()
        return task.done()

    async def _request(self, name: str, location: Location | None, write_quorum: Callable[[], int]) -> None:
        """Ask the core, again while another change is in flight. That one may change the write quorum to ask for."""
        driver, problem = self._driver, ""
        busy_until_ms = driver.now_ms + TIMEOUT_MS / 5
        with driver.directory.changing():
            while True:
                founders, quorum = driver.directory.founders, write_quorum()
                call_id, future = driver.waiting.enter_future()
                driver.post(MembersRequested(call_id, name, location, quorum, founders, TIMEOUT_MS))
                while not (await asyncio.wait([future], timeout=0.2))[0]:
                    problem = self._link_problem(location) or problem
                result = future.result()
                assert isinstance(result, Result)
                if result.reason not in (Reason.BUSY, Reason.RECOVERING) or driver.now_ms > busy_until_ms:
                    break
                await asyncio.sleep(RETRY_S)
        if result.outcome is not Outcome.COMMITTED:
            raise self._error(result, name, location, problem)

    def _newcomer_at(self, url: str) -> Progress | None:
        leadership = self._node.replica.leadership
        followers = () if leadership is None else leadership.progress.values()
        return next((each for each in followers if each.new_location and each.new_location.url == url), None)

    def _link_problem(self, location: Location | None) -> str:
        progress = None if location is None else self._newcomer_at(location.url)
        link = None if progress is None or progress.linked else self._driver.peers.status().get(progress.name)
        return "" if link is None else link.refused or link.unreachable

    def progress_at(self, url: str) -> str:
        """How far the new node at `url` is, in a sentence."""
        progress, last = self._newcomer_at(url), self._node.replica.log.last
        if progress is not None and not progress.linked:
            return f"There is no link to {url} yet. {self._link_problem(progress.new_location)}".rstrip()
        if progress is not None and not progress.has_caught_up:
            return f"{url} has reached version {progress.contiguous} of {last}."
        return f"{url} has caught up. Its admission needs the write quorum, or a promotion with --accept-loss."

    # --- metadata ---

    @property
    def metadata(self) -> dict[str, str]:
        """What all nodes share beside the data, as this node trusts it. It is replaced, never changed."""
        return self._node.replica.trusted_configuration.metadata

    async def recovered(self) -> None:
        """Wait until this leader has the metadata of its predecessors. Raises `NotLeader` and `NotServing`."""
        deadline = self._driver.now_ms + TIMEOUT_MS / 5
        while not self._node.replica.serving:
            self._refuse_unless_leading()
            if self._driver.now_ms > deadline:
                raise NotServing("The leader has not finished its take-over: try again.", outcome=NOT_WRITTEN)
            await asyncio.sleep(RETRY_S)

    async def update_metadata(self, change: Callable[[dict[str, str]], dict[str, str]]) -> None:
        """Replace the metadata by what `change` makes of a copy, atomically. It may be called again, and may raise.

        Raises `NotLeader`, `Conflict`, and the errors of a write.
        """
        driver = self._driver
        deadline = driver.now_ms + TIMEOUT_MS
        while True:
            self._refuse_unless_leading()
            before = self.metadata
            after = change(dict(before))
            driver.peers.require_protocol(ROSTER_PROTOCOL)
            call_id, future = driver.waiting.enter_future()
            driver.post(MetadataRequested(call_id, before, after, deadline))
            result = await future
            assert isinstance(result, Result)
            if result.outcome is Outcome.COMMITTED:
                return
            if result.reason not in (Reason.BUSY, Reason.RECOVERING) or driver.now_ms > deadline:
                raise self._error(result, "", None, "")
            await asyncio.sleep(RETRY_S)

    # --- checks ---

    def _refuse_unless_leading(self) -> None:
        node = self._node
        if node.replica.leadership is None:
            raise not_leader("a change of the cluster", node.leader_url(), outcome=NOT_WRITTEN)
        for name, link in self._driver.peers.status().items():
            if link.protocol is not None and link.protocol < ROSTER_PROTOCOL:
                raise Conflict(f"{name} runs an older release: upgrade it first.", outcome=NOT_WRITTEN)

    def refuse_unless_possible(self) -> None:
        """Raise unless this node can change the members."""
        self._refuse_unless_leading()
        if self._node.settings.token_file is not None and self._node.settings.peer_secret_file is None:
            raise Conflict("This node has no peer_secret_file: give all nodes the same one first.", outcome=NOT_WRITTEN)

    def _refuse_leader(self, name: str) -> None:
        if name == self._node.name:
            url = self._driver.url_of(name)
            raise Conflict(f"{name} leads: promote another member first.", outcome=NOT_WRITTEN, leads=url)

    def _refuse_taken(self, label: str, own: str = "") -> None:
        if label and any(self._node.label_of(each.name) == label for each in self._node.members if each.name != own):
            raise Conflict(f"Another member is called {label}: choose another name.", outcome=NOT_WRITTEN)

    def _refuse_others(self, url: str, label: str, own: str) -> None:
        if (holder := self._member_at(url)) not in (None, own):
            raise Conflict(f"{url} is the address of {holder}: use another machine.", outcome=NOT_WRITTEN)
        self._refuse_taken(label, own)

    def check_newcomer(self, url: str, label: str, replaces: str = "") -> None:
        """Raise if a machine that does not run yet could not be added, or take the place of the member `replaces`.

        A machine with the address and label of a member is that member, which has lost its files.
        """
        holder = self._member_at(url) or ""
        name = self.name_of(replaces) if replaces else holder if self._node.label_of(holder) == label else ""
        self._refuse_others(url, label, name)
        if name in self._able():
            detail = _CONFLICTS[Reason.STILL_ANSWERS].format(name=self._node.label_of(name) or name)
            raise Conflict(detail, outcome=NOT_WRITTEN)

    def _quorum_with(self, label: str, wanted: Quorum) -> int:
        """The write quorum with one more member, whose label must be free."""
        self._refuse_taken(label)
        return self._quorum_for(len(self._node.members), wanted)

    def _member_at(self, url: str) -> str | None:
        address = _location(url, "").peer_address
        return next((each.name for each in self._node.members if each.peer_address == address), None)

    def _able(self) -> tuple[str, ...]:
        leadership = self._node.replica.leadership
        return () if leadership is None else (self._node.name, *leadership.reach.able)

    def _quorum_for(self, followers: int, wanted: Quorum) -> int:
        """The write quorum for so many followers. Unless one is given, the rule of the settings or the number stays."""
        present, majority = self._node.write_quorum, acknowledgements("majority", followers)
        chosen = wanted if wanted is not None else self._node.settings.quorum_rule or present
        quorum = acknowledgements(chosen, followers)
        needs_all = wanted is None and chosen == followers > majority and followers < len(self._node.members)
        if quorum > followers or needs_all:
            raise InvalidValue(
                f"The cluster would have {followers} follower{'s' * (followers != 1)}, and the write quorum is "
                f"{quorum}: give a write quorum such as {majority} with the change (--write-quorum).",
                outcome=NOT_WRITTEN,
            )
        return quorum

    def _error(self, result: Result, name: str, location: Location | None, problem: str) -> RetinueError:
        reason = result.reason
        if result.outcome is Outcome.UNKNOWN:
            why = "this node lost the leadership" if reason is Reason.LEADERSHIP_LOST else "too few followers have it"
            return QuorumTimeout(f"The change may or may not take effect, because {why}: repeat it.")
        if reason is Reason.TIMEOUT and location is not None:
            detail = f"Nothing was changed: the node at {location.url} did not catch up. {problem}".rstrip()
            return Conflict(f"{detail} It must run as a follower, with an empty data directory.", outcome=NOT_WRITTEN)
        if result.reach is not None:
            return NoQuorum(
                f"Nothing was changed: {lack_of_followers(result.reach, result.required)} Replace a member that is "
                "gone for good."
            )
        if reason is Reason.BUSY:
            return Conflict(_CONFLICTS[reason], outcome=NOT_WRITTEN, busy=True)
        if reason in _CONFLICTS:
            return Conflict(_CONFLICTS[reason].format(name=name), outcome=NOT_WRITTEN)
        return write_error(result, "", self._node.leader_url())


_CONFLICTS = {
    Reason.BUSY: "Another change of the cluster is in progress: try again when it is done.",
    Reason.STILL_ANSWERS: "{name} still responds: stop it for good, or add the new machine and then remove {name}.",
    Reason.NOT_FOLLOWER: "{name} is not a follower of this cluster any more: list the members.",
    Reason.NO_NUMBER_LEFT: "This cluster has had its last member: replace one, or restore a backup as a new cluster.",
    Reason.TIMEOUT: "Nothing was changed, because the followers did not catch up in time: try again.",
}


def _location(url: str, label: str) -> Location:
    return Location(join_address(*peer_address(url)), url, label)
