"""The three passes of an import.

1. Survey: read all of the source, name what cannot be taken, and keep a digest of each key.
2. Copy: read it again, into the staged store.
3. Verify: read that store back, and compare it with the digests.

`SCAN` gives no snapshot. But if every key is the same in two passes, the copy is the state between them.
"""

import os
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import msgspec

from retinue.core.entries import Row, Slice
from retinue.core.keyspace.collection import (
    CONTAINER_BYTES,
    HASH,
    STREAM,
    Changes,
    decode_patch,
    element_bytes,
    encode_patch,
)
from retinue.core.keyspace.names import Names, new_mark
from retinue.core.keyspace.stream_layout import is_group_field
from retinue.core.keyspace.table import KEY_OVERHEAD_BYTES, TTL_OVERHEAD_BYTES
from retinue.node.limits import StepLimits
from retinue.node.memory import default_max_data_bytes, usable_bytes
from retinue.plumbing.clock import wall_ms
from retinue.plumbing.settings import Settings
from retinue.server.backup.format import FORMAT, NEWEST_VERSION, BackupError, Header
from retinue.server.backup.importing.connection import Connection
from retinue.server.backup.importing.groups import without_times
from retinue.server.backup.importing.keys import CLOCK_SKEW_MS, Content, Key, KeyReader
from retinue.server.backup.importing.missing import HYPERLOGLOG_HEADERS
from retinue.server.backup.importing.obstacles import Obstacles, describe, listing
from retinue.server.backup.importing.server import Server
from retinue.server.backup.reading import OnProgress
from retinue.server.backup.seeding import SLICE_BYTES

TTL_TOLERANCE_MS = 5000
"""How far a key's expiry may differ between the passes. If computed from a remaining TTL, it varies with latency."""

_PROGRESS_KEYS = 500


class _Digest(msgspec.Struct, gc=False):
    """A key as the survey found it."""

    expires_ms: int
    rest: int = 0
    """The hash of the key's content, minus the hashes of its rows that were read back. It ends at 0 if they match."""


