"""Values in entries: what was put comes out again, whether it travelled alone or in a batch."""

from __future__ import annotations

import zlib

import msgspec
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from retinue.core.messages import (
    CACHED_BATCH_BYTES,
    CACHED_BATCHES,
    Encoding,
    Entry,
    Kind,
    Migrated,
    _cached,
    check_batch,
    content_of,
    decode_batch,
    encode_batch,
    put_all,
)

VALUES = st.tuples(st.binary() | st.text().map(str.encode), st.sampled_from(Encoding), st.integers(0, 2**53))


@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.dictionaries(st.text(min_size=1), VALUES, min_size=1, max_size=3))
@example({"text": (b"blue", Encoding.RAW, 0)})
@example({"bytes": (b"\xff", Encoding.RAW, 7)})
@example({"text": (b"blue", Encoding.RAW, 0), "bytes": (b"\xff", Encoding.RAW, 7)})
def test_puts_keep_value_encoding_and_expiry(values: dict[str, tuple[bytes, Encoding, int]]) -> None:
    entry = put_all({key: content_of(*value) for key, value in values.items()}).at(5, 1)
    assert entry.kind == (Kind.PUT if len(values) == 1 else Kind.BATCH)
    for _ in ("from the cache", "decoded"):
        assert {key: (row.value, row.encoding, row.expires_ms) for key, row in entry.rows().items()} == values


def test_the_cache_gives_the_contents_of_a_batch_once_and_only_for_its_bytes() -> None:
    contents = {"key": "value"}
    batch = encode_batch(contents).value
    assert decode_batch(bytes(bytearray(batch))) is not contents
    assert decode_batch(batch) is contents
    assert decode_batch(batch) is not contents


def test_a_batch_that_was_checked_is_not_decoded_again() -> None:
    batch = b'{"key":"value"}'
    check_batch(batch)
    _, checked = _cached[id(batch)]
    assert decode_batch(batch) is checked


def test_the_cache_holds_few_batches_and_no_large_one() -> None:
    large, small = {"key": "x" * CACHED_BATCH_BYTES}, {"key": "value"}
    assert decode_batch(encode_batch(large).value) is not large
    oldest, *_ = [encode_batch(small).value for _ in range(CACHED_BATCHES + 1)]
    assert decode_batch(oldest) is not small


def test_a_migrated_batch_keeps_the_checksum_and_fingerprint_of_its_old_encoding() -> None:
    original = b"the bytes that format 3 put into the chain"
    key = msgspec.json.encode(Migrated(zlib.crc32(original), len(original), 77)).decode()
    entry = Entry(5, 1, Kind.BATCH, key, b'{"a":"1"}')
    assert entry.checksum(1234) == zlib.crc32(original, 1234)
    assert entry.change.fingerprint() == 77
