"""Replaying what is left of a history, and tracking which keys may be wrong.

A lost version may have written any key. So a key is certain only if a later entry replaces or deletes it, or a later
checkpoint has all of it. A patch, which changes a part of a collection, does not make a key certain.
"""

import heapq
from collections.abc import Iterator
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

from retinue.core.entries import FLUSH_KINDS, CollectionRow, Entry, Row, patched_row
from retinue.core.keyspace.collection import HASH, STREAM, decode_patch
from retinue.core.keyspace.names import is_internal
from retinue.core.keyspace.stream_layout import LAST_ID, Cursor
from retinue.node.storage.rows import slices_of
from retinue.server.backup.incomplete_streams import made_consistent, rewound
from retinue.server.backup.salvage.history import Checkpoint, ReplayPlan


class _Loss(NamedTuple):
    version: int


class _Chunk(NamedTuple):
    """A row of a checkpoint: a string, or a part of a collection."""

    key: str
    row: Row
    is_guessed: bool
    borders_on_loss: bool
    """Whether an adjacent slice is lost, which may have had more of this collection."""


class Replay:
    """Rebuilds the keys at `history.version`. Values of rows corrected by a guess are used only if `with_guesses`."""

    def __init__(self, history: ReplayPlan, *, with_guesses: bool) -> None:
        self.rows: dict[str, Row] = {}
        self.in_doubt: set[str] = set()
        """The keys that may be wrong, including missing ones whose names are known."""
        self.may_lack_keys = False
        """Whether keys may be missing whose names are unknown, and which `in_doubt` therefore cannot list."""
        self.rewound: list[tuple[str, Cursor]] = []
        """The groups that were set back to the start of their stream, each with its key and its earlier cursor."""
        self._with_guesses = with_guesses
        losses = [_Loss(min(last, history.version)) for first, last in history.lost if first <= history.version]
        # Only the last loss matters: it puts every key in doubt that an earlier loss would.
        for event in heapq.merge(history.entries, losses[-1:], history.checkpoints, key=attrgetter("version")):
            if isinstance(event, Entry):
                self._apply(event, is_guessed=event.version in history.guessed)
            elif isinstance(event, Checkpoint):
                self._load(event)
            else:
                self.in_doubt.update(self.rows)
                self.may_lack_keys = True
        for key in [key for key in self.in_doubt if _is_remnant(self.rows.get(key))]:
            del self.rows[key]
        for key in sorted(self.in_doubt & self.rows.keys()):
            self.rows[key], cursors = rewound(made_consistent(self.rows[key]))
            self.rewound += [(key, cursor) for cursor in cursors]
        for name in [*filter(is_internal, self.rows)]:
            del self.rows[name]
        self.in_doubt -= {*filter(is_internal, self.in_doubt)}

    def _keep_only(self, keys: set[str]) -> None:
        self.rows = {key: row for key, row in self.rows.items() if key in keys}
        self.in_doubt &= keys
        self.may_lack_keys = False

    def _apply(self, entry: Entry, *, is_guessed: bool) -> None:
        if entry.kind in FLUSH_KINDS:
            self._keep_only(set())
        for key, row in entry.rows().items():
            if self._has(key, entry.version):  # A checkpoint may include writes after its version.
                continue
            is_whole = row.encoding < HASH or decode_patch(row.value)[0]
            if is_guessed or not (is_whole or key in self.rows):
                self.in_doubt.add(key)
            elif is_whole:
                self.in_doubt.discard(key)
            if self._with_guesses or not is_guessed:
                self._write(key, row)

    def _load(self, checkpoint: Checkpoint) -> None:
        keys = set()
        for key, group in groupby(_chunks(checkpoint), attrgetter("key")):
            keys.add(key)
            chunks = list(group)
            if not any(chunk.is_guessed or chunk.borders_on_loss for chunk in chunks):
                self.rows.pop(key, None)
                self.in_doubt.discard(key)
            elif self._has(key, chunks[0].row.version):
                continue
            else:
                self.in_doubt.add(key)
            for chunk in chunks:
                if self._with_guesses or not chunk.is_guessed:
                    self._write(key, chunk.row)
        if checkpoint.is_complete:
            self._keep_only(keys)

    def _has(self, key: str, version: int) -> bool:
        """Whether the row rebuilt so far for `key` is not in doubt, and already includes the write of `version`."""
        return key in self.rows and self.rows[key].version >= version and key not in self.in_doubt

    def _write(self, key: str, row: Row) -> None:
        if row.deleted:
            self.rows.pop(key, None)
        else:
            self.rows[key] = row if row.encoding < HASH else patched_row(self.rows.get(key), row, is_final=True)


def _chunks(checkpoint: Checkpoint) -> Iterator[_Chunk]:
    """Yield the rows of a checkpoint in order, each with whether it borders on a lost slice.

    Only the last collection of a slice can continue in the next slice, where it is the first row.
    """
    for place, part in zip(checkpoint.slices, slices_of(checkpoint.slices.values(), 0), strict=True):
        follows_loss = place > 0 and place - 1 not in checkpoint.slices
        precedes_loss = place + 1 != checkpoint.count and place + 1 not in checkpoint.slices
        for number, (key, row) in enumerate(part.rows.items(), 1):
            is_at_border = (follows_loss and number == 1) or (precedes_loss and number == len(part.rows))
            yield _Chunk(key, row, place in checkpoint.guessed, is_at_border and row.encoding >= HASH)


def _is_remnant(row: Row | None) -> bool:
    """Whether a row is a collection of which too little is left: no element at all, or a stream without its last id."""
    if not isinstance(row, CollectionRow):
        return False
    return not row.collection.count or (row.encoding == STREAM and LAST_ID not in dict(row.collection.elements()))
