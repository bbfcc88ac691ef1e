"""Corruption detection: all damage is reported, and a damaged row is never treated as absent."""

import random
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from retinue.core.entries import Entry, HardState, Kind, Slice
from retinue.core.events import SaveEntries, SaveEpoch, SaveSlice, SaveState
from retinue.errors import DataDirError, StoreDamaged
from retinue.node.storage.rows import slice_checksum
from retinue.node.storage.store import Store
from tests.node.storage.samples import batch, load, parts, put, state, tamper, write

DAMAGED = [
    put(4, "alpha", b"first"),
    batch(5, *parts(3), request_id="r-2"),
    put(6, "\u00e4", b"\xff\0"),
    Entry(7, 1, Kind.DELETE, "d"),
]


@pytest.fixture(scope="module")
def good(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A log from version 4 on, and the state at version 3 in two slices and an end."""
    directory = tmp_path_factory.mktemp("good")
    hard = HardState("me", name="leader", promised=3, trusted=5, floor=3)
    slices = [state(2, a=b"1", b=b"\xff"), state(3, c=b"3"), Slice()]
    saves = [SaveSlice(3, part, part is slices[-1]) for part in slices]
    write(directory, SaveEntries(DAMAGED), SaveEpoch(1, 1), SaveEpoch(3, 3), SaveState(hard), *saves)
    return directory


@pytest.fixture
def copy(good: Path, tmp_path: Path) -> Path:
    """A copy of `good` after an unclean shutdown."""
    directory = Path(shutil.copytree(good, tmp_path / "copy"))
    tamper(directory, "DELETE FROM meta WHERE name = 'clean'")
    return directory


COLUMNS = [
    *(
        ("entries", "version", row, column)
        for row in (4, 5, 6, 7)
        for column in ("version", "epoch", "kind", "checksum")
    ),
    *(("entries", "version", 4, column) for column in ("encoding", "expires_ms")),
    *(("slices", "number", 1, column) for column in ("number", "version", "place", "is_last", "checksum")),
]


@pytest.mark.parametrize(("table", "name", "row", "column"), COLUMNS)
@pytest.mark.parametrize("bit", [0, 5, 31])
def test_a_flipped_bit_in_a_number_is_noticed(
    copy: Path, table: str, name: str, row: int, column: str, bit: int
) -> None:
    flipped = f"({column} | ?1) - ({column} & ?1)"
    tamper(copy, f"UPDATE OR REPLACE {table} SET {column} = {flipped} WHERE {name} = ?2", 1 << bit, row)
    with pytest.raises(DataDirError, match=r"retinue\.db is damaged \(.*: .*retinue salvage"):
        load(copy)


TEXTS = [
    *(("entries", "version", row, column) for row, column in ((4, "key"), (6, "key"), (4, "value"), (6, "value"))),
    ("entries", "version", 5, "value"),
    ("entries", "version", 5, "request_id"),
    ("slices", "number", 1, "state"),
]


@pytest.mark.parametrize(("table", "name", "row", "column"), TEXTS)
@pytest.mark.parametrize("bit", range(8))
def test_a_flipped_bit_in_a_text_is_noticed(copy: Path, table: str, name: str, row: int, column: str, bit: int) -> None:
    with closing(sqlite3.connect(copy / "retinue.db")) as db:
        query = f"SELECT CAST({column} AS BLOB), typeof({column}) FROM {table} WHERE {name} = ?"
        before, kind = db.execute(query, (row,)).fetchone()
    flipped = before[:-1] + bytes([before[-1] ^ 1 << bit])
    tamper(copy, f"UPDATE {table} SET {column} = CAST(? AS {kind}) WHERE {name} = ?", flipped, row)
    with pytest.raises(DataDirError, match=f"{row}.*: its checksum is wrong"):
        load(copy)


@pytest.mark.parametrize("value", ["text", b"blob", 1.5])
@pytest.mark.parametrize("column", ["epoch", "kind", "checksum"])
def test_a_number_that_became_something_else_is_noticed(copy: Path, column: str, value: object) -> None:
    tamper(copy, f"UPDATE entries SET {column} = ? WHERE version = 4", value)
    with pytest.raises(DataDirError, match="version 4: its checksum is wrong"):
        load(copy)


def test_a_number_that_became_invalid_text_is_damage(copy: Path) -> None:
    tamper(copy, "UPDATE entries SET epoch = CAST(x'ff' AS TEXT) WHERE version = 4")
    with pytest.raises(StoreDamaged, match="not UTF-8"):
        load(copy)


def test_a_flipped_application_id_is_damage_and_no_database_of_another_application(copy: Path) -> None:
    tamper(copy, "PRAGMA application_id = 1")
    with pytest.raises(StoreDamaged, match="its header"):
        load(copy)


def test_a_malformed_slice_with_a_valid_checksum_is_noticed(copy: Path) -> None:
    text = b'[{"a":1},{}]'
    checksum = slice_checksum(text, 1, 3, 1, 0)
    tamper(copy, "UPDATE slices SET state = CAST(? AS TEXT), checksum = ? WHERE number = 1", text, checksum)
    with pytest.raises(DataDirError, match="slice 1 of the state: its checksum is wrong"):
        load(copy)


@pytest.mark.parametrize(
    ("sql", "message"),
    [
        ("DELETE FROM entries WHERE version = 4", "version 4: it is missing"),
        ("DELETE FROM entries WHERE version >= 5", "version 5: it is missing"),
        ("DELETE FROM entries", "version 4: it is missing"),
        ("DELETE FROM slices WHERE number = 0", "the state at version 3: a part of it is missing"),
        ("DELETE FROM slices WHERE number = 1", "the state at version 3: a part of it is missing"),
        ("DELETE FROM slices WHERE number = 2", "the state at version 3: a part of it is missing"),
        ("UPDATE epochs SET start = 4 WHERE epoch = 3", "epoch 3 has a wrong checksum"),
        ("UPDATE meta SET value = replace(value, 'leader', 'leaver') WHERE name = 'state'", "state in the table meta"),
        ("DELETE FROM meta WHERE name = 'state'", "the state of the node cannot be read"),
        ("UPDATE meta SET value = '0' WHERE name = 'format'", "format in the table meta"),
        ("DROP TABLE epochs", "no such table: .*epochs"),
    ],
)
def test_what_is_missing_or_changed_is_noticed(copy: Path, sql: str, message: str) -> None:
    tamper(copy, sql)
    with pytest.raises(DataDirError, match=message):
        load(copy)


@pytest.mark.parametrize("sql", ["DELETE FROM entries WHERE version = 7", "DELETE FROM epochs WHERE epoch = 1"])
def test_what_went_missing_since_a_clean_stop_is_noticed(good: Path, tmp_path: Path, sql: str) -> None:
    directory = Path(shutil.copytree(good, tmp_path / "copy"))
    tamper(directory, sql)
    with pytest.raises(DataDirError, match=r"and was closed with 4 entries, 3 slices, 2 epochs"):
        load(directory)


def test_a_page_that_hides_a_row_is_noticed_after_an_unclean_stop(copy: Path) -> None:
    with closing(sqlite3.connect(copy / "retinue.db")) as db:
        [(page,)] = db.execute("SELECT rootpage FROM sqlite_master WHERE name = 'entries'")
        [(page_bytes,)] = db.execute("PRAGMA page_size")
    content = bytearray((copy / "retinue.db").read_bytes())
    count_of_rows = slice((page - 1) * page_bytes + 3, (page - 1) * page_bytes + 5)
    assert content[count_of_rows] == b"\0\4"
    content[count_of_rows] = b"\0\3"
    (copy / "retinue.db").write_bytes(content)
    with pytest.raises(DataDirError, match=r"retinue\.db is damaged \(.*page"):
        load(copy)


def test_damage_is_noticed_while_running(copy: Path) -> None:
    with closing(Store(copy)) as store:
        store.load()
        tamper(copy, "UPDATE entries SET value = 'other' WHERE version = 4")
        with pytest.raises(DataDirError, match="version 4: its checksum is wrong"):
            store.read_range(3, 6, 1000)


@pytest.mark.slow(unless=["False"])
@pytest.mark.parametrize("clean", [True, False])
def test_a_flipped_bit_anywhere_in_the_file_changes_nothing_or_is_an_error(
    good: Path, tmp_path: Path, clean: bool
) -> None:
    source = tmp_path / "source"
    shutil.copytree(good, source)
    expected = load(source)
    if not clean:
        tamper(source, "DELETE FROM meta WHERE name = 'clean'")
    healthy = (source / "retinue.db").read_bytes()
    rng = random.Random(1)
    noticed = 0
    for position in [*range(100), *rng.sample(range(100, len(healthy)), 300)]:
        flipped = bytearray(healthy)
        flipped[position] ^= 1 << rng.randrange(8)
        directory = tmp_path / "flipped"
        directory.mkdir()
        (directory / "retinue.db").write_bytes(flipped)
        try:
            assert load(directory, synchronous="OFF") == expected
        except DataDirError:
            noticed += 1
        shutil.rmtree(directory)
    assert noticed > 20


def test_slices_that_have_lost_their_numbers_are_reported(copy: Path) -> None:
    content = (copy / "retinue.db").read_bytes()
    assert b"number INTEGER PRIMARY KEY" in content
    (copy / "retinue.db").write_bytes(content.replace(b"number INTEGER PRIMARY KEY", b"number INTEGER PRIMARX KEY"))
    with pytest.raises(DataDirError, match="is damaged"):
        load(copy)


def test_a_schema_that_is_not_utf8_is_reported(copy: Path) -> None:
    content = (copy / "retinue.db").read_bytes()
    assert b"CREATE VIEW kvstore" in content
    (copy / "retinue.db").write_bytes(content.replace(b"CREATE VIEW kvstore", b"CREATE VIE\xcc kvstore"))
    with pytest.raises(DataDirError, match=r"is damaged \(a name in it is not UTF-8 text\)"):
        load(copy)
