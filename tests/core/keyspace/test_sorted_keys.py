"""The ordered index, against sorting all keys, under arbitrary inserts and deletes."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from retinue.core.keyspace.sorted_keys import CHUNK, SortedKeys

names = st.sampled_from(["", "a", "a\0", "ab", "b", "ba", "\U0001f600", "z"])
steps = st.lists(st.tuples(st.sampled_from(["add", "remove", "list"]), names, names | st.none()), max_size=40)


@given(steps)
def test_lists_are_what_sorting_gives(actions):
    keys, order = set(), SortedKeys()
    for action, name, after in actions:
        if action == "add":
            order.add(name)
            keys.add(name)
        elif action == "remove":
            order.discard(name)
            keys.discard(name)
        else:
            expected = [key for key in sorted(keys) if key.startswith(name) and (after is None or key > after)]
            assert list(order.among(name, after)) == expected


@pytest.mark.parametrize("arrange", [list, lambda keys: keys[::-1], lambda keys: random.Random(1).sample(keys, 5000)])
def test_many_keys_stay_in_order_and_in_small_chunks(arrange):
    keys, order = [f"k{number:04}" for number in range(5000)], SortedKeys()
    for key in arrange(keys):
        order.add(key)
    assert list(order.among("", None)) == keys
    assert list(order.among("k1", "k1499")) == keys[1500:2000]
    assert max(map(len, order._chunks)) < 2 * CHUNK
    for key in arrange(keys):
        if key != "k2500":
            order.discard(key)
    assert list(order.among("", None)) == ["k2500"]
    assert sum(chunk.__sizeof__() for chunk in order._chunks) < 2000
