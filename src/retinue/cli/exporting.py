"""Reads the records of an export at one version. They wait on the disk, because a later page may change them."""

import heapq
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import zip_longest

import msgspec

from retinue.client.listing import Attempts
from retinue.client.records import RecordsClient, RecordsResponse
from retinue.errors import Compacted, RetinueError
from retinue.server.backup.reading import OnProgress

_SCHEMA = """
PRAGMA journal_mode = OFF;
CREATE TABLE pages (after TEXT, last_key TEXT, lines BLOB);
CREATE TABLE changes (key TEXT PRIMARY KEY, line BLOB);
"""

_NULL = b"null"


class _Head(msgspec.Struct, gc=False):
    """The fields of a record that decide whether, and where, an export has it."""

    key: str
    expires_ms: int = 0


_decode_head = msgspec.json.Decoder(_Head).decode


class Export:
    """The pages of an export that have arrived, and the changes to them, in an empty temporary database."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        database.executescript(_SCHEMA)
        self.left_out: dict[str, str] = {}
        """The sentences on the keys that no record can hold: by key, or by themselves if the key is no text."""
        self.other_databases: list[int] = []
        """The other databases that have keys with the prefix."""
        self.version: int | None = None
        """The version that the records show; `None` if that is not known."""
        self._time_ms = 0

    def read(self, client: RecordsClient, prefix: str, progress: OnProgress | None) -> None:
        """Read all pages. Raises `Compacted` if the leader cannot give the changes between two of them."""
        after, count = "", 0
        for page in client.pages(prefix):
            self._add(after, page)
            self.version, self._time_ms = None if client.may_mix_versions else page.version, page.time_ms
            self.other_databases = page.other_databases
            after, count = page.next or "", count + len(page.records)
            if progress is not None:
                progress(count, None)

    def _add(self, after: str, page: RecordsResponse) -> None:
        self._database.execute("INSERT INTO pages VALUES (?, ?, ?)", (after, page.next, b"\n".join(page.records)))
        changed = page.changed or {}
        changes = ((key, bytes(record)) for key, record in changed.items())
        self._database.executemany("REPLACE INTO changes VALUES (?, ?)", changes)
        for key in self.left_out.keys() & changed.keys():
            del self.left_out[key]
        self.left_out |= {key or sentence: sentence for key, sentence in zip_longest(page.too_large, page.left_out)}

    def chunks(self) -> Iterator[bytes]:
        """The records in the order of their keys. Each chunk is one or more lines, without the last line break."""
        for after, last_key, lines in self._database.execute("SELECT * FROM pages ORDER BY rowid"):
            within = "FROM changes WHERE key > ? AND key <= ?"
            bounds = after, b"" if last_key is None else last_key  # SQLite sorts a blob after every text.
            changed = {key for (key,) in self._database.execute(f"SELECT key {within}", bounds)}
            if changed or b'"expires_ms":' in lines:
                changes = self._database.execute(f"SELECT line {within} AND line != ? ORDER BY key", (*bounds, _NULL))
                yield from self._merged(lines.splitlines(), changed, changes)
            elif lines:
                yield lines

    def _merged(self, lines: list[bytes], changed: set[str], changes: Iterator[tuple[bytes]]) -> Iterator[bytes]:
        """The lines of a page, with the `changed` keys replaced by their `changes`, and without expired values."""
        kept = [(head, line) for line in lines if (head := _decode_head(line)).key not in changed]
        replacements = ((_decode_head(line), line) for (line,) in changes)
        for head, line in heapq.merge(kept, replacements, key=lambda record: record[0].key):
            if not 0 < head.expires_ms <= self._time_ms:
                yield line


@contextmanager
def exported(client: RecordsClient, prefix: str, progress: OnProgress | None) -> Iterator[Export]:
    """Read all records with a prefix, and keep them for the block. An export that outlives the history begins again."""
    attempts = Attempts()
    try:
        while True:
            # SQLite keeps a database without a name in a private file that no path leads to, and caches 2 MB of it.
            with closing(sqlite3.connect("")) as database:
                export = Export(database)
                try:
                    export.read(client, prefix, progress)
                except Compacted as error:
                    attempts.count_failure(error)
                else:
                    yield export
                    return
    except sqlite3.OperationalError as error:
        raise RetinueError(
            f"The export cannot keep its records in a temporary file ({error}): set TMPDIR to a folder with room for "
            "all of them."
        ) from None
