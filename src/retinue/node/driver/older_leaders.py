"""Long steps under a leader before `WATCHER_PROTOCOL`, which does not listen to the watchers of its followers.

Such a leader hears only what the event loop sends. So a follower announces a large entry before it saves or applies it.
"""

from __future__ import annotations

import re
from base64 import b64decode
from collections.abc import Callable, Iterable

from retinue.core.collection import HASH
from retinue.core.entries import Entry, Kind
from retinue.core.events import Event, Received
from retinue.core.messages import Append, Heartbeat, Seal, Snapshot
from retinue.core.replica import Replica
from retinue.core.sizes import LARGE_BYTES, SMALL_BYTES

LARGE_CHANGES = 20_000
"""An entry with about this many keys and elements takes as long as one of `LARGE_BYTES`."""

# The first nine bytes of a patch with more than 15 changes, as a batch has them.
_PATCH_HEAD = re.compile(rb'"base64":"(ks[LP][ef][A-Za-z0-9+/]{8})')
_COUNT_BYTES = {0xDE: 2, 0xDF: 4}  # MessagePack's two kinds of longer maps
_NOT_KEYS = (b'\\":', b'"text":', b'"base64":', b'"expires_ms":')


class OlderLeaders:
    """The large entries that older leaders have sent to one node."""

    def __init__(self, replica: Replica, announce: Callable[[], None]) -> None:
        self.large_version = 0
        """The last version of such an entry that may not be applied yet; 0 if there is none."""
        self._replica, self._announce = replica, announce

    def on_entries(self, entries: Iterable[Entry]) -> None:
        """Announce a step if one of these entries, which have just arrived, is large."""
        for entry in filter(is_large, entries):
            self.large_version = max(self.large_version, entry.version)
            self._announce()

    def on_event(self, event: Event) -> None:
        """Announce a step if this event may apply a large entry, or have it sent to a candidate."""
        trusted = self._replica.log.trusted
        if trusted >= self.large_version:
            self.large_version = 0
        elif isinstance(event, Received):
            match event.message:
                case Append(commit=version) | Heartbeat(commit=version) if version > trusted:
                    self._announce()
                case Seal() | Snapshot():
                    self._announce()


def is_large(entry: Entry) -> bool:
    """Whether an entry has many bytes or changes. It is not decoded, because that may be a long step already."""
    value = entry.value
    if not SMALL_BYTES <= len(value) < LARGE_BYTES:
        return len(value) >= LARGE_BYTES
    if entry.kind != Kind.BATCH:
        return entry.encoding >= HASH and _changes_in(value) >= LARGE_CHANGES
    changes = value.count(b'":') + sum(_changes_in(b64decode(head)) for head in _PATCH_HEAD.findall(value))
    return changes >= LARGE_CHANGES and changes - sum(map(value.count, _NOT_KEYS)) >= LARGE_CHANGES


def _changes_in(patch: bytes) -> int:
    """The number in the head of an encoded patch; 0 for up to 15."""
    return int.from_bytes(patch[3 : 3 + _COUNT_BYTES.get(patch[2], 0)])
