"""Canvas: the 128 keys that the live page shows, each as a shade.

The keys `canvas/x,y` have fixed cells in 16 columns and 8 rows. The cells of those that do not exist show the most
recently written other keys: a new key takes the cell of the least recently written one. If the keys `canvas/x,y` leave
less than a row free, the other keys take cells from the end of the grid. A deleted key gives its cell back.
"""

from collections.abc import Callable
from itertools import chain, islice

from zlib_ng.zlib_ng import crc32

from retinue.core.entries import Change, Entry, Row
from retinue.core.keyspace.collection import HASH
from retinue.core.keyspace.names import is_internal
from retinue.core.leader import Leadership
from retinue.server.feed.events import CELLS

COLUMNS = 16
PAINTED = {f"canvas/{cell % COLUMNS},{cell // COLUMNS}": cell for cell in range(CELLS)}

MAX_NEW_KEYS = 2 * CELLS
"""The number of newly written keys that one tick considers."""

MAX_SCANNED_KEYS = 32 * CELLS
"""The most keys that a tick examines, in new entries or in the table, when it looks for keys to show.

The search ends there even if all of them were deleted or internal.
"""


def shade_of(value: bytes) -> int:
    """The shade of a value: the value itself if it is 1, 2 or 3, else one of these by its checksum. 0 means no key."""
    return int(value) if value in (b"1", b"2", b"3") else 1 + crc32(value) % 3


def shade_at(key: str, version: int, written: Row | Change) -> int:
    """The shade of the value that a version has written to `key`. A collection's shade follows from the version."""
    if written.value == b"0" and key in PAINTED:
        return 0
    return shade_of(written.value if written.encoding < HASH else b"%d " % version)


def _packed(bits: list[str]) -> str:
    """One bit per key, as hexadecimal digits."""
    return f"{int(''.join(bits), 2):0{CELLS // 4}x}"


class Canvas:
    """Assigns keys to cells, and reports their shades and replication state."""

    def __init__(self, leadership: Leadership, is_committed: Callable[[int], bool]) -> None:
        self.cells = PAINTED
        """The index of each key's cell in the grid, for the keys that are shown, or would be if they existed."""
        self._leadership = leadership
        self._is_committed = is_committed
        self._other_keys: list[str] = []
        """The keys other than `canvas/x,y` that may be shown, the most recently written one first."""
        self._other_cells: dict[str, int] = {}
        self._written: list[Entry] = []
        self._rows: list[Row | None] = []

    def wrote(self, entries: list[Entry]) -> None:
        """Record newly written entries."""
        self._written = [*self._written[-CELLS:], *entries]

    def refresh(self) -> None:
        """Read the current row of each cell."""
        self._update_other_keys()
        self._rows = [self._newest(key) for key in PAINTED]
        free = [cell for cell, row in enumerate(self._rows) if row is None]
        borrowed = [cell for cell in reversed(range(CELLS)) if self._rows[cell]][: max(COLUMNS - len(free), 0)]
        self._assign_other_cells(free + borrowed)
        for key, cell in self._other_cells.items():
            self._rows[cell] = self._newest(key)
        hidden = {*borrowed} & {*self._other_cells.values()}
        self.cells = {key: cell for key, cell in PAINTED.items() if cell not in hidden} | self._other_cells

    def _newest(self, key: str) -> Row | None:
        return self._leadership.log.newest(key, self._leadership.epoch)

    def _update_other_keys(self) -> None:
        """Put the newly written keys first, drop the deleted ones, and fill up with any older keys."""
        entries, self._written = self._written, []
        written = dict[str, None]()
        scanned = 0
        for entry in reversed(entries):
            contents = entry.contents()
            scanned += len(contents)
            written |= dict.fromkeys(reversed([key for key, value in contents.items() if value is not None]))
            if len(written) >= MAX_NEW_KEYS or scanned >= MAX_SCANNED_KEYS:
                break
        older = islice(self._leadership.log.rows, MAX_SCANNED_KEYS)
        order = dict[str, None]()
        for key in chain(islice(written, MAX_NEW_KEYS), self._other_keys, older):
            if key not in order and key not in PAINTED and not is_internal(key) and self._newest(key) is not None:
                order[key] = None
                if len(order) == CELLS:
                    break
        self._other_keys = [*order]

    def _assign_other_cells(self, cells: list[int]) -> None:
        """Give these cells to the keys that were written last. A key keeps its cell as long as it can."""
        shown, usable = self._other_keys[: len(cells)][::-1], {*cells}
        kept = {key: self._other_cells[key] for key in shown if self._other_cells.get(key) in usable}
        unused = usable - {*kept.values()}
        vacant = (cell for cell in cells if cell in unused)
        self._other_cells = {key: kept[key] if key in kept else next(vacant) for key in shown}

    @property
    def shades(self) -> str:
        """The shades of all cells, as one digit each."""
        keys = {cell: key for key, cell in self.cells.items()}
        rows = enumerate(self._rows)
        return "".join(
            [str(shade_at(keys[i], row.version, row)) if row and not row.deleted else "0" for i, row in rows]
        )

    def acknowledged(self) -> dict[str, str]:
        """For each follower, a bitmap of the keys whose newest version it has acknowledged.

        A follower that has never reported to this leader may have any data, and so may one with another history. Those
        are left out.
        """
        return {
            name: _packed(["1" if row is None or follower.holds(row.version) else "0" for row in self._rows])
            for name, follower in self._leadership.progress.items()
            if follower.has_reported and not follower.diverged
        }

    def pending(self) -> str:
        """Bitmap of the keys whose newest version is not committed."""
        return _packed(["0" if row is None or self._is_committed(row.version) else "1" for row in self._rows])
