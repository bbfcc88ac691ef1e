"""Opens a backup or an export as text, for `retinue restore` and `retinue load`. The content decides, not the name."""

import gzip
import io
import json
import zlib
from typing import Any, TextIO

from retinue.server.backup.format import BackupError

_START_BYTES = 32
_GZIP = b"\x1f\x8b"
_OTHER_FORMATS = {
    b"REDIS": "an RDB file: start Redis or Valkey on it, and import its keys with `retinue restore redis://HOST`",
    b"SQLite format": "an SQLite database: restore a file of `retinue backup`, or load one of `retinue export`",
    b"PK\x03\x04": "a zip archive: unpack it first",
    b"\x28\xb5\x2f\xfd": "compressed with zstd: decompress it first",
    b"\xfd7zXZ": "compressed with xz: decompress it first",
    b"BZh": "compressed with bzip2: decompress it first",
    _GZIP: "compressed with gzip twice: decompress it once",
    b"age-encryption.org/": "encrypted with age: decrypt it first",
    b"-----BEGIN AGE": "encrypted with age: decrypt it first",
    b"-----BEGIN PGP": "encrypted with OpenPGP: decrypt it first",
    b"Salted__": "encrypted with OpenSSL: decrypt it first",
}


class _WholeStart(io.RawIOBase):
    """A stream whose first read has enough bytes to detect the format. A pipe may first bring a single byte."""

    def __init__(self, stream: io.BufferedReader) -> None:
        self._start, self._stream = io.BytesIO(stream.read(_START_BYTES)), stream

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        # `readinto1` may wait for more input although it has some.
        chunk = self._start.read(len(buffer)) or self._stream.read1(len(buffer))
        buffer[: len(chunk)] = chunk
        return len(chunk)


def as_text(raw: io.BufferedReader, name: str) -> TextIO:
    """The text of a file, which may be compressed with gzip. Raises `BackupError` for a known other format.

    Invalid UTF-8 becomes surrogates, so that the reader finds it in its line. Closing the text leaves `raw` open.
    """
    raw = io.BufferedReader(_WholeStart(raw))
    content = gzip.GzipFile(fileobj=raw) if raw.peek(len(_GZIP)).startswith(_GZIP) else raw
    try:
        start = content.peek(_START_BYTES)
    except (EOFError, gzip.BadGzipFile, zlib.error) as error:
        raise BackupError(f"{name} is damaged (gzip: {error}): use another copy.") from None
    for magic, what in _OTHER_FORMATS.items():
        if start.startswith(magic):
            raise BackupError(f"{name} is {what}.")
    return io.TextIOWrapper(content, encoding=json.detect_encoding(start), errors="surrogateescape")
