"""The picture of the data on the live page: 128 keys, each with a shade.

They are the keys `canvas/x,y` of 16 columns and 8 rows. If none of them is there, they are the keys written last: a new
key takes the place of the key that was written longest ago.
"""

from __future__ import annotations

from zlib_ng.zlib_ng import crc32

from retinue.core.entries import Entry, Row
from retinue.core.leader import Leadership
from retinue.live.events import CELLS

COLUMNS = 16
PAINTED = {f"canvas/{place % COLUMNS},{place // COLUMNS}": place for place in range(CELLS)}


def shade_of(value: bytes) -> int:
    """The value itself if it is a number from 0 to 3, else two bits of its checksum."""
    return int(value) if value in (b"0", b"1", b"2", b"3") else crc32(value) & 3


def _packed(bits: list[str]) -> str:
    """One bit a key, as hexadecimal digits."""
    return f"{int(''.join(bits), 2):0{CELLS // 4}x}"


class Canvas:
    """Which keys are shown, and where. `places` has the place of each key, in the order in which they were written."""

    def __init__(self, leadership: Leadership) -> None:
        self.places = PAINTED
        self._leadership = leadership
        self._recent: dict[str, int] = {}
        self._written: list[Entry] = []
        self._rows: list[Row | None] = []

    def wrote(self, entries: list[Entry]) -> None:
        """These entries were written."""
        self._written = [*self._written[-CELLS:], *entries]

    def look(self) -> None:
        """Take a picture of this moment."""
        self._place_recent()
        newest = self._leadership.log.newest
        self._rows = [newest(key) for key in PAINTED]
        if any(self._rows) or not self._recent:
            self.places = PAINTED
            return
        self.places = self._recent
        self._rows = [None] * CELLS
        for key, place in self._recent.items():
            self._rows[place] = newest(key)

    def _place_recent(self) -> None:
        written, self._written = self._written, []
        recent, keys = self._recent, dict[str, None]()
        for entry in reversed(written):
            keys |= dict.fromkeys(reversed([*entry.contents()]))
            if len(keys) >= CELLS:
                break
        for key in reversed([*keys][:CELLS]):
            place = recent.pop(key, None)
            if place is None:
                place = len(recent) if len(recent) < CELLS else recent.pop(next(iter(recent)))
            recent[key] = place

    @property
    def shades(self) -> str:
        """One digit a key."""
        return "".join([str(0 if row is None or row.deleted else shade_of(row.value)) for row in self._rows])

    def held(self, follower: str) -> str:
        """Which keys a follower has as new as the leader."""
        holds = self._leadership.progress[follower].holds
        return _packed(["1" if row is None or holds(row.version) else "0" for row in self._rows])

    def pending(self) -> str:
        """Which keys are not committed in their newest version."""
        is_committed = self._leadership.replica.is_committed
        return _packed(["0" if row is None or is_committed(row.version) else "1" for row in self._rows])
