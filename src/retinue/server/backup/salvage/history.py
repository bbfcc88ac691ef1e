"""Putting the remains of a store in order: its log, its checkpoints, and the versions that are lost.

A right checksum shows that a row was written, but not that it is the last entry of its version: a later leader may have
replaced it, on a page that is gone. A version counts as lost if that may have happened.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial, reduce
from itertools import groupby, pairwise
from operator import attrgetter

from retinue.core.entries import Entry, HardState
from retinue.core.takeover import began_below
from retinue.node.storage import format3
from retinue.server.backup.salvage.guessing import guess_entry, guess_slice
from retinue.server.backup.salvage.pages import Record
from retinue.server.backup.salvage.remains import Remains
from retinue.server.backup.untrusted import taken_over


@dataclass
class Checkpoint:
    """The slices that are left of one checkpoint, which held all keys at `version`."""

    version: int
    slices: dict[int, Record] = field(default_factory=dict)
    """The rows of the slices, by their position in the checkpoint."""
    guessed: set[int] = field(default_factory=set)
    count: int | None = None
    """The number of slices that the checkpoint had; `None` if its last slice is lost."""

    @property
    def is_complete(self) -> bool:
        """Whether all slices are left, so that the checkpoint names all keys."""
        return len(self.slices) == self.count


class ReplayPlan:
    """The checkpoints and entries of a damaged store to replay, and the versions that are lost."""

    def __init__(self, remains: Remains) -> None:
        self._remains = remains
        self.hard = remains.newest_state() or HardState("", trusted=max(remains.entries, default=0))
        # Free pages have older rows, which would bring deleted keys back. Format 3 keeps its state below the floor.
        floor = 0 if remains.format == format3.FORMAT else (remains.database_state or self.hard).floor
        checkpoints = _checkpoints(remains, floor)
        start = max([floor, *(each.version for each in checkpoints if each.is_complete and not each.guessed)])
        self.checkpoints = [each for each in checkpoints if each.version >= start]
        damaged = (rows for at, rows in remains.damaged_entries.items() if at > start and at not in remains.entries)
        self.guessed = {entry.version: entry for entry in map(guess_entry, damaged) if entry is not None}
        found = remains.entries | self.guessed
        ordered = (found[at] for at in sorted(found) if at > floor and found[at].epoch)
        self._log = {entry.version: entry for entry in _without_ghosts(ordered, remains.epochs)}
        deleted = remains.deleted & self._log.keys()  # These count as lost, because damage can look like a deletion.
        for version in deleted:
            del self._log[version]
        self.entries = self._applied(start)
        self.version = max([start, *self._log, *(each.version for each in checkpoints)])
        """The last version that is left."""
        end = self._recorded_end()
        self.is_end_known = end is not None and not self.hard.lost_commits
        last = max(self.version, self.hard.trusted, end or 0, *deleted)
        covered = max([each.version for each in checkpoints if each.is_complete], default=0)
        uncertain = self._replaceable() | remains.ambiguous
        if remains.format == format3.FORMAT:
            uncertain.add(self.hard.floor)  # Up to there, a lost row looks like a compacted one.
        certain = [covered, *(at for at in self._log if at > covered and at not in uncertain), last + 1]
        self.lost = [(before + 1, after - 1) for before, after in pairwise(certain) if after > before + 1]
        """The first and last version of each range that neither the log nor a complete checkpoint has."""

    def _applied(self, start: int) -> list[Entry]:
        # A take-over fills every hole, and a node that awaits a snapshot has a vast one before its first entry.
        trusted = max(self.hard.trusted, start, min(self._log, default=0) - 1)
        prefix = [entry for version, entry in self._log.items() if version <= trusted]
        above = [entry for version, entry in self._log.items() if version > trusted]
        requests = {id_: (entry.version, 0) for entry in prefix for id_ in entry.request_ids()}
        merged = taken_over(HardState("", trusted=trusted), self._remains.epochs, above, requests)
        return [entry for entry in prefix if entry.version > start] + merged

    def _recorded_end(self) -> int | None:
        """The version at which the store's log ended, according to the store's own records; `None` if they do not tell.

        The sources are the watermark file, unless that is stale, and the number of entries at a clean shutdown.
        """
        remains, hard = self._remains, self.hard
        in_database = [at for at, entry in remains.database_entries.items() if self._log.get(at) is entry]
        reached = max([remains.database_state.trusted if remains.database_state else 0, *in_database])
        end = None if remains.watermark is None or remains.watermark.last < reached else remains.watermark.last
        has_hole = sum(version > hard.trusted for version in self._log) < self.version - hard.trusted
        if remains.closed_with is not None and remains.database_state and not has_hole:
            return max(end or 0, remains.database_state.floor + remains.closed_with)
        return end

    def _replaceable(self) -> set[int]:
        """The versions whose surviving entry may have been replaced by a later leader.

        Such an entry is from an earlier epoch than the one in which the node trusted its version, and no checksum chain
        confirms it.
        """
        remains, versions = self._remains, list(self._log)
        states = sorted(remains.states, key=lambda hard: (hard.trusted, hard.promised)) or [self.hard]
        epoch = max([self.hard.promised, *remains.epochs])
        found = {at for at in versions if at > self.hard.trusted and self._log[at].epoch < epoch}
        for before, after in pairwise([HardState(""), *states]):
            between = versions[bisect_right(versions, before.trusted) : bisect_right(versions, after.trusted)]
            older = [at for at in between if self._log[at].epoch < after.promised]
            if older and reduce(lambda chain, at: self._log[at].checksum(chain), between, before.chain) != after.chain:
                found.update(older)
        settled = (remains.database_state or states[0]).trusted  # The database file has one image of each page.
        return {
            at
            for at in found
            if at > settled or not (at in self.guessed or self._log[at] is remains.database_entries.get(at))
        }


def _without_ghosts(entries: Iterable[Entry], epochs: dict[int, int]) -> Iterator[Entry]:
    """Leave out the entries that a later epoch proves uncommitted.

    These ghosts are the last entries of their epoch, so bisection finds them. Testing each entry would be slow.
    """
    for _, group in groupby(entries, attrgetter("epoch")):
        run = list(group)
        yield from run[: bisect_right(run, False, key=partial(began_below, epochs))]


def _checkpoints(remains: Remains, floor: int) -> list[Checkpoint]:
    found: dict[tuple[int, int], Checkpoint] = {}
    for (number, version, place), read in sorted((remains.damaged_slices | remains.slices).items()):
        is_intact = (number, version, place) in remains.slices
        if version >= floor and (record := read if is_intact else guess_slice(read)):
            checkpoint = found.setdefault((version, number - place), Checkpoint(version))
            checkpoint.slices[place] = record
            if not is_intact:
                checkpoint.guessed.add(place)
            _, _, _, is_last, _, _ = record
            if is_last:
                checkpoint.count = place + 1
    return [found[key] for key in sorted(found)]
