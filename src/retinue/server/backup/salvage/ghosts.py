"""Finding the ghosts that a node has deleted, and that are left in free pages and old WAL frames.

A follower deletes them before it stores the start of the new epoch, so the table of epochs does not always show them.
"""

from collections.abc import Iterable
from contextlib import suppress

import msgspec

from retinue.core.entries import Entry
from retinue.node.storage.manifest import decode_state_row
from retinue.node.storage.rows import DamagedRow, entries_of, text_checksum
from retinue.node.storage.watermark import Watermark
from retinue.server.backup.salvage.pages import Pages


def deleted_ghosts(entries: Iterable[Entry], mark: Watermark, pages: Pages) -> set[int]:
    """The versions of the untrusted entries of earlier epochs that the current log lacks, although it is complete."""
    candidates = [entry for entry in entries if entry.version > mark.trusted and entry.epoch < mark.promised]
    if not candidates or mark.lost_commits or (epochs := _untrusted_epochs(mark, pages)) is None:
        return set()
    return {entry.version for entry in candidates if epochs.get(entry.version) != entry.epoch}


def _untrusted_epochs(mark: Watermark, pages: Pages) -> dict[int, int] | None:
    """The epoch of each untrusted version on the current pages; `None` if these pages disagree with the watermark."""
    epochs: dict[int, int] = {}
    manifest = None
    for readings in pages.current_cells():
        with suppress(DamagedRow, ValueError, msgspec.DecodeError):
            match next(readings, None):
                case [int(version), _, _, _, _, _, _, _, _] as record if version > mark.trusted:
                    (entry,) = entries_of([record])
                    epochs[version] = entry.epoch
                case [b"state", bytes(value), checksum] if text_checksum("state", value.decode()) == checksum:
                    _, manifest = decode_state_row(value.decode())
    if manifest is None or manifest.serial != mark.serial:
        return None
    weight = manifest.trusted_weight + sum(epoch + 1 for epoch in epochs.values())
    return epochs if weight == mark.weight else None
