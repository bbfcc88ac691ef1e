"""The table returns the same rows in either internal representation."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from retinue.core.entries import Change, Kind, Row, encode_batch, merge_changes
from retinue.core.table import Table

keys, numbers = st.sampled_from("abc"), st.integers(0, 2**53 - 1)
values = st.text().map(str.encode) | st.binary()
puts = st.builds(Change, st.just(Kind.PUT), keys, values, st.integers(0, 1), st.integers(0, 1))
deletes = st.builds(Change, st.just(Kind.DELETE), keys)


@given(st.lists(st.tuples(numbers, numbers, st.lists(puts | deletes, min_size=1))))
def test_a_table_has_what_was_written_and_a_copy_stays_as_it_was(entries: list[tuple[int, int, list[Change]]]) -> None:
    table = Table({})
    expected: dict[str, Row] = {}
    for version, epoch, changes in entries:
        copy = table.copy()
        table.apply(merge_changes(changes).at(version, epoch))
        assert copy == expected
        for change in changes:
            expected[change.key] = Row(version, epoch, change.value, change.encoding, change.expires_ms)
            if change.kind == Kind.DELETE:
                del expected[change.key]
        assert (table, len(table)) == (expected, len(expected))
        assert [key in table for key in "abc"] == [key in expected for key in "abc"]
        assert [*table.order.among("", None)] == sorted(expected)
        assert table.may_expire or not any(row.expires_ms for row in expected.values())
        assert table.size_bytes() == sum(len(key) + len(row.value) for key, row in expected.items())


def test_reading_a_long_text_does_not_copy_it() -> None:
    """One small request can read a key many thousand times."""
    table = Table({})
    table.apply(encode_batch({"long": "x" * 1000}).at(1, 1))
    assert table["long"].value is table["long"].value
