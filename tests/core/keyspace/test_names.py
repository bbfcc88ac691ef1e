"""The names of keys in databases, and how the table counts and finds them."""

import os

from hypothesis import given
from hypothesis import strategies as st

from retinue.core.entries import Entry, HardState, Image, Kind
from retinue.core.keyspace.names import (
    HORIZONS_NAME,
    INTERNAL_EXPIRES_MS,
    INTERNAL_NAMES,
    POP_RECEIPTS_NAME,
    RECORDS_PREFIX,
    Names,
    likely_mark,
    new_mark,
)
from retinue.core.keyspace.table import Table
from retinue.core.log import Log

NAMES = Names("\x7fabcdefghij")
MARK = NAMES.mark.encode()
PARTS = [MARK, MARK[:4], b"\x7f", b"0:", b"1:", b"0=", b"g", b"a", b"\xc3", b"\xa9", b"k" * 1024, "\U0010ffff".encode()]
keys = st.lists(st.sampled_from([*PARTS, POP_RECEIPTS_NAME.encode()]), max_size=3).map(b"".join)
places = st.tuples(st.sampled_from([0, 1, 15]), keys)


@given(places)
def test_a_name_has_one_database_and_key(place):
    number, key = place
    name = NAMES.databases[number].name_of(key)
    assert (NAMES.number_of(name), NAMES.key_of(name)) == place
    assert [each.number for each in NAMES.databases if each.among([name, *INTERNAL_NAMES])] == [number]
    assert NAMES.needs_databases([name]) == (NAMES.databases[0].text_of(name) is None)


@given(st.sets(places), keys)
def test_the_table_counts_and_finds_the_keys_of_each_database(stored, prefix):
    table, names = Table(), [NAMES.databases[number].name_of(key) for number, key in stored]
    for name in names:
        table.apply(Entry(1, 1, Kind.PUT, name, expires_ms=9))
    unsorted = [sorted(table.keys_of(database)) for database in NAMES.databases]
    for database, expected in zip(NAMES.databases, unsorted, strict=True):
        own = {key for number, key in stored if number == database.number}
        assert table.count_of(database) == database.count(table.ttl_count, table.prefix_ttl_counts) == len(own)
        assert list(table.keys_in(database.ranges(b""))) == expected
        for index, after in enumerate(expected, 1):
            assert list(table.keys_in(database.ranges(b""), after)) == expected[index:]
        found = set(map(NAMES.key_of, table.keys_of(database, prefix)))
        assert {key for key in own if key.startswith(prefix)} <= found <= own
        texts = [database.text_of(name) for name in table.keys_in(database.text_ranges(""))]
        assert texts == sorted(filter(None, map(database.text_of, names)))
    for name in names:
        table.apply(Entry(2, 1, Kind.DELETE, name))
    assert table.prefix_counts == table.prefix_ttl_counts == {}


def test_stored_names_stay():
    zero, last = NAMES.databases[0], NAMES.databases[15]
    names = [zero.name_of(b"a"), zero.name_of(b""), last.name_of("\xe9".encode()), last.name_of(b"\xe9")]
    assert names == ["a", "\x7fabcdefghij0=", "\x7fabcdefghijf:\xe9", "\x7fabcdefghijf=\xe9"]
    assert [*map(NAMES.describe, names)] == ["a", "", "\xe9 (database 15)", "\\xe9 (database 15)"]
    assert (NAMES.flag, POP_RECEIPTS_NAME) == ({"feature/databases": "\x7fabcdefghij"}, "\uffffpop receipts")
    assert (likely_mark(names), likely_mark(["a"])) == (NAMES.mark, None)


def test_a_name_that_overtakes_the_flag_is_hidden_until_that_is_trusted():
    log, leaders = Log(Image(HardState(""), {}, ())), Names(new_mark(os.urandom))
    name = leaders.databases[1].name_of(b"a")
    log.accept(Entry(2, 1, Kind.PUT, name))
    assert name in log.hidden_names()
    flag = b'{"write_quorum":1,"metadata":{"feature/databases":"%b"}}' % leaders.mark.encode()
    log.accept(Entry(1, 1, Kind.CONFIG, value=flag))
    assert name in log.hidden_names()
    log.trust_next()
    assert (log.hidden_names(), log.names.databases[1].name_of(b"a")) == (INTERNAL_NAMES, name)


def test_internal_strings_are_neither_keys_nor_data_nor_values_that_expire():
    table, record = Table(), RECORDS_PREFIX + "circuit"
    table.apply(Entry(1, 1, Kind.PUT, "key", b"value"))
    data_bytes = table.data_bytes
    for version, (name, value) in enumerate([(record, b"first"), (record, b"longer"), (HORIZONS_NAME, b"h")], 2):
        table.apply(Entry(version, 1, Kind.PUT, name, value, expires_ms=INTERNAL_EXPIRES_MS))
        assert (len(table), table.data_bytes, table.ttl_count) == (1, data_bytes, 0)
    assert {name: row.value for name, row in table.internal_rows(RECORDS_PREFIX).items()} == {record: b"longer"}
    database = Names().databases[0]
    assert [*table.keys_in(database.ranges(b""))] == database.among(table) == ["key"]
    assert database.name_of(record.encode()) != record

    table.apply(Entry(5, 1, Kind.DELETE, record))
    assert (len(table), table.data_bytes, table.internal_strings) == (1, data_bytes, {HORIZONS_NAME})
