"""Files as people save them: in an editor's encoding, and perhaps far larger than they should be."""

from __future__ import annotations

import errno
from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from typing import BinaryIO

SMALL_BYTES = 16 << 20
"""More than any file of settings, tokens or certificates has."""


def read_at_most(file: BinaryIO, limit_bytes: int = SMALL_BYTES) -> bytes:
    """The rest of an open file. Raises `OSError`, with `EFBIG` if there is more than this."""
    chunks, size_bytes = [], 0
    while chunk := file.read(1 << 16):
        chunks.append(chunk)
        size_bytes += len(chunk)
        if size_bytes > limit_bytes:
            raise OSError(errno.EFBIG, f"it is larger than the limit of {limit_bytes >> 20} MiB")
    return b"".join(chunks)


def encoding_of(start: bytes) -> str:
    """The codec that reads a text with this beginning, and drops its byte order mark."""
    return "utf-16" if start.startswith((BOM_UTF16_LE, BOM_UTF16_BE)) else "utf-8-sig"
