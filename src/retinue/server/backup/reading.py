"""Reading and verifying a backup in one pass, so that it may come from a pipe.

A shell or an editor may have changed the line endings, added blank lines, or saved it as UTF-16: the checksum is of the
lines, and so proves that nothing else changed.
"""

import gzip
import hashlib
import os
import re
import sys
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TextIO

import msgspec
from msgspec import UNSET

from retinue.core.entries import Row
from retinue.core.keyspace.names import Names, new_mark
from retinue.plumbing.settings import MIB, VALUE_BYTES_MAX
from retinue.server.backup.format import (
    COLLECTIONS_VERSION,
    FORMAT,
    FORMAT_VERSION,
    GROUPS_VERSION,
    NEWEST_VERSION,
    BackupError,
    ChunkRecord,
    Header,
    KeyRecord,
    Trailer,
)
from retinue.server.backup.text_files import as_text

STDIN = Path("-")

OnProgress = Callable[[int, float | None], None]
"""A callback for progress. It gets the number of keys so far, and the fraction that is done if that is known."""

_PROGRESS_KEYS = 4096
_HEADER_CHARACTERS = 1 << 16
_LINE_CHARACTERS = 6 * VALUE_BYTES_MAX + MIB  # JSON escapes a control character with six.
_seems_exported = re.compile(rb'\{.*"value"\s*:').match
"""Whether a line begins like a record of an export. No record of a backup has this field."""

_decode_record = msgspec.json.Decoder(KeyRecord).decode
_decode_chunk = msgspec.json.Decoder(ChunkRecord).decode


class BackupSummary(msgspec.Struct, frozen=True):
    """What a verified backup holds."""

    header: Header
    keys: int


