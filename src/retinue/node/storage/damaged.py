"""A store that was found damaged at a start: what is left of it, and the ways to replace it.

If the node's promise and its entries above the trusted prefix are intact, it has forgotten nothing that it has promised
or acknowledged. It only lacks committed state, which any replica can give, so the store is *rebuilt* and the node keeps
its vote. Otherwise the node must *start over* as another node, without a vote.

An only member can do neither if it has lost commits. It goes on with the rest once its owner has accepted the loss.
"""

import dataclasses
import uuid
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from itertools import islice
from pathlib import Path

import msgspec

from retinue.core.entries import HardState, Image, Slice
from retinue.core.events import SaveEntries, SaveSlice
from retinue.core.log import Log
from retinue.core.messages import Snapshot
from retinue.errors import StorageError, StoreDamaged
from retinue.node.storage import format3
from retinue.node.storage.copies import make_way_for_copy
from retinue.node.storage.directory import DataDirectory, OpenReport, SqliteConnection, damaged, is_blank, mapped_errors
from retinue.node.storage.losses import Evidence, needs_consent
from retinue.node.storage.manifest import HIGHEST, LOWEST, weigh
from retinue.node.storage.memory import MemoryStore
from retinue.node.storage.reading import StoredRows, StoreHead, check_database, check_structure, clean_marker, read_head
from retinue.node.storage.rewriting import ReplacementStore
from retinue.node.storage.rows import (
    SELECT_ENTRIES,
    SELECT_SLICE_HEADS,
    SELECT_SLICES_FROM,
    DamagedRow,
    check_order,
    entries_of,
    last_checkpoint,
    slices_of,
)
from retinue.node.storage.wal import connect_read_only, is_empty
from retinue.node.storage.watermark import member_count, read_watermark

_ENTRIES_PER_COMMIT = 64


