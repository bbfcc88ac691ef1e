"""Shutting a node out: it stops serving once it finds that it was removed, replaced, cloned or superseded.

A node asks the others for their standing (`core/standing.py`) before it starts, and then whenever it has no leader or
leads without a member. It also asks at its own address, where a clone finds its original.
"""

import asyncio
import logging
import uuid
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

import msgspec

from retinue.core.events import Renounced, SendSnapshot, ShutOut
from retinue.core.standing import ExclusionReason, Standing, judge, judge_address, standing_of, was_rolled_back
from retinue.errors import DiskFull, NotServing, StorageError
from retinue.node.links.handshake import Hello, printable
from retinue.node.links.inquiry import Inquiries
from retinue.plumbing import clock

if TYPE_CHECKING:
    from retinue.node.driver.driver import Driver

log = logging.getLogger(__name__)

ASK_EVERY_S = 1.0
START_WAIT_S = 1.0
"""How long a start waits for members that accept no connection, or do not respond."""

_META = "shut_out"

_CAUSES = {
    ExclusionReason.REMOVED: "was removed from its cluster",
    ExclusionReason.REPLACED: "was replaced: another machine is that member now",
    ExclusionReason.CLONE: "is a clone: the original runs at {address}, where the members reach it",
    ExclusionReason.SUPERSEDED: "is superseded: `retinue recover` has replaced its cluster by cluster {cluster_id}",
    ExclusionReason.SECOND_CLUSTER: (
        "belongs to a second cluster, which a first node with an empty data directory has bootstrapped beside cluster "
        "{cluster_id}, as the node at {address} shows"
    ),
}

_HEALED = {
    "rolled_back": (
        "Node {name} had lost writes that it had acknowledged, as after a return to a disk snapshot. It {state}."
    ),
    "founders": "Node {name} had miscounted the founders of its cluster, and ignored the leader. It follows it now.",
}


class VerdictRecord(msgspec.Struct, frozen=True):
    """The reason why a node is shut out, with the evidence for it. It is stored as JSON."""

    verdict: ExclusionReason
    own_cluster_id: str
    """This node's cluster id when it was shut out. The verdict ends once the data belongs to another cluster."""
    cluster_id: str
    """The cluster id of the node whose standing led to the verdict, or the id of that cluster's successor."""
    address: str
    configured: int
    """The version of the configuration in the standing that led to the verdict.

    A later configuration that admits this node's disk ends the verdict that it is a clone or was replaced.
    """


