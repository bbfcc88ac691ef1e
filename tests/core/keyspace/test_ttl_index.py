"""The index of TTLs, and how the table keeps it up to date."""

import gc
import random

from retinue.core.entries import RichValue, encode_batch
from retinue.core.keyspace.sorted_keys import CHUNK
from retinue.core.keyspace.table import Table
from retinue.core.keyspace.ttl_index import TtlIndex


def test_the_index_has_exactly_the_rows_with_a_ttl():
    rng, table, expected = random.Random(1), Table(), {}
    index = table.ttl_index = TtlIndex()
    for version in range(1, 60):
        contents = {}
        for _ in range(300):
            ttls = RichValue("v", expires_ms=rng.randint(1, 1000)), RichValue("v", expires_ms=500)
            contents[f"k{rng.randrange(4000)}"] = rng.choice([*ttls, *ttls, "plain", "long" * 100, None])
        table.apply(encode_batch(contents).at(version, 1))
        expected |= {key: getattr(content, "expires_ms", 0) for key, content in contents.items()}
    assert table.ttl_count == sum(map(bool, expected.values()))
    for after_ms, until_ms in (0, 0), (0, 499), (499, 500), (500, 1000):
        taken = []
        while keys := index.take(until_ms, 100):
            assert len(keys) <= 100
            taken += keys
        assert sorted(taken) == sorted(key for key, at_ms in expected.items() if after_ms < at_ms <= until_ms)
    table.apply(encode_batch(dict.fromkeys(expected)).at(60, 1))
    assert not table.may_expire


def test_chunks_stay_small_with_equal_timestamps_and_go_with_their_keys():
    index, keys = TtlIndex(), [f"k{number}" for number in range(20 * CHUNK)]
    for key in keys:
        index.add(key, 7)
    assert max(map(len, index._chunks)) < 2 * CHUNK
    assert sum(chunk.__sizeof__() for chunk in index._chunks) < 60 * len(keys)
    assert not any(key in gc.get_referents(chunk) for chunk in index._chunks for key in chunk)
    for key in keys:
        index.discard(key, 7)
        index.add(key, 8)
    assert sum(map(len, index._chunks)) == len(keys)
    for key in keys:
        index.discard(key, 8)
    assert index._chunks == [{}]


def test_an_index_is_released_a_chunk_a_slice():
    index = TtlIndex()
    for number in range(4 * CHUNK):
        index.add("k" * number, 1)
    assert len(list(index.release())) == 4
