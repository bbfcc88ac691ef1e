"""The input of `retinue load`: JSON Lines in a file or a pipe, which are read twice, to check them and to send them."""

import io
import os
import shutil
import sys
import tempfile
import zlib
from codecs import BOM_UTF8
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import IO, NamedTuple

import msgspec

from retinue.errors import BadRequest, RetinueError, TooLarge
from retinue.server.backup.format import FORMAT, BackupError
from retinue.server.backup.text_files import as_text
from retinue.server.http.record_format import checked_record, record_limit_bytes, stored_value
from retinue.server.http.values import parse_json

FAILED_EXPORT = "The export of these records has failed here: export them again."
PARTIAL_EXPORT = (
    "The export of these records has left out keys: move all keys with `retinue backup` and `retinue restore`, or "
    "remove this line to load the others."
)


def error_line(reason: str) -> bytes:
    """The line that ends an incomplete export. `retinue load` refuses a file with this line, and prints `reason`."""
    return msgspec.json.encode({"error": reason}) + b"\n"


class Line(NamedTuple):
    """A line with a valid record."""

    number: int
    key: str
    text: bytes


class RecordFile:
    """A file of records that can be read repeatedly."""

    def __init__(self, name: str, raw: io.BufferedReader) -> None:
        self._name, self._raw, self._start = name, raw, raw.tell()
        self._size_bytes = os.fstat(raw.fileno()).st_size

    @property
    def fraction(self) -> float:
        """The fraction of the file that has been read."""
        return self._raw.tell() / max(self._size_bytes, 1)

    def lines(self, value_limit_bytes: int) -> Iterator[Line]:
        """Yield the file's lines from the start, except blank ones.

        Raises `BadRequest` for a line that a node refuses, and for a file that cannot be read as text.
        """
        limit_bytes = record_limit_bytes(value_limit_bytes)
        for number, line in enumerate(self._read(limit_bytes + 1), 1):
            try:
                # Files that were joined may each begin with a byte order mark.
                if text := line.removeprefix(BOM_UTF8).strip():
                    _check_form(text, is_too_long=len(line) > limit_bytes)
                    yield Line(number, _checked_key_of(text, value_limit_bytes), text)
            except RetinueError as error:
                raise BadRequest(f"Line {number} of {self._name}: {error.detail}", line=number) from None

    def _read(self, most_characters: int) -> Iterator[bytes]:
        """Yield all lines from the start, in UTF-8. A longer line comes in several parts."""
        try:
            self._raw.seek(self._start)
            text = as_text(self._raw, self._name)
            while line := text.readline(most_characters):
                yield line.encode("utf-8", "surrogateescape")
        except BackupError as error:
            raise BadRequest(error.detail) from None
        except (EOFError, OSError, UnicodeError, zlib.error) as error:
            raise BadRequest(f"{self._name} cannot be read to its end ({error}): use another copy.") from None


def _check_form(text: bytes, *, is_too_long: bool) -> None:
    """Refuse a line for which the JSON parser would give a misleading reason."""
    if b"\0" in text:
        raise BadRequest("This is not text: if the file is encrypted or in an archive, decrypt or unpack it first.")
    if text.startswith(b"["):
        raise BadRequest("This is a JSON array: put each record on a line of its own, as `jq -c '.[]'` does.")
    if text == b"{":
        raise BadRequest("This JSON spans several lines: put each record on one line, as `jq -c .` does.")
    if is_too_long:
        raise TooLarge("It is longer than any record: store less in one key.")


def _checked_key_of(text: bytes, value_limit_bytes: int) -> str:
    """Check a record as a node does, and return its key."""
    document = parse_json(text, "line")
    if isinstance(document, dict) and "key" not in document:
        _check_origin(document)
    record = checked_record(document)
    stored_value(record, value_limit_bytes)
    return record.key


def _check_origin(document: dict[str, object]) -> None:
    """Raise `BadRequest` for the header of a backup, and for the line that ends an incomplete export."""
    if document.get("format") == FORMAT:
        raise BadRequest("This is a backup, not an export: start a cluster from it with `retinue restore`.")
    if (reason := document.get("error")) in (FAILED_EXPORT, PARTIAL_EXPORT):
        raise BadRequest(str(reason))


@contextmanager
def open_records(file: str) -> Iterator[RecordFile]:
    """Open a file, or standard input for `-`. A pipe is copied to a private temporary file. Raises `BadRequest`."""
    name = "standard input" if file == "-" else file
    if file == "-" and sys.stdin.isatty():
        raise BadRequest("Standard input is a terminal: pipe records into this command, or give a file.")
    with ExitStack() as stack:
        try:
            raw = stack.enter_context(open(sys.stdin.fileno() if file == "-" else file, "rb", closefd=file != "-"))
        except OSError as error:
            raise BadRequest(f"The file {file} cannot be read: {error.strerror}.") from None
        yield RecordFile(name, raw if raw.seekable() else _spooled(raw, stack))


def _spooled(pipe: IO[bytes], stack: ExitStack) -> io.BufferedReader:
    """Copy all input from a pipe to an unnamed temporary file, and return that file. `stack` closes it."""
    try:
        with tempfile.TemporaryFile() as spool:
            shutil.copyfileobj(pipe, spool)
            spool.seek(0)
            return stack.enter_context(os.fdopen(os.dup(spool.fileno()), "rb"))
    except OSError as error:
        raise RetinueError(
            f"The input cannot be copied to a temporary file ({error.strerror}): give a file, or set TMPDIR."
        ) from None