class RedisSource:
    """The keys of a running Redis as rows, for a cluster with `nodes` nodes on this machine.

    `stage` takes the name of a pass, and returns the callback for its progress.
    """

    def __init__(
        self,
        connection: Connection,
        settings: Settings,
        nodes: int,
        stage: Callable[[str], OnProgress | None],
        *,
        ignores_changes: bool,
        skips_unsupported: bool = False,
    ) -> None:
        self.header = Header(FORMAT, NEWEST_VERSION, "", 0, wall_ms(), str(connection.url))
        self.names = Names(new_mark(os.urandom))
        self.keys = self.elements = 0
        self.changed: list[str] = []
        """The keys that changed between the passes, each as text for a message."""
        self.hyperloglogs: list[str] = []
        self.obstacles = Obstacles()
        self.warnings: list[str] = []
        self._connection, self._stage, self._ignores_changes = connection, stage, ignores_changes
        self._skips_unsupported = skips_unsupported
        self.server = Server(connection)
        self.server.check_has_all_keys()
        if not ignores_changes:  # Fail before the work, not after it.
            self._check_link(self.server)
        self._digests: dict[str, _Digest] = {}
        limits = StepLimits(settings)
        limits.scale(usable_bytes(nodes))
        self._value_bytes = limits.value_bytes
        max_bytes = settings.max_data_bytes
        self._max_bytes = default_max_data_bytes(settings, nodes) if max_bytes is None else max_bytes
        self._data_bytes = 0
        self._has_late_writes = False
        """Whether the source took a write during the copy, which may have come after its key was read."""

    def rows(self, version: int = 0, progress: OnProgress | None = None) -> Iterator[tuple[str, Row]]:
        """Survey the source, then read it again and yield each key's name with its rows. Raises `BackupError`."""
        for name, row in self._read(version, self._stage("checking")):
            self._digests.setdefault(name, _Digest(row.expires_ms)).rest += _hash(row)
        self.header = msgspec.structs.replace(self.header, taken_ms=wall_ms())
        before = Server(self._connection)
        yield from self._read(version, progress)
        after = Server(self._connection)
        after.check_has_all_keys()
        self.warnings = self.obstacles.messages()
        self._check_link(after)
        self._has_late_writes = after.has_written_since(before)

    def _check_link(self, server: Server) -> None:
        if server.lacks_primary:
            self._fail_or_warn(
                f"{server.url} is a replica without a link to its primary, so it may lack writes.",
                "import the primary, or if that is gone, accept the replica's data with --ignore-changes",
            )

    def _fail_or_warn(self, fault: str, advice: str, consequence: str = "") -> None:
        """Report that the copy may lack a write: raise `BackupError`, or add a warning if changes are ignored."""
        if not self._ignores_changes:
            raise BackupError(f"{fault} Nothing was imported: {advice}.", changed=self.changed)
        self.warnings.append(f"{fault} {consequence}".rstrip())

    def _read(self, version: int, progress: OnProgress | None) -> Iterator[tuple[str, Row]]:
        """Read all keys once, and yield their rows. Beyond the limit on data, it only adds up their sizes."""
        reader, seen = KeyReader(self._connection, self._value_bytes, self.obstacles), set()
        total = sum(reader.server.databases.values())
        self.keys = self.elements = self._data_bytes = 0
        self.hyperloglogs = []
        for key, content in reader.read():
            if (name := self.names.databases[key.database].name_of(key.raw)) in seen:
                continue
            if isinstance(content, bytes) and content.startswith(HYPERLOGLOG_HEADERS):
                self.hyperloglogs.append(describe(key.database, key.raw))
            before = self.keys, self.elements, self._data_bytes
            for number, value in enumerate(self._values(key, content)):
                if not number:
                    self.keys += 1
                    self._data_bytes += len(name) + KEY_OVERHEAD_BYTES + (TTL_OVERHEAD_BYTES if key.expires_ms else 0)
                if progress is not None and (len(value) >= SLICE_BYTES or self.keys % _PROGRESS_KEYS == 1):
                    progress(self.keys, self.keys / max(total, self.keys))
                if not 0 < self._max_bytes < self._data_bytes:
                    seen.add(name)
                    yield name, Row(version, 0, value, key.type, key.expires_ms)
            if (key.database, key.raw) in self.obstacles.left_out:
                # The survey forgets what it has read of this collection, and the copy skips it. If only the copy has
                # found the obstacle, the rows that it has written count as a change.
                self._digests.pop(name, None)
                self.keys, self.elements, self._data_bytes = before
        self._check_fits()

    def _check_fits(self) -> None:
        messages = [] if self._skips_unsupported else self.obstacles.messages()
        if 0 < self._max_bytes < self._data_bytes:
            messages.append(
                f"The data takes {self._data_bytes} bytes on each node, and max_data_bytes is {self._max_bytes}: "
                "repeat the command with a higher --max-data-bytes, or on a machine with more memory for each node."
            )
        if messages:
            start = f"Nothing was imported, because {self._connection.url} has data that the cluster cannot take."
            raise BackupError(" ".join([start, *messages]), unsupported=self.obstacles.described())

    def _values(self, key: Key, content: Content) -> Iterator[bytes]:
        """Yield the values of a key's rows, a string or the chunks of a collection, and add up their sizes."""
        if isinstance(content, bytes):
            self._data_bytes += len(content)
            yield content
            return
        for number, (chunk, size_bytes) in enumerate(_chunks(key.type, content)):
            self.elements += len(chunk)
            self._data_bytes += size_bytes + (0 if number else CONTAINER_BYTES)
            yield encode_patch((not number, chunk))

    def verify_stored(self, slices: Iterable[Slice]) -> None:
        """Compare the store with the survey. Raises `BackupError`, unless changes are ignored."""
        digests, self._digests = self._digests, {}
        progress, rows, different = self._stage("verifying"), 0, set()
        for part in slices:
            for name, row in part.rows.items():
                digest = digests.setdefault(name, _Digest(row.expires_ms))
                digest.rest -= _hash(row)
                if abs(digest.expires_ms - row.expires_ms) > TTL_TOLERANCE_MS:
                    different.add(name)
            if progress is not None and (rows := min(rows + len(part.rows), self.keys)):
                progress(rows, rows / self.keys)
        expired_ms = wall_ms() + CLOCK_SKEW_MS
        different.update(name for name, each in digests.items() if each.rest and not 0 < each.expires_ms <= expired_ms)
        self.changed = [describe(self.names.number_of(name), self.names.key_of(name)) for name in sorted(different)]
        url = self._connection.url
        advice = "stop the writers and repeat the command, or accept an inconsistent copy with --ignore-changes"
        if self.changed:
            fault = f"Keys of {url} changed during the import: {listing(self.changed)}."
            self._fail_or_warn(fault, advice, "They may be outdated, incomplete or missing.")
        if self._has_late_writes:
            self._fail_or_warn(f"{url} took writes during the import, and the copy may lack them.", advice)


def _chunks(type_: int, pages: Iterable[Changes]) -> Iterator[tuple[Changes, int]]:
    """Regroup a collection's pages into chunks of about `SLICE_BYTES`, each with the memory that it takes on a node."""
    chunk, size_bytes = {}, 0
    for page in pages:
        for field, value in page.items():
            chunk[field] = value
            if (size_bytes := size_bytes + element_bytes(type_, field, value)) >= SLICE_BYTES:
                yield chunk, size_bytes
                chunk, size_bytes = {}, 0
    if chunk:
        yield chunk, size_bytes


def _hash(row: Row) -> int:
    """Hash a row. The sum over a collection's rows does not depend on how the elements are spread over them."""
    elements: Iterable[Any] = decode_patch(row.value)[1].items() if row.encoding >= HASH else [row.value]
    if row.encoding == STREAM:
        elements = [without_times(*each) if is_group_field(each[0]) else each for each in elements]
    return sum([hash(encode_patch((row.encoding, element))) for element in elements])
