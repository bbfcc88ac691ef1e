"""Canvas: the 128 keys that the live page shows, each as a shade.

They are the keys `canvas/x,y` in 16 columns and 8 rows. If none of those exists, they are the most recently written
keys: a new key takes the cell of the least recently written one.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from zlib_ng.zlib_ng import crc32

from retinue.core.collection import HASH
from retinue.core.entries import Change, Entry, Row
from retinue.core.leader import Leadership
from retinue.core.names import is_internal
from retinue.live.events import CELLS

COLUMNS = 16
PAINTED = {f"canvas/{cell % COLUMNS},{cell // COLUMNS}": cell for cell in range(CELLS)}


def shade_of(value: bytes) -> int:
    """The value itself if it is a number from 0 to 3, else two bits of its checksum."""
    return int(value) if value in (b"0", b"1", b"2", b"3") else crc32(value) & 3


def shade_at(version: int, written: Row | Change) -> int:
    """The shade of what a version has written. That of a collection follows from the version."""
    return shade_of(written.value if written.encoding < HASH else b"%d " % version)


def _packed(bits: list[str]) -> str:
    """One bit per key, as hexadecimal digits."""
    return f"{int(''.join(bits), 2):0{CELLS // 4}x}"


class Canvas:
    """Assigns keys to cells, and reports their shades and replication state."""

    def __init__(self, leadership: Leadership, is_committed: Callable[[int], bool]) -> None:
        self.cells = PAINTED
        """The cell of each key that is shown; recent keys are in the order in which they were written."""
        self._leadership = leadership
        self._is_committed = is_committed
        self._recent: dict[str, int] = {}
        self._written: list[Entry] = []
        self._rows: list[Row | None] = []

    def wrote(self, entries: list[Entry]) -> None:
        """Record newly written entries."""
        self._written = [*self._written[-CELLS:], *entries]

    def refresh(self) -> None:
        """Read the current row of each cell."""
        self._assign_recent()
        newest = partial(self._leadership.log.newest, epoch=self._leadership.epoch)
        self._rows = [newest(key) for key in PAINTED]
        if any(self._rows) or not self._recent:
            self.cells = PAINTED
            return
        self.cells = self._recent
        self._rows = [None] * CELLS
        for key, cell in self._recent.items():
            self._rows[cell] = newest(key)

    def _assign_recent(self) -> None:
        written, self._written = self._written, []
        recent, keys = self._recent, dict[str, None]()
        for entry in reversed(written):
            keys |= dict.fromkeys(reversed([*entry.contents()]))
            if len(keys) >= CELLS:
                break
        for key in reversed([key for key in keys if not is_internal(key)][:CELLS]):
            cell = recent.pop(key, None)
            if cell is None:
                cell = len(recent) if len(recent) < CELLS else recent.pop(next(iter(recent)))
            recent[key] = cell

    @property
    def shades(self) -> str:
        """One digit per key."""
        return "".join([str(0 if row is None or row.deleted else shade_at(row.version, row)) for row in self._rows])

    def held(self, follower: str) -> str:
        """Bitmap of the keys whose newest version the follower has."""
        holds = self._leadership.progress[follower].holds
        return _packed(["1" if row is None or holds(row.version) else "0" for row in self._rows])

    def pending(self) -> str:
        """Bitmap of the keys whose newest version is not committed."""
        return _packed(["0" if row is None or self._is_committed(row.version) else "1" for row in self._rows])
