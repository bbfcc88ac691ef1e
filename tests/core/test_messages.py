"""Round trips of values in entries, alone and in a batch."""

import zlib

import msgspec
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from retinue.core.entries import (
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
    encode_parts,
    encode_single,
)

VALUES = st.tuples(st.binary() | st.text().map(str.encode), st.sampled_from(Encoding), st.integers(0, 2**53))


@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.dictionaries(st.text(min_size=1), VALUES, min_size=1, max_size=3))
@example({"text": (b"blue", Encoding.RAW, 0)})
@example({"bytes": (b"\xff", Encoding.RAW, 7)})
@example({"text": (b"blue", Encoding.RAW, 0), "bytes": (b"\xff", Encoding.RAW, 7)})
def test_puts_keep_value_encoding_and_expiry(values: dict[str, tuple[bytes, Encoding, int]]) -> None:
    contents = {key: content_of(*value) for key, value in values.items()}
    entry = (encode_batch(contents) if len(contents) > 1 else encode_single(*next(iter(contents.items())))).at(5, 1)
    assert entry.kind == (Kind.PUT if len(values) == 1 else Kind.BATCH)
    for _ in ("from the cache", "decoded"):
        assert {key: (row.value, row.encoding, row.expires_ms) for key, row in entry.rows().items()} == values


@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(st.dictionaries(st.text("a}{\n,", min_size=1), st.none() | VALUES, min_size=1), min_size=1, max_size=4))
@example([{"a": (b"}\n{", Encoding.RAW, 0)}, {"a": None}, {"a": (b"", Encoding.JSON, 7)}])
def test_a_batch_keeps_every_write_in_order_and_the_last_of_a_key_counts(parts):
    contents = [{key: value and content_of(*value) for key, value in part.items()} for part in parts]
    last = {key: content for part in contents for key, content in part.items()}
    entry = encode_parts(contents, last).at(5, 1)
    shown = [(key, None if row.deleted else (row.value, row.encoding, row.expires_ms)) for key, row in entry.writes()]
    assert shown == [pair for part in parts for pair in part.items()]
    assert decode_batch(bytes(bytearray(entry.value))) == last


def test_a_single_write_is_an_ordinary_put_or_delete():
    assert [(key, row.deleted) for key, row in encode_single("key", None).at(5, 1).writes()] == [("key", True)]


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
