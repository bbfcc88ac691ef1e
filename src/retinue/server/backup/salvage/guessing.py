"""Guessing what a row with one wrong byte was, from the difference between its stored and its computed CRC-32."""

import struct
from collections.abc import Iterable
from contextlib import suppress

import msgspec
from zlib_ng.zlib_ng import crc32

from retinue.core.entries import FLUSH_KINDS, Entry
from retinue.node.storage.rows import DamagedRow, entries_of, row_of, slice_checksum, slices_of
from retinue.server.backup.salvage.pages import Record

MAX_GUESSES = 1 << 21
"""The most corrections to try on a row. With this many, a wrong one fits the CRC less than once in 2,000 rows."""

_MALFORMED = (AttributeError, TypeError, ValueError, struct.error, msgspec.MsgspecError, DamagedRow)
_EFFECTS = [crc32(bytes([byte])) ^ crc32(b"\0") for byte in range(256)]
_BYTE_BY_EFFECT = {effect >> 24: byte for byte, effect in enumerate(_EFFECTS)}


def guess_entry(records: Iterable[Record]) -> Entry | None:
    """The entry in the first of these damaged rows whose key, value or request id can be corrected."""
    for version, epoch, kind, key, value, encoding, expires_ms, request_id, checksum in records:
        with suppress(*_MALFORMED):
            read = Entry(version, epoch, kind, key.decode(), value, encoding, request_id.decode(), expires_ms)
            data = _corrected(key + request_id + value, row_of(read)[-1] ^ checksum)
            key_end, id_end = len(key), len(key + request_id)
            row = version, epoch, kind, data[:key_end], data[id_end:], encoding, expires_ms, data[key_end:id_end]
            (entry,) = entries_of([(*row, checksum)])
            if entry.kind not in FLUSH_KINDS and entry.contents():
                return entry
    return None


def guess_slice(record: Record) -> Record | None:
    """Correct a damaged row of a checkpoint by a guess at its text, so that its checksum fits; `None` if none does."""
    *numbers, state, checksum = record
    with suppress(*_MALFORMED):
        guess = [*numbers, _corrected(state, slice_checksum(state, *numbers) ^ checksum), checksum]
        next(slices_of([guess], 0))
        return guess
    return None


def _corrected(data: bytes, difference: int) -> bytes:
    """Correct one byte of `data`, or in a long row one bit, so that its CRC changes by `difference`.

    This runs the CRC backwards until the difference fits into one byte. Raises `ValueError` if it never does.
    """
    if len(data) * 8 <= MAX_GUESSES and difference >> 32 == 0:
        for at in reversed(range(len(data))):
            byte = _BYTE_BY_EFFECT[difference >> 24]
            difference = (difference ^ _EFFECTS[byte]) << 8 | byte
            if difference == byte and (len(data) * 255 <= MAX_GUESSES or byte.bit_count() == 1):
                return data[:at] + bytes([data[at] ^ byte]) + data[at + 1 :]
    raise ValueError("more than one byte is wrong")