class Reader:
    """An open backup. Its rows are verified only once `rows` has reached the end without an error."""

    def __init__(self, name: str, text: TextIO, fraction: Callable[[], float | None]) -> None:
        self._name, self._text, self._fraction = name, text, fraction
        self._digest = hashlib.sha256()
        self._line = 0
        self._line_characters = _LINE_CHARACTERS
        self._unfinished: ChunkRecord | None = None
        """The last record that was read, if more records of its collection must follow."""
        self._known_parts: set[bytes] = set()
        """A field for each group, consumer and pending entry that has been read of the current stream."""
        self.names = Names(new_mark(os.urandom))
        """Gives each key its stored name. The mark is new and random, so no key of the backup begins with it."""
        self.keys = 0
        self.elements = 0
        """The number of elements in all collections so far."""
        with self._explaining():
            self.header = self._read_header()
        if self.header.format_version >= COLLECTIONS_VERSION:
            self._line_characters *= 2  # An element has a field and a value.

    def rows(self, version: int = 0, progress: OnProgress | None = None) -> Iterator[tuple[str, Row]]:
        """Each key's name with its row, which gets this `version`; a collection has a row for each chunk.

        Raises `BackupError`.
        """
        with self._explaining():
            while text := self._read_line():
                if not (line := text.strip().encode()):
                    continue
                try:
                    record = self._decode(line)
                except msgspec.MsgspecError:
                    if self._is_trailer(line):
                        return
                    if not text.endswith("\n"):
                        break
                    raise
                self._digest.update(line + b"\n")
                is_continued = self._count(record)
                if progress is not None and (is_continued or self.keys % _PROGRESS_KEYS == 0):
                    progress(self.keys, self._fraction())
                stored = record.stored() if isinstance(record, KeyRecord) else self._stored_chunk(record)
                key = record.key.encode() if isinstance(record.key, str) else record.key.base64
                yield self.names.databases[record.db].name_of(key), Row(version, 0, *stored, record.expires_ms)
            raise EOFError

    def verify(self, progress: OnProgress | None = None) -> BackupSummary:
        """Read the backup to its end, and verify its checksum. Raises `BackupError`."""
        for _ in self.rows(progress=progress):
            pass
        return BackupSummary(self.header, self.keys)

    def _decode(self, line: bytes) -> KeyRecord | ChunkRecord:
        record = _decode_record(line)
        if self.header.format_version >= COLLECTIONS_VERSION and record.text is record.json is record.base64 is UNSET:
            return _decode_chunk(line)
        return record

    def _stored_chunk(self, record: ChunkRecord) -> tuple[bytes, int]:
        if record.entries_added and self.header.format_version < GROUPS_VERSION:
            raise ValueError(f"key {record.key!r} has counters, which need format {GROUPS_VERSION}")
        if not record.offset:
            self._known_parts.clear()
        return record.stored(self._known_parts)

    def _count(self, record: KeyRecord | ChunkRecord) -> bool:
        """Return whether a record continues a collection, and count its key if not. Raises `ValueError` at a gap."""
        chunk = record if isinstance(record, ChunkRecord) else None
        is_continued = chunk is not None and self._unfinished is not None and chunk.follows(self._unfinished)
        if not is_continued:
            self._check_finished()
            if chunk is not None and chunk.offset:
                raise ValueError(f"key {chunk.key!r} lacks the elements before {chunk.offset}")
            self.keys += 1
            self.elements += 0 if chunk is None else chunk.count
        self._unfinished = chunk if chunk is not None and chunk.end < chunk.count else None
        return is_continued

    def _check_finished(self) -> None:
        if (last := self._unfinished) is not None:
            raise ValueError(f"key {last.key!r} ends after {last.end} of its {last.count} elements")

    def _read_line(self) -> str:
        """The next line; empty at the end. Raises `ValueError` before an endless line can fill the memory."""
        self._line += 1
        chunks, limit = [self._text.readline(MIB)], self._line_characters
        while len(chunks[-1]) == MIB and chunks[-1][-1] not in "\n\0" and len(chunks) * MIB <= limit:
            chunks.append(self._text.readline(MIB))
        if chunks[-1].endswith("\0"):
            raise ValueError("zero bytes, as an interrupted download leaves them")
        if len(chunks) * MIB > limit:
            raise ValueError("it is longer than any key and value")
        return "".join(chunks)

    def _read_header(self) -> Header:
        line = b""
        while not line:
            if not (text := self._text.readline(_HEADER_CHARACTERS)):
                raise BackupError(f"{self._name} is empty: use another backup.")
            self._line += 1
            line = text.strip().encode(errors="replace")
        fields = None
        with suppress(msgspec.MsgspecError):
            fields = msgspec.json.decode(line)
        if not isinstance(fields, dict) or fields.get("format") != FORMAT:
            raise self._no_header(line)
        if isinstance(found := fields.get("format_version"), int) and not FORMAT_VERSION <= found <= NEWEST_VERSION:
            raise BackupError(
                f"{self._name} has backup format {found}, and this release reads formats {FORMAT_VERSION} to "
                f"{NEWEST_VERSION}: use the release that wrote it, or a later one."
            )
        self._digest.update(line + b"\n")
        return msgspec.convert(fields, Header)

    def _no_header(self, line: bytes) -> BackupError:
        if _seems_exported(line):
            return BackupError(
                f"{self._name} is an export, not a backup: write its keys into a running cluster with `retinue load`."
            )
        return BackupError(
            f"{self._name} does not begin with the header of a backup: give a file that `retinue backup` wrote. If it "
            "is encrypted or in an archive, decrypt or unpack it first."
        )

    def _is_trailer(self, line: bytes) -> bool:
        """Whether this line is the trailer, the last line of a backup.

        Raises `BackupError` for a trailer whose key count or checksum is wrong, or that is followed by more text.
        """
        try:
            trailer = msgspec.json.decode(line, type=Trailer)
        except msgspec.MsgspecError:
            return False
        self._check_finished()
        if trailer.keys != self.keys:
            raise self._damaged(f"it has {self.keys} keys, and its last line says {trailer.keys}")
        if trailer.sha256 != self._digest.hexdigest():
            raise self._damaged("its SHA-256 checksum is wrong")
        last = self._line
        if any(text.strip() for text in iter(self._read_line, "")):
            raise self._damaged(f"there is more text after its end in line {last}")
        return True

    def _damaged(self, what: str) -> BackupError:
        return BackupError(f"{self._name} is damaged ({what}): use another copy, or another backup.")

    @contextmanager
    def _explaining(self) -> Iterator[None]:
        try:
            yield
        except EOFError:
            raise BackupError(
                f"{self._name} is truncated after {self.keys} keys: use a complete copy, or another backup."
            ) from None
        except (gzip.BadGzipFile, zlib.error) as error:
            raise self._damaged(f"gzip: {error}") from None
        except OSError as error:
            raise _unreadable(self._name, error) from None
        except UnicodeError:
            raise self._damaged(f"it is not {self._text.encoding.removesuffix('-sig').upper()} text") from None
        except (ValueError, RecursionError, msgspec.MsgspecError) as error:
            raise self._damaged(f"line {self._line}: {error}") from None


@contextmanager
def open_backup(file: Path, name: str = "") -> Iterator[Reader]:
    """Open a backup, or standard input for `STDIN`. Errors call it `name`, if given. Raises `BackupError`."""
    name = name or ("Standard input" if file == STDIN else str(file))
    with ExitStack() as stack:
        try:
            is_file = file != STDIN
            if not is_file and sys.stdin.isatty():
                raise BackupError("Standard input is a terminal: pipe a backup into this command, or give a file.")
            raw = stack.enter_context(open(file if is_file else sys.stdin.fileno(), "rb", closefd=is_file))
            size = os.fstat(raw.fileno()).st_size if raw.seekable() else 0
            text = as_text(raw, name)
        except OSError as error:
            raise _unreadable(name, error) from None
        yield Reader(name, text, lambda: raw.tell() / size if size else None)


def _unreadable(name: str, error: OSError) -> BackupError:
    return BackupError(f"{name} cannot be read ({error.strerror}): check its path and permissions.")


def check(file: Path, progress: OnProgress | None = None, name: str = "") -> BackupSummary:
    """Read a whole backup and verify it. Raises `BackupError`."""
    with open_backup(file, name) as reader:
        return reader.verify(progress)
