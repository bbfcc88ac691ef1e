"""Healing a store that was found damaged at a start, from its own checkpoint or from the other members.

Meanwhile the node accepts no link, so it counts as absent. It asks the members for their standings, at the addresses
that it still knows or that callers bring, and takes the first of the ways of `node/storage/damaged.py` that is safe.

If no intact member can help, damaged ones offer each other the state before their first bad entry. An only member that
has lost commits waits for its owner to accept that (`node/storage/consent.py`).

The node also checks its files again after growing pauses, because the damage may have been a passing read error.
"""

import asyncio
import logging
from collections.abc import Callable
from functools import partial

import msgspec

from retinue.core.entries import Configuration
from retinue.core.events import SendSnapshot
from retinue.core.messages import Snapshot
from retinue.core.quorum import number_of, owner_of, promises_needed
from retinue.core.standing import Standing
from retinue.errors import DiskFull, StorageError
from retinue.node.driver.driver import Driver
from retinue.node.driver.healing import MAX_RETRY_S, MIN_RETRY_S
from retinue.node.links.handshake import Hello
from retinue.node.links.inquiry import Inquiries
from retinue.node.storage import consent
from retinue.node.storage.copies import is_failing
from retinue.node.storage.damaged import DamagedStore
from retinue.node.storage.directory import free_bytes, mapped_errors
from retinue.node.storage.wal import size_of
from retinue.plumbing import clock

log = logging.getLogger(__name__)

ASK_EVERY_S = 0.3
CALLERS_WAIT_S = 2.0
"""How long a damaged node waits before it reports `no_source`, that no member can heal it.

The other members call it at least this often.
"""

RECHECK_SHARE = 0.1
"""The checks of a large store take at most this share of the time."""


