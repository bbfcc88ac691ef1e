"""The key indexes, against sorting all keys, under arbitrary inserts and deletes."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from retinue.core.sorted_keys import CHUNK, KEYS_PER_BUCKET, SortedKeys, place_of

names = st.sampled_from(["", "a", "a\0", "ab", "b", "ba", "\U0001f600", "z"])
steps = st.lists(st.tuples(st.sampled_from(["add", "remove", "list"]), names, names | st.none()), max_size=40)


@given(steps)
def test_lists_are_what_sorting_gives(actions: list[tuple[str, str, str | None]]) -> None:
    table: dict[str, int] = {}
    order = SortedKeys(table)
    for action, name, after in actions:
        if action == "add":
            order.add([name])
            table[name] = 1
        elif action == "remove":
            table.pop(name, None)
            order.discard(name)
        else:
            expected = [key for key in sorted(table) if key.startswith(name) and (after is None or key > after)]
            assert list(order.among(name, after)) == expected


def test_many_keys_stay_in_order_however_they_come() -> None:
    table: dict[str, int] = {}
    order = SortedKeys(table)

    def add(numbers: range) -> None:
        for number in numbers:
            name = f"{number * 7919 % 100_003:06}"
            order.add([name])
            table[name] = number

    add(range(8 * CHUNK))
    assert list(order.among("", None)) == sorted(table)
    for turn in range(8, 20):
        add(range(turn * CHUNK, (turn + 1) * CHUNK))
        assert list(order.among("", None)) == sorted(table)
    middle = sorted(table)[len(table) // 2]
    assert list(order.among("", middle)) == [key for key in sorted(table) if key > middle]
    del table[middle]
    order.discard(middle)
    assert list(order.among("", None)) == sorted(table)
    order.add([middle])
    table[middle] = 0
    assert list(order.among("", None)) == sorted(table)
    for name in sorted(table)[::2]:
        del table[name]
        order.discard(name)
    add(range(20 * CHUNK, 20 * CHUNK + 5))
    assert list(order.among("", None)) == sorted(table)
    for name in sorted(table)[10:]:
        del table[name]
        order.discard(name)
    add(range(30 * CHUNK, 30 * CHUNK + 2))
    assert list(order.among("", None)) == sorted(table)


def scanned(order: SortedKeys, place: int, count: int) -> tuple[int, list[str]]:
    following, found = order.scattered().page(place, count)
    assert all(place <= place_of(key) and (not following or place_of(key) < following) for key in found)
    assert len(found) >= count or not following
    return following, found


@settings(deadline=None, max_examples=50)
@given(st.lists(st.tuples(st.integers(1, 40), st.integers(0, 200), st.integers(0, 200)), max_size=12))
def test_a_scan_finds_what_is_there_from_its_beginning_to_its_end(
    pages: list[tuple[int, int, int]],
) -> None:
    """This holds whatever is inserted or deleted between its pages, and when the index is rebuilt."""
    table = {f"stays:{number}": 0 for number in range(50)}
    order = SortedKeys(table)
    found, place = set[str](), 0
    for count, first, size in pages:
        for name in [f"{number}" for number in range(first, first + size)]:
            if name in table:
                del table[name]
                order.discard(name)
            else:
                order.add([name])
                table[name] = 0
        place, page = scanned(order, place, count)
        assert len(page) == len(set(page))
        found.update(page)
        if not place:
            break
    while place:
        place, page = scanned(order, place, 10)
        found.update(page)
    if pages:
        assert found >= {name for name in table if name.startswith("stays:")}
    assert sorted(order.scattered().page(0, 1 << 30)[1]) == sorted(table)


def test_a_scan_continues_while_the_index_is_rebuilt() -> None:
    table = {"first": 0}
    order = SortedKeys(table)
    order.scattered()
    for name in map(str, range(8 * KEYS_PER_BUCKET)):
        order.add([name])
        table[name] = 0
    place, found = scanned(order, 0, KEYS_PER_BUCKET)
    assert place
    assert sorted(found + order.scattered().page(place, 1 << 30)[1]) == sorted(table)
