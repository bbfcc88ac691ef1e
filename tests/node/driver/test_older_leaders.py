"""Which entries a follower announces to a leader that ignores its watcher."""

import pytest

from retinue.core.collection import HASH, encode_patch
from retinue.core.entries import RichValue, encode_batch, encode_single
from retinue.core.sizes import LARGE_BYTES
from retinue.node.driver.older_leaders import LARGE_CHANGES, is_large


@pytest.mark.parametrize("count", [LARGE_CHANGES // 2, LARGE_CHANGES, 70_000])
@pytest.mark.parametrize("is_fresh", [False, True])
def test_an_entry_is_large_by_its_keys_and_elements(count, is_fresh):
    patch = RichValue("", encode_patch((is_fresh, {b"%08d" % number: None for number in range(count)})), HASH)
    keys = dict.fromkeys(map(str, range(count)), RichValue('{"a":1,"b":2}', expires_ms=1))
    for change in encode_single("k", patch), encode_batch({"k": patch, "other": None}), encode_batch(keys):
        assert is_large(change.at(1, 1)) == (count >= LARGE_CHANGES)


@pytest.mark.parametrize("size", [0, LARGE_BYTES - 1, LARGE_BYTES])
def test_an_entry_is_large_by_its_bytes(size):
    assert is_large(encode_single("k", "v" * size).at(1, 1)) == (size == LARGE_BYTES)