class DamagedStore(MemoryStore):
    """Stands in for the store while the node serves no data. It holds the directory, and has no key and no vote."""

    head: StoreHead | None = None
    """The store's small tables; `None` if they are damaged too."""
    needed: int | None = None
    """The lowest version that a snapshot must have to rebuild this store; `None` if the store cannot be rebuilt."""
    kept_version: int | None = None
    """The last version that is left, if this is an only member that can go on once its loss is accepted."""
    _has_current_rows = False

    def __init__(self, data_dir: Path, what: str) -> None:
        super().__init__()
        self.what = what
        self.directory = DataDirectory(data_dir)
        self.where = str(self.directory.database)
        self.opened = OpenReport(self.where, fresh=False, clean=False, lost_commits=True, rows_checked=0, damage=what)
        with suppress(StoreDamaged):
            self._examine()
        mark, hard = read_watermark(data_dir), self.hard if self.head is None else self.head.hard
        self.cluster_id = hard.cluster_id if mark is None else mark.cluster_id
        self.member_count = member_count(hard) if mark is None else mark.members
        self.had_lost_commits = hard.lost_commits or (mark is not None and mark.lost_commits)
        """Whether the node had lost commits before this damage, and has not recovered from that yet.

        The copy of the files from that time may then have more data than the present files.
        """
        self.last_in_files = None if mark is None else max(mark.last, hard.trusted)
        """The highest version that these files had, if that is known."""
        self.last_ever = None if self.had_lost_commits else self.last_in_files
        """The highest version that the node ever had, if that is known."""
        hard = hard.after_lost_commits(self.hard.node_id)
        name = hard.name if mark is None else mark.name
        self.hard = msgspec.structs.replace(hard, name=name, trusted=0, floor=0, chain=0, quarantined=False)
        if self.head is not None:
            self._meta = dict(self.head.meta)
        if self.member_count == 1:
            with suppress(StorageError):
                self.kept_version = self._check_files()

    @contextmanager
    def _reading(self) -> Iterator[SqliteConnection]:
        with mapped_errors(self.where), closing(connect_read_only(self.directory.database)) as db:
            yield db

    def _examine(self) -> None:
        with mapped_errors(self.where):
            if is_empty(self.directory.database):
                return
            evidence = Evidence(self.directory)
        with self._reading() as db:
            head = self.head = read_head(db, self.where)
            if head.format == format3.FORMAT or head.hard.quarantined:
                return
            if evidence.has_lost_commits(db, head) or needs_consent(head.hard, has_lost_commits=False):
                return
            if head.manifest is None:  # Then only the checks of an earlier release show that no row is missing.
                check_structure(db, self.where)
                if head.clean not in (None, clean_marker(db)):
                    return
            trusted = head.hard.trusted
            for _ in entries_of(db.execute(SELECT_ENTRIES, (trusted + 1, HIGHEST))):
                pass
            self.needed = trusted
            with suppress(StoreDamaged), mapped_errors(self.where):
                if head.manifest is not None and weigh(db, last=trusted) != head.manifest.trusted_weight:
                    return  # Any entry may be a stale one.
            self._has_current_rows = True
            for entry in entries_of(db.execute(f"{SELECT_ENTRIES} DESC", (LOWEST, trusted))):
                if entry.version != self.needed:
                    return
                self.needed -= 1

    def has_changed(self) -> bool:
        """Whether the files pass the checks of a start by now, or show another loss than before.

        Files may have been put back, and SQLite reports a passing read error as damage too.
        """
        with suppress(StorageError):
            kept_version = self._check_files()
            return kept_version is None or (self.member_count == 1 and kept_version != self.kept_version)
        return False

    def _check_files(self) -> int | None:
        """Check the files as a start does, and return the last version that is left if a loss must be accepted.

        Raises `StorageError` if what is left cannot be used.
        """
        if self._has_lost_everything():
            return 0
        with mapped_errors(self.where):
            evidence = Evidence(self.directory)
        with self._reading() as db:
            head = read_head(db, self.where)
            has_lost_commits = evidence.has_lost_commits(db, head)
            check_database(db, self.where, head)
            if not needs_consent(head.hard, has_lost_commits=has_lost_commits):
                return None
            [(last,)] = db.execute("SELECT max(version) FROM entries")
        return max(head.hard.trusted, last or 0)

    def _has_lost_everything(self) -> bool:
        """Whether only the watermark is left of a cluster that this node has bootstrapped and has to itself.

        Raises `StorageError` if the database is empty otherwise.
        """
        mark = read_watermark(self.directory.path)
        was_alone = mark is not None and mark.is_of_only_leader
        with mapped_errors(self.where):
            has_file = not is_empty(self.directory.database)
        if not has_file:
            if not was_alone:
                raise damaged(self.where, "it is empty")
            return True
        if not was_alone:
            return False
        with self._reading() as db:
            return is_blank(db, self.where) or not read_head(db, self.where).hard.cluster_id

    @contextmanager
    def remains(self) -> Iterator[Image]:
        """What an only member keeps when its loss is accepted. Read it in the block. Raises `StorageError`."""
        if self._has_lost_everything():
            yield Image(HardState("", "leader", 1), {}, (), (), 0)
            return
        with self._reading() as db:
            head = read_head(db, self.where)
            rows = StoredRows(db, head.hard)
            yield Image(head.hard, head.epochs, rows.entries(), rows.slices(), rows.covered)

    def intact_prefix(self) -> Log | None:
        """The state before this store's first bad entry, as a snapshot for another damaged member.

        It helps a member whose bad rows are all older than that entry. If the state begins with a checkpoint, which is
        fuzzy, its checksum chain is unknown, and it is right only after the rest of this node's trusted prefix is
        applied. Raises `StorageError`.
        """
        if self.head is None or not self._has_current_rows:
            return None
        log = None
        with suppress(StoreDamaged), self._reading() as db:
            covered, slices = _last_checkpoint(db)
            log = Log(Image(HardState("", trusted=covered), {}, (), slices, covered))
            for entry in entries_of(db.execute(SELECT_ENTRIES, (covered + 1, self.head.hard.trusted))):
                if entry.version != log.trusted + 1:
                    break
                log.accept(entry)
                log.trust_next()
                log.flushed.clear()
        return log

    # --- replacing it; these methods return whether they have, and raise `StorageError` ---

    def rebuild_alone(self) -> bool:
        """Rebuild the store from its own checkpoint, if the damage is only in what that has made obsolete."""
        if self.head is None or self.needed is None:
            return False
        with suppress(StoreDamaged), self._reading() as db:
            covered, slices = _last_checkpoint(db)
            if self.needed <= covered <= self.head.hard.trusted:
                self._rebuild(db, self.head, covered, None if covered else 0, slices)
                return True
        return False

    def rebuild(self, snapshot: Snapshot, *, has_chain: bool) -> bool:
        """Rebuild the store from another member's snapshot, unless the two histories differ."""
        assert self.head is not None
        head = _with_snapshot(self.head, snapshot)
        with suppress(StoreDamaged), self._reading() as db:
            self._rebuild(db, head, snapshot.trusted, snapshot.chain if has_chain else None, snapshot.slices)
            return True
        return False

    def _rebuild(
        self, db: SqliteConnection, head: StoreHead, base: int, chain: int | None, slices: Iterable[Slice]
    ) -> None:
        """Write the state at version `base`, whose checksum chain may be known, and this node's entries above it."""
        hard = head.hard
        with closing(ReplacementStore(self.directory)) as fresh:
            for part in slices:
                fresh.store.commit([SaveSlice(base, part, is_last=False)])
            fresh.store.commit([SaveSlice(base, Slice(), is_last=True)])
            entries = check_order(entries_of(db.execute(SELECT_ENTRIES, (base + 1, HIGHEST))), base, hard.trusted)
            while chunk := list(islice(entries, _ENTRIES_PER_COMMIT)):
                fresh.store.commit([SaveEntries(chunk)])
                for entry in chunk:
                    if chain is not None and entry.version <= hard.trusted:
                        chain = entry.checksum(chain)
            if chain not in (None, hard.chain):
                raise DamagedRow(f"the history up to version {hard.trusted}", "its checksum is wrong")
            make_way_for_copy(self.directory.path, lost_commits=hard.lost_commits)
            fresh.finish(msgspec.structs.replace(hard, floor=base), head.epochs, head.meta, self.what)
            self.directory.replace_database()

    def start_over(self) -> bool:
        """Replace the damaged store by an empty one, with which the node never bootstraps a new cluster."""
        with mapped_errors(self.where):
            make_way_for_copy(self.directory.path, lost_commits=self.had_lost_commits)  # That may free needed space.
        with closing(ReplacementStore(self.directory)) as fresh:
            self.replace_by(fresh, HardState(uuid.uuid4().hex, lost_commits=True), {})
        return True

    def replace_by(
        self, fresh: ReplacementStore, hard: HardState, meta: Mapping[str, str], *, blames_disk: bool = True
    ) -> None:
        """Finish a store that has no history, put it in the place of this one, and set the damaged files aside."""
        with mapped_errors(self.where):
            make_way_for_copy(self.directory.path, lost_commits=self.had_lost_commits)
        fresh.finish(hard, {}, meta, self.what, blames_disk=blames_disk)
        self.directory.replace_database()

    def close(self) -> None:
        """Release the directory."""
        self.directory.release()


