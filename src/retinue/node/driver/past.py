"""What a node remembers of the versions that have left its history: when the keys with a prefix last changed.

So a watch can resume from a version of any age, as long as it has missed nothing. The record holds no values and no
keys, only a version for each of a fixed number of slots. A key counts for the slot of each of its first *folders*,
which are its beginnings up to a separator. Folders that share a slot, and versions that were not read, only make a
change seem later than it was.
"""

import re
from collections import Counter
from collections.abc import Iterable
from itertools import islice
from zlib import crc32

import msgspec

from retinue.core.entries import FLUSH_KINDS, Entry
from retinue.core.keyspace.names import PREFIX_LENGTH, is_internal, seems_marked

DEPTH = 3
SLOTS = 512
"""The number of levels of folders that are recorded, and the number of slots for each level."""

_separators = re.compile(r"[/:]").finditer


def _slots(key: str) -> list[int]:
    """The slots of the folders that a key or a prefix begins with. All begin with the empty folder."""
    ends = [0, *(found.end() for found in islice(_separators(key), DEPTH))]
    return [depth * SLOTS + crc32(key[:end].encode()) % SLOTS for depth, end in enumerate(ends)]


def _slots_of_name(name: str) -> set[int]:
    """The slots of a name, which all databases share. A name that seems marked may also be a key itself."""
    return {*_slots(name), *(_slots(name[PREFIX_LENGTH:]) if seems_marked(name) else ())}


class Past(msgspec.Struct):
    """The last change in each slot, among the versions after `begins` and up to `ends`."""

    begins: int = 0
    ends: int = 0
    changed: dict[int, int] = {}

    def unchanged_after(self, prefix: str) -> int:
        """A version after which no key with this prefix has changed, up to `ends`."""
        return min(self.changed.get(slot, self.begins) for slot in _slots(prefix))

    def skip_to(self, version: int, *, may_delete: bool = True) -> None:
        """Record that any key may have changed in `version`.

        If it may have deleted keys, the next version is recorded.
        """
        self.begins = version + 1 if may_delete else version
        self.ends, self.changed = version, {}

    def extend(self, entries: Iterable[Entry]) -> None:
        """Record the entries that follow `ends`.

        A client that has stopped among the changes of a version lists the keys to find the others. A listing shows no
        deletion, so a version that has one among several changes is recorded as the next.
        """
        for entry in entries:
            if entry.kind in FLUSH_KINDS:
                self.skip_to(entry.version)
            else:
                writes = [(_slots_of_name(name), row.deleted) for name, row in entry.writes() if not is_internal(name)]
                deleted = {slot for slots, is_deletion in writes if is_deletion for slot in slots}
                for slot, count in Counter(slot for slots, _ in writes for slot in slots).items():
                    hides_deletion = count > 1 and slot in deleted
                    self.changed[slot] = entry.version + 1 if hides_deletion else entry.version
            self.ends = entry.version
