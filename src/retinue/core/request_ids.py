"""Request ids: which of them are chosen by the caller, and the table that keeps those after the log has forgotten them.

The log remembers each id for a number of versions (`Log.requests`). That is enough for the prompt retries of an
*automatic* id, which a client has made up for one call. A *chosen* id is also *kept*, until a time has passed.

An entry lists further facts about a request as further ids, each with a number in place of a fingerprint. No client can
send these ids, because they are not ASCII:

* The *stamp* of a chosen id has the time of the write, in seconds since 1970. Only an id with a stamp is kept.
* Two *words* have a result that is a number (`node/writes/numeric.py`). A word that is 0 is left out.

A take-over ignores kept ids: nodes drop them at different times, so they cannot prove that an entry is a repeat. It
need not, because a leader that keeps an id proposes no entry with it.
"""

import re
from collections import deque
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from zlib_ng.zlib_ng import crc32

AUTOMATIC_PREFIX = "~auto~"
AUTOMATIC_SPELLINGS = AUTOMATIC_PREFIX, f'"{AUTOMATIC_PREFIX}'
"""How an automatic id begins. HTTP allows quotes around an id."""

STAMP_SIGN = "\N{SECTION SIGN}"

SHARDS = 16_384
SWEEP_SHARDS, SWEEP_BYTES = 128, 256 << 10
"""One sweep reads no further shard after so many shards or bytes."""

MAX_LINE_OVERHEAD_BYTES = 54
"""The most bytes that a kept id takes beside its text."""

_SAVED_SHARD = re.compile(rf"{STAMP_SIGN}([0-9]{{1,5}})\n")
_VERSION_FIELD = re.compile(r" [0-9a-f]+(?=,\S+\n)")
_NO_REQUEST = 0, 0

type Known = tuple[int, int]
"""The version and the fingerprint of a request."""


def is_automatic(request_id: str) -> bool:
    """Whether a request id needs to be remembered only for prompt retries."""
    return request_id.startswith(AUTOMATIC_SPELLINGS)


def stamp_id(request_id: str) -> str:
    """The id under which an entry lists the time of a request."""
    return request_id + STAMP_SIGN


def word_ids(request_id: str) -> tuple[str, str]:
    """The ids under which an entry lists the two words of a request's result."""
    return f"{request_id}\N{PLUS-MINUS SIGN}0", f"{request_id}\N{PLUS-MINUS SIGN}1"


class KeptRequest(NamedTuple):
    """What is kept of a request."""

    version: int
    fingerprint: int
    words: tuple[int, ...]


class KeptIds:
    """The kept ids of one node.

    They are lines of text, because Python's objects would take three times the memory. A line has the time, the id, and
    in hexadecimal the version, the fingerprint and the words: `1800000000 order-7 2a,9f3c01d2,0,0`.

    A hash of the id selects one of `SHARDS` strings, whose lines are in the order of their versions. So no step takes
    time in proportion to the number of ids, and a shard is saved and loaded without parsing its lines.
    """

    def __init__(self) -> None:
        self.size_bytes = 0
        self._shards: dict[int, str] = {}
        self._sweep_order: deque[int] = deque()
        """The numbers of the shards, beginning with the one that is swept next."""

    def add(self, version: int, fingerprints: Mapping[str, int]) -> None:
        """Keep those ids of an entry that have a stamp.

        A restart replays entries whose ids it has loaded from an incomplete checkpoint. They are not added again.
        """
        for request_id, fingerprint in fingerprints.items():
            if (written_s := fingerprints.get(stamp_id(request_id))) is not None:
                low, high = [fingerprints.get(each, 0) for each in word_ids(request_id)]
                line = f"{written_s:010} {request_id} {version:x},{fingerprint:x},{low:x},{high:x}\n"
                number = _shard_number(request_id)
                shard = self._shards.get(number, "")
                last = _last_version(shard)
                if version > last or (version == last and line not in shard):
                    self._replace(number, shard + line)

    def find(self, request_id: str) -> KeptRequest | None:
        """The last request with this id; `None` if the id is not kept."""
        shard = self._shards.get(_shard_number(request_id), "")
        if (start := shard.rfind(f" {request_id} ")) < 0:
            return None
        numbers = shard[start + len(request_id) + 2 : shard.index("\n", start)]
        version, fingerprint, *words = [int(each, 16) for each in numbers.split(",")]
        return KeptRequest(version, fingerprint, tuple(words))

    def sweep(self, oldest_s: int) -> None:
        """Drop the ids that were written before `oldest_s` from the next few shards."""
        order, oldest, read_bytes = self._sweep_order, f"{max(oldest_s, 0):010}", 0
        for _ in range(min(len(order), SWEEP_SHARDS)):
            shard = self._shards[order[0]]
            lines = shard.splitlines(keepends=True)
            if lines and min(lines) < oldest:
                self._replace(order[0], "".join([line for line in lines if line >= oldest]))
            order.rotate(-1)
            if (read_bytes := read_bytes + len(shard)) >= SWEEP_BYTES:
                break

    def move_to(self, version: int) -> None:
        """Give all kept requests this version, as a recovery does with all keys."""
        for number, shard in self._shards.items():
            self._replace(number, _VERSION_FIELD.sub(f" {version:x}", shard))

    def load(self, saved: Mapping[str, Known], recent: dict[str, Known]) -> None:
        """Take the shards among the `requests` of a slice, and put the other ids into `recent`."""
        for name, known in saved.items():
            if head := _SAVED_SHARD.match(name):
                self._replace(int(head[1]), name[head.end() :])
            else:
                recent[name] = known

    def numbers(self) -> list[int]:
        """The numbers of the shards that are in use."""
        return list(self._shards)

    def saved_shard(self, number: int, upto: int) -> str:
        """A shard as a slice has it, without the requests after version `upto`."""
        shard = self._shards.get(number, "")
        while _last_version(shard) > upto:
            shard = shard[: shard.rfind("\n", 0, -1) + 1]
        return f"{STAMP_SIGN}{number}\n{shard}"

    def _replace(self, number: int, shard: str) -> None:
        if number not in self._shards:
            self._sweep_order.append(number)
        self.size_bytes += len(shard) - len(self._shards.get(number, ""))
        self._shards[number] = shard


def _shard_number(request_id: str) -> int:
    return crc32(request_id.encode()) % SHARDS


def _last_version(shard: str) -> int:
    """The version in the last line of a shard; 0 if it has no line."""
    start = shard.rfind(" ")
    return 0 if start < 0 else int(shard[start + 1 : shard.index(",", start)], 16)


class SavedRequests(Mapping[str, Known]):
    """The `requests` of a checkpoint or snapshot at version `upto`: the recent ids, and the shards of the kept ones.

    A shard is saved as one long id with the version 0, so the store format and the peer protocol need not know of it.
    It is read only when its turn comes, so that no second copy of the kept ids stays in memory.
    """

    def __init__(self, recent: Mapping[str, Known], kept: KeptIds, upto: int) -> None:
        self._recent, self._kept, self._upto = dict(recent), kept, upto
        self._numbers = dict.fromkeys(kept.numbers())

    def __len__(self) -> int:
        return len(self._recent) + len(self._numbers)

    def __iter__(self) -> Iterator[str]:
        yield from self._recent
        for number in self._numbers:
            yield self._kept.saved_shard(number, self._upto)

    def __getitem__(self, name: str) -> Known:
        head = _SAVED_SHARD.match(name)
        if head and int(head[1]) in self._numbers and name == self._kept.saved_shard(int(head[1]), self._upto):
            return _NO_REQUEST
        return self._recent[name]