class Rescue:
    """The attempts of one node to replace its damaged store. Create this before the node starts.

    `continue_after_loss` replaces the store of an only member, once its owner has accepted the loss.

    The node checks its files again after growing pauses. With an `earlier` rescue, these go on from where that stopped.
    """

    def __init__(
        self,
        driver: Driver,
        store: DamagedStore,
        continue_after_loss: Callable[[DamagedStore], None],
        earlier: Rescue | None = None,
    ) -> None:
        self._driver, self._store, self._continue_after_loss = driver, store, continue_after_loss
        self._addresses = {member.name: member.peer_address for member in driver.members}
        self._has_tried_alone = False
        self._differing: set[str] = set()  # the ids of the nodes whose history is not this node's
        self._began_s = clock.node_s()
        self._standing = Standing(driver.name, store.hard.node_id, store.cluster_id, intact=0)
        self._has_offered = False
        self._recheck_pause_s: float = MIN_RETRY_S if earlier is None else earlier._recheck_pause_s
        self._recheck_at_s = self._began_s + self._recheck_pause_s
        self.has_replaced = False
        """Whether the damaged files were set aside."""
        self._inquiries = driver.peers.inquiries = Inquiries(driver.peers, lambda: self._standing, self._on_inquiry)
        driver.peers.on_hello = self._on_hello

    def _is_ours(self, cluster_id: str) -> bool:
        return bool(cluster_id) and self._store.cluster_id in ("", cluster_id)

    def _on_inquiry(self, caller: Standing, _called: str) -> None:
        if self._is_ours(caller.cluster_id):
            self._addresses |= caller.addresses

    def _on_hello(self, hello: Hello) -> str:
        if self._is_ours(hello.cluster_id):
            self._addresses |= {member.name: member.peer_address for member in hello.members}
        return "That node has a damaged store, and takes no part until it has healed: see `retinue doctor`."

    async def run(self) -> None:
        """Return when the directory has a whole store again, or its files must be judged anew."""
        healing, retry_s = self._driver.healing, ASK_EVERY_S
        while not await self._recheck():
            try:
                if self._is_loss_accepted():
                    self.has_replaced = await self._replace(self._accept_loss)
                    return
                if is_failing(self._store.directory.path):
                    healing.obstacle = "failing_disk"
                elif await self._attempt():
                    self.has_replaced = True
                    return
                else:
                    healing.obstacle, retry_s = self._missing_source(), ASK_EVERY_S
            except StorageError as error:
                log.error("%s", error.detail)
                healing.obstacle = "no_space" if isinstance(error, DiskFull) else "failing_disk"
                retry_s = min(4 * retry_s, MAX_RETRY_S)
            await asyncio.sleep(retry_s)

    async def _recheck(self) -> bool:
        """Check the files again if that is due, and return whether they have changed."""
        if (began_s := clock.node_s()) < self._recheck_at_s:
            return False
        has_changed = await _in_thread(self._store.has_changed)
        self._recheck_pause_s = min(2 * self._recheck_pause_s, MAX_RETRY_S)
        self._recheck_at_s = began_s + max(self._recheck_pause_s, (clock.node_s() - began_s) / RECHECK_SHARE)
        return has_changed

    @property
    def _is_alone(self) -> bool:
        return max(self._store.member_count, len(self._addresses)) == 1

    def _is_loss_accepted(self) -> bool:
        """Ask the owner to accept the loss, if that is a cure, and return whether it is accepted."""
        store = self._store
        with mapped_errors(store.where):
            if store.kept_version is None or not self._is_alone:
                consent.forget(store.directory.path)
                return False
            return consent.request(store.directory.path, store.kept_version)

    def _accept_loss(self) -> bool:
        """Replace the store, unless its files have changed since the loss was recorded. Returns whether it has."""
        if self._store.has_changed():
            return False
        log.warning("The loss in %s is accepted: the node goes on as a new cluster.", self._store.where)
        self._continue_after_loss(self._store)
        return True

    def _missing_source(self) -> str | None:
        if self._is_alone:
            return "last_copy"
        return "no_source" if clock.node_s() > self._began_s + CALLERS_WAIT_S else None

    async def _attempt(self) -> bool:
        """Replace the store if that is safe now. Raises `StorageError`."""
        store = self._store
        if not self._has_tried_alone and await self._replace(store.rebuild_alone):
            return True
        self._has_tried_alone = True
        members = await self._ask_members()
        donors = sorted(filter(self._is_donor, members), key=lambda each: each.trusted, reverse=True)
        for donor in donors:
            self._driver.healing.obstacle = None
            snapshot = await self._inquiries.fetch_snapshot(donor, self._addresses[donor.name])
            if snapshot is not None:
                if await self._replace(partial(store.rebuild, snapshot, has_chain=donor.history is None)):
                    return True
                self._differing.add(donor.node_id)
            elif free_bytes(store.directory.path) < size_of(store.directory.database):
                raise DiskFull(f"A snapshot has not arrived whole, and {store.directory.path} has little space for it.")
        if donors:
            return False
        if self._have_everything([each for each in members if each.intact is None]):
            return await self._replace(store.start_over)
        if not self._has_offered and any(each.intact is not None for each in members):
            self._has_offered = True
            await self._offer_prefix()
        return False

    async def _offer_prefix(self) -> None:
        self._driver.healing.obstacle = None
        prefix, head = await asyncio.to_thread(self._store.intact_prefix), self._store.head
        self._began_s = clock.node_s()
        if prefix is None or head is None:
            return
        history = (head.hard.trusted, head.hard.chain) if prefix.covered else None
        self._standing = msgspec.structs.replace(self._standing, intact=prefix.trusted, history=history)
        snapshot = Snapshot(0, 0, prefix.trusted, prefix.chain, Configuration(0), 0)
        self._inquiries.snapshot_for = lambda caller: (
            SendSnapshot(caller.name, snapshot, prefix.state()) if self._is_ours(caller.cluster_id) else None
        )

    async def _replace(self, work: Callable[[], bool]) -> bool:
        self._driver.healing.obstacle = None
        return await _in_thread(work)

    async def _ask_members(self) -> list[Standing]:
        """The standings of this cluster's nodes that are damaged too, or that count this node as a member."""
        own_name, names = self._store.hard.name, list(self._addresses)
        asked = (self._inquiries.ask(name, self._addresses[name], is_probe=True) for name in names)
        found = [
            other
            for name, (other, _) in zip(names, await asyncio.gather(*asked), strict=True)
            if other is not None and other.name == name != own_name and self._is_ours(other.authority)
            if other.intact is not None or (own_name in other.addresses if own_name else other.addresses)
        ]
        for other in found:
            self._addresses = other.addresses | self._addresses
        return found

    def _is_donor(self, other: Standing) -> bool:
        """Whether this node can rebuild its store from a snapshot of the member `other`, and keep its vote."""
        head, needed = self._store.head, self._store.needed
        if head is None or needed is None or other.node_id in self._differing:
            return False
        hard = head.hard
        if other.intact:
            return needed <= other.intact <= hard.trusted and other.history in (None, (hard.trusted, hard.chain))
        if not other.is_voter:
            return False
        if other.trusted <= hard.trusted:
            return other.trusted >= needed
        # A node that has led further than it remembers was set back, which a snapshot would hide.
        is_further = other.promised > hard.promised or other.trusted > (self._store.last_in_files or 0)
        is_own_epoch = owner_of(other.promised, hard.nodes) == number_of(hard.name)
        return other.promised >= max(head.epochs, default=0) and not (is_own_epoch and is_further)

    def _have_everything(self, members: list[Standing]) -> bool:
        """Whether these members have every committed write that this node had."""
        last = self._store.last_ever
        voters = [each for each in members if each.is_voter and each.trusted]
        if any(each.leads or (last is not None and each.trusted >= last) for each in members):
            return True
        needed = [promises_needed(len(each.addresses), each.configuration.write_quorum) for each in voters]
        return bool(voters) and len(voters) >= max(needed)


async def _in_thread(work: Callable[[], bool]) -> bool:
    """Run a method of the store in a thread. A stop waits for it, because it uses the locked directory."""
    working = asyncio.ensure_future(asyncio.to_thread(work))
    try:
        return await asyncio.shield(working)
    finally:
        await asyncio.wait([working])