def _last_checkpoint(db: SqliteConnection) -> tuple[int, Iterable[Slice]]:
    """The version and the slices of the last complete checkpoint; without one, the empty state."""
    covered, first, _ = last_checkpoint(db.execute(SELECT_SLICE_HEADS))
    return covered, slices_of(_checkpoint_rows(db, first), first) if covered else ()


def _checkpoint_rows(db: SqliteConnection, first: int) -> Iterator[tuple[object, ...]]:
    """The rows of the checkpoint that begins with slice number `first`."""
    for row in db.execute(SELECT_SLICES_FROM, (first,)):
        yield row
        _number, _version, _place, is_last, *_ = row
        if is_last:
            return
    raise DamagedRow("the checkpoint", "its end is missing")


def _with_snapshot(head: StoreHead, snapshot: Snapshot) -> StoreHead:
    """The hard state and the epochs after a snapshot is installed.

    The node also promises the sender's epoch. Otherwise an earlier leader would take the node's new trusted prefix for
    an acknowledgement of its own entries.
    """
    hard = head.hard
    if snapshot.trusted <= hard.trusted:
        return head
    voting = snapshot.configuration.members.get(hard.name)
    is_voter = hard.voter if voting is None else voting == hard.node_id
    hard = msgspec.structs.replace(
        hard,
        promised=max(hard.promised, snapshot.epoch),
        trusted=snapshot.trusted,
        chain=snapshot.chain,
        configuration=snapshot.configuration,
        configuration_version=snapshot.configuration_version,
        voter=is_voter,
        lost_commits=hard.lost_commits and not is_voter,
    )
    begun = {snapshot.epoch: snapshot.start} if snapshot.start else {}
    return dataclasses.replace(head, hard=hard, epochs=begun | head.epochs)