class Exclusion:
    """Finds out whether this node must be shut out, and keeps the verdict."""

    def __init__(self, driver: Driver) -> None:
        self.verdict: ExclusionReason | None = None
        """Why this node is shut out; `None` if it is not. While it is set, the node serves no data."""
        self._driver = driver
        self._replica = driver.replica
        stored = driver.store.get_meta(_META)
        self._stored = msgspec.json.decode(stored, type=VerdictRecord) if stored else None
        self._record: VerdictRecord | None = None
        self._tasks: dict[tuple[str, str], asyncio.Task[None]] = {}
        self._asked_s = 0.0
        self._renounced = ""  # the node id that was last given up
        self._logged: str | None = None
        self._inquiries = driver.peers.inquiries = Inquiries(driver.peers, self._standing, self._consider)
        self._inquiries.snapshot_for = self._snapshot_for
        driver.peers.on_hello = self._on_hello

    async def start(self) -> None:
        """Apply the stored verdict, or ask the members. Call this before the core starts and the node listens."""
        stored, replica = self._stored, self._replica
        if self._driver.store.opened.damage:
            self.verdict = ExclusionReason.DAMAGED
            self._driver.post(ShutOut(is_out=True))
            return
        if stored is not None and stored.own_cluster_id == replica.cluster_id:
            if (
                stored.verdict is ExclusionReason.SECOND_CLUSTER
            ):  # It may be the caller that is wrong, and has been stopped.
                self._spawn("", stored.address, self._ask("", stored.address, called=replica.name))
            else:
                self._apply(stored)
            if (
                stored.verdict is ExclusionReason.CLONE and replica.voter
            ):  # It was stopped before its new id was durable.
                self._renounce()
        self._inquire()
        deadline_s = clock.node_s() + START_WAIT_S
        while self._tasks and not self.verdict and (left_s := deadline_s - clock.node_s()) > 0:
            await asyncio.wait(self._tasks.values(), timeout=left_s, return_when=asyncio.FIRST_COMPLETED)

    async def stop(self) -> None:
        """End the inquiries in flight."""
        self._driver.peers.inquiries = None
        tasks = list(self._tasks.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def poll(self) -> None:
        """Shut this node out if the core shows its removal, or let it serve again if it was readmitted.

        This also asks the members for their standings again when that is due. Called at each tick.
        """
        replica, record = self._replica, self._record
        if replica.membership.is_removed(replica.name):
            self._shut_out(ExclusionReason.REMOVED, replica.cluster_id)
        elif record is not None and self._is_readmitted(record):
            log.warning("The members have admitted this node as %s: it serves again.", self._name)
            self._apply(None)
        if replica.healed and (healed := self.healed) != self._logged:
            self._logged = healed
            log.warning("%s", healed)
        if clock.node_s() >= self._asked_s + ASK_EVERY_S:
            self._save()
            self._inquire()

    # --- for clients and operators ---

    @property
    def _name(self) -> str:
        return self._driver.directory.naming.name(self._replica.name)

    @property
    def message(self) -> str | None:
        """Why this node is shut out, and the cure; `None` if it is not."""
        record = self._record
        if self.verdict is ExclusionReason.DAMAGED and (damage := self._driver.healing.damage) is not None:
            return damage.message
        if record is None:
            return None
        cause = _CAUSES[record.verdict].format(address=record.address, cluster_id=record.cluster_id)
        cure = "Stop it; to use its machine again, move its data directory away."
        if record.verdict is ExclusionReason.SECOND_CLUSTER:
            cure = (
                "Save what was written here with `retinue backup --stale`. Then stop it, move its data directory "
                "away, and start it with role=follower. If the other cluster is the wrong one, stop that and restart "
                "this node."
            )
        elif self._driver.directory.naming.is_in_home:
            cure = "Run `retinue leave` on this machine; it can then join anew."
        return f"Node {self._name} {cause}. It serves no data. {cure}"

    @property
    def healed(self) -> str | None:
        """What this node has repaired by itself since its start; `None` if nothing."""
        replica = self._replica
        if not replica.healed or self.verdict:
            return None
        state = "has them again, and votes" if replica.voter else "has no vote until it has fetched them again"
        return _HEALED[replica.healed].format(name=self._name, state=state)

    @property
    def membership_verdict(self) -> ExclusionReason | None:
        """Why this node is shut out; `None` if it is not, or only because its store is damaged."""
        return None if self.verdict is ExclusionReason.DAMAGED else self.verdict

    def refusal(self) -> NotServing:
        """The error for any request for data while `verdict` is set."""
        error, damage = NotServing(self.message or "", shut_out=self.membership_verdict), self._driver.healing.damage
        if damage is not None and damage.kept_version is not None:
            error.fields["kept_version"] = damage.kept_version  # A client does not wait for the owner.
        return error

    # --- asking ---

    def _standing(self) -> Standing | None:
        if self._driver.is_syncing():
            return None
        record, addresses = self._record, {each.name: each.peer_address for each in self._driver.members}
        return standing_of(self._replica, addresses, self.verdict, "" if record is None else record.cluster_id)

    def _snapshot_for(self, caller: Standing) -> SendSnapshot | None:
        replica = self._replica
        is_member = caller.cluster_id == replica.cluster_id and not replica.membership.is_removed(caller.name)
        if not (is_member and replica.may_vote) or self.verdict or self._driver.is_loading:
            return None
        return replica.send_snapshot(caller.name, replica.promised, replica.epochs.get(replica.promised, 0))

    def has_leader(self) -> bool:
        """Whether another node leads and has dialed this one.

        If so, this node is the one that the cluster reaches at its member's address.
        """
        leader = self._replica.heard_leader
        return leader is not None and self._driver.peers.is_dialed_by(leader)

    def _inquire(self) -> None:
        replica, members = self._replica, self._driver.members
        if not replica.cluster_id or self.verdict or self.has_leader():
            return
        if replica.leadership is not None:
            missing = replica.leadership.reach.missing
            members = tuple(each for each in members if missing and each.name in (*missing, replica.name))
        for member in members:
            self._asked_s = clock.node_s()
            if member.name != replica.name:
                self._spawn(member.name, member.peer_address, self._ask(member.name, member.peer_address))
            elif (own := self._standing()) is not None:
                self._check_address(own)

    def _spawn(self, name: str, address: str, work: Coroutine[Any, Any, None]) -> None:
        """Run an inquiry, unless the same one is in flight."""
        key = name, address
        if key in self._tasks or self._driver.peers.inquiries is None:
            work.close()
            return
        task = self._tasks[key] = asyncio.create_task(work, name=f"asking {name}")
        task.add_done_callback(lambda _: self._tasks.pop(key))

    async def _ask(self, name: str, address: str, called: str = "") -> None:
        other, _ = await self._inquiries.ask(name, address)
        if other is not None:
            self._consider(other, called)

    def _check_address(self, other: Standing) -> None:
        if address := other.addresses.get(self._replica.name):
            self._spawn(f"itself as of {other.configured}", address, self._ask_at(address, other))

    async def _ask_at(self, address: str, other: Standing) -> None:
        replica = self._replica
        own = {each.peer_address for each in self._driver.members if each.name == replica.name}
        may_be_own = address in own and not self._driver.peers.is_listening
        occupant, is_own = await self._inquiries.ask(replica.name, address, is_probe=True)
        is_own = is_own or (may_be_own and occupant is None)
        if occupant is not None and (verdict := judge(replica, occupant)):
            self._shut_out(verdict, occupant.authority)
        elif not is_own and not self.has_leader():
            # Without a link to them, the disk that has replaced this one may be the only one to know.
            is_later = occupant is not None and occupant.configured > other.configured
            other = occupant if occupant is not None and is_later else other
            if verdict := judge_address(replica, other, occupant):
                self._shut_out(verdict, other.cluster_id, address, other.configured)

    # --- evidence ---

    def _on_hello(self, hello: Hello) -> str:
        """Check whether an authenticated dialer's cluster supersedes this node's. Returns a refusal, or ""."""
        self._consider(Standing(hello.name, hello.node_id, hello.cluster_id), "")
        is_ended = self.verdict is not None and self.verdict.ends_cluster
        if is_ended and hello.cluster_id in ("", self._replica.cluster_id):
            return self.message or ""
        return self._driver.bootstrap.on_hello(hello)

    def _consider(self, other: Standing, called: str) -> None:
        replica = self._replica
        self._driver.bootstrap.on_inquiry(other, called)
        if verdict := judge(replica, other, called):
            address = other.original or other.addresses.get(other.name, "")
            self._shut_out(verdict, other.authority, address, other.configured)
        elif other.cluster_id == replica.cluster_id and not self.verdict:
            if was_rolled_back(replica, other):
                self._renounce()
            if not self.has_leader() and other.name != replica.name:
                self._check_address(other)

    def _renounce(self) -> None:
        if self._renounced != self._replica.node_id:
            self._renounced = self._replica.node_id
            self._driver.post(Renounced(uuid.uuid4().hex))

    def _shut_out(self, verdict: ExclusionReason, cluster_id: str, address: str = "", configured: int = 0) -> None:
        """Shut this node out for the reason `verdict`, unless it is shut out already.

        Only the verdict `SUPERSEDED` overrides an earlier one.
        """
        if self.verdict is verdict or (self.verdict and verdict is not ExclusionReason.SUPERSEDED):
            return
        self._apply(
            VerdictRecord(verdict, self._replica.cluster_id, printable(cluster_id), printable(address), configured)
        )
        if verdict is ExclusionReason.CLONE:  # The original goes on to promise and acknowledge under their common id.
            self._renounce()

    def _is_readmitted(self, record: VerdictRecord) -> bool:
        replica = self._replica
        is_admitted = replica.may_vote and replica.log.configuration_version > record.configured
        return is_admitted and record.verdict in (ExclusionReason.CLONE, ExclusionReason.REPLACED) and self.has_leader()

    def _apply(self, record: VerdictRecord | None) -> None:
        self._record, self.verdict = record, None if record is None else record.verdict
        self._replica.save_state()  # It will not lead again, so nothing would restore an unsaved trusted prefix.
        self._driver.post(ShutOut(record is not None))
        self._save()
        if record is not None:
            log.error("%s", self.message)
        if record is not None and record.verdict.ends_cluster:
            self._driver.peers.reset_links()

    def _save(self) -> None:
        """Store why this node is shut out, if that has changed. On a full disk, a later tick tries again."""
        record = self._record
        if record == self._stored or (record is None and self._tasks):
            return
        try:
            self._driver.store.set_meta(_META, "" if record is None else msgspec.json.encode(record).decode())
            self._stored = record
        except DiskFull:
            self._asked_s = clock.node_s()
        except StorageError as error:
            self._driver.fail(error)
