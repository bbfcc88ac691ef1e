"""The data directory and its database: locking, identification, pragmas, size limits, SQL views."""

import os
import re
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from retinue.core.entries import Change, Encoding, Entry, HardState, Image, Kind
from retinue.core.events import DropLog, SaveEntries, SaveEpoch, SaveState
from retinue.errors import DataDirError, DiskFull
from retinue.node.storage.directory import SqliteConnection, connect_sqlite
from retinue.node.storage.rows import text_checksum
from retinue.node.storage.store import Store
from tests.manual import marked_part
from tests.node.storage.samples import batch, load, numbers, parts, put, puts, tamper, write
from tests.programs import fetched


def test_a_file_keeps_everything_over_a_restart(tmp_path: Path) -> None:
    entries = [*numbers(50), batch(51, *parts(5))]
    write(tmp_path, SaveEntries(entries), SaveEpoch(3, 1), SaveState(HardState("me", name="leader", trusted=51)))
    with closing(Store(tmp_path, member="leader")) as store:
        assert store.load() == Image(HardState("me", name="leader", trusted=51), {3: 1}, entries)
        assert (store.opened.fresh, store.opened.clean, store.opened.rows_checked) == (False, True, 51)
        assert "closed cleanly" in store.opened.summary
    assert {file.name for file in tmp_path.iterdir()} == {
        "retinue.db",
        "retinue.db-wal",
        "lock",
        "watermark",
        ".gitignore",
    }
    assert (tmp_path / "retinue.db-wal").read_bytes() == b""


def test_after_an_unclean_shutdown_the_report_lists_the_checks(tmp_path: Path) -> None:
    killed, copy = tmp_path / "killed", tmp_path / "copy"
    with closing(Store(killed)) as store:
        store.load()
        store.commit([SaveEntries(numbers(12))])
        shutil.copytree(killed, copy)
    with closing(Store(copy)) as store:
        assert store.load().entries == numbers(12)
        assert (store.opened.fresh, store.opened.clean) == (False, False)
        assert "not closed cleanly" in store.opened.summary
        assert "all 12 rows" in store.opened.summary
    assert load(copy).entries == numbers(12)


def test_a_store_that_was_not_read_is_not_marked_clean(tmp_path: Path) -> None:
    write(tmp_path, SaveEntries(numbers(1)))
    tamper(tmp_path, "DELETE FROM meta WHERE name = 'clean'")
    Store(tmp_path).close()
    with closing(Store(tmp_path)) as store:
        store.load()
        assert not store.opened.clean


@pytest.mark.parametrize(("mode", "level"), [("FULL", 2), ("NORMAL", 1), ("OFF", 0)])
def test_synchronous_is_set_by_name(tmp_path: Path, mode: str, level: int) -> None:
    connections: list[SqliteConnection] = []

    def connect(path: str) -> SqliteConnection:
        connections.append(connect_sqlite(path))
        return connections[0]

    with closing(Store(tmp_path, synchronous=mode, connect=connect)):
        assert connections[0].execute("PRAGMA synchronous").fetchone() == (level,)
        assert connections[0].execute("PRAGMA journal_mode").fetchone() == ("wal",)


def test_an_unknown_synchronous_mode_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="OFF, NORMAL, FULL"):
        Store(tmp_path, synchronous="MAYBE")


class IgnoresPragma:
    """A connection that ignores a setting, as a SQLite built in an unusual way may."""

    def __init__(self, path: str, ignored: str) -> None:
        self._db = sqlite3.connect(path, isolation_level=None)
        self._ignored = ignored

    @property
    def in_transaction(self) -> bool:
        return self._db.in_transaction

    def execute(self, sql: str, parameters: Sequence[object] = (), /) -> sqlite3.Cursor:
        return self._db.execute(sql.partition("=")[0] if sql.startswith(self._ignored) else sql, tuple(parameters))

    def executemany(self, sql: str, parameters: object, /) -> sqlite3.Cursor:
        raise AssertionError("never reached")

    def cursor(self) -> sqlite3.Cursor:
        return self._db.cursor()

    def close(self) -> None:
        self._db.close()


@pytest.mark.parametrize(
    ("ignored", "message"),
    [("PRAGMA synchronous", "ignored synchronous=NORMAL"), ("PRAGMA journal_mode", "write-ahead log")],
)
def test_an_ignored_pragma_is_an_error(tmp_path: Path, ignored: str, message: str) -> None:
    with pytest.raises(DataDirError, match=message):
        Store(tmp_path, synchronous="NORMAL", connect=lambda path: IgnoresPragma(path, ignored))


def test_a_second_process_is_refused(tmp_path: Path) -> None:
    script = (
        "import sys; from pathlib import Path\n"
        "from retinue.node.storage.store import Store; from retinue.errors import DataDirError\n"
        "try: Store(Path(sys.argv[1])).close()\n"
        "except DataDirError as error: print(error.detail)\n"
    )
    command = [sys.executable, "-c", script, str(tmp_path)]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    with closing(Store(tmp_path)):
        refused = subprocess.run(command, env=environment, capture_output=True, text=True, check=True, timeout=60)
        assert f"in use by process {os.getpid()}" in refused.stdout
    taken = subprocess.run(command, env=environment, capture_output=True, text=True, check=True, timeout=60)
    assert taken.stdout == ""


def test_a_second_store_in_this_process_is_refused(tmp_path: Path) -> None:
    with closing(Store(tmp_path)), pytest.raises(DataDirError, match="choose another directory"):
        Store(tmp_path)


def test_a_failed_open_releases_the_directory(tmp_path: Path) -> None:
    write(tmp_path, SaveState(HardState("me", name="follower1")))
    with pytest.raises(DataDirError, match="belongs to the member follower1, and this node is leader"):
        Store(tmp_path, member="leader")
    assert load(tmp_path, member="follower1").hard.node_id == "me"


def test_a_database_of_another_application_is_left_unchanged(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "retinue.db")) as db:
        db.execute("CREATE TABLE entries (recipe TEXT)")
    before = (tmp_path / "retinue.db").read_bytes()
    with pytest.raises(DataDirError, match="another application"):
        Store(tmp_path)
    assert (tmp_path / "retinue.db").read_bytes() == before


def test_a_file_that_is_not_a_database_is_left_unchanged(tmp_path: Path) -> None:
    (tmp_path / "retinue.db").write_text("my holiday diary, which is long enough to be inspected\n" * 100)
    with pytest.raises(DataDirError, match="is not a database"):
        Store(tmp_path)
    assert (tmp_path / "retinue.db").read_text().startswith("my holiday diary")


@pytest.mark.parametrize("other", [1, 2, 11])
def test_another_format_is_refused(tmp_path: Path, other: int) -> None:
    load(tmp_path)
    tamper(tmp_path, "REPLACE INTO meta VALUES ('format', ?, ?)", other, text_checksum("format", other))
    with pytest.raises(DataDirError, match=f"has format {other} and this release reads formats 3 to 10: start"):
        Store(tmp_path)


def test_a_database_locked_by_a_shell_is_reported(tmp_path: Path) -> None:
    def connect_without_timeout(path: str) -> SqliteConnection:
        return sqlite3.connect(path, isolation_level=None, timeout=0)

    with (
        closing(Store(tmp_path, connect=connect_without_timeout)) as store,
        closing(connect_without_timeout(str(tmp_path / "retinue.db"))) as shell,
    ):
        store.load()
        shell.execute("BEGIN IMMEDIATE")
        with pytest.raises(DataDirError, match="Another program has kept"):
            store.commit([SaveEntries(numbers(1))])
        shell.execute("ROLLBACK")
        store.commit([SaveEntries(numbers(2))])
        assert store.load().entries == numbers(2)


def test_a_read_only_file_is_reported(tmp_path: Path) -> None:
    def read_only(path: str) -> SqliteConnection:
        return sqlite3.connect(f"file:{path}?mode=ro", uri=True, isolation_level=None)

    load(tmp_path)
    with (
        pytest.raises(DataDirError, match="check its owner and permissions"),
        closing(Store(tmp_path, connect=read_only)) as store,
    ):
        store.load()


@pytest.mark.parametrize("obstacle", ["data", "data/lock/x", "data/retinue.db/x"])
def test_an_unusable_data_directory_is_reported(tmp_path: Path, obstacle: str) -> None:
    (tmp_path / obstacle).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / obstacle).write_text("in the way")
    with pytest.raises(DataDirError, match="cannot be"):
        Store(tmp_path / "data")


def test_a_full_disk_rolls_back_the_commit_which_can_be_retried(tmp_path: Path) -> None:
    connections: list[SqliteConnection] = []

    def connect(path: str) -> SqliteConnection:
        connections.append(connect_sqlite(path))
        connections[-1].execute("PRAGMA max_page_count=30")
        return connections[-1]

    large = [put(version, f"key{version}", bytes(4000)) for version in range(11, 60)]
    with closing(Store(tmp_path, connect=connect)) as store:
        store.load()
        store.commit([SaveEntries(numbers(10))])
        for _ in range(2):
            with pytest.raises(DiskFull, match="no space left"):
                store.commit(
                    [SaveEntries([put(3, "lost")]), SaveEntries(large), SaveState(HardState("lost", trusted=59))]
                )
        assert store.load().entries == numbers(10)
        store.commit([SaveEntries([put(11, "small")])])
        connections[0].execute("PRAGMA max_page_count=3000")
        store.commit([SaveEntries(large)])
    assert load(tmp_path).entries == [*numbers(10), *large]


def test_dropping_the_log_does_not_write_it_again(tmp_path: Path) -> None:
    def connect(path: str) -> SqliteConnection:
        db = connect_sqlite(path)
        db.execute("PRAGMA secure_delete=ON")  # The default of Debian's SQLite.
        return db

    write(tmp_path, SaveEntries(puts(1, 100, b"v" * 100_000)))
    with closing(Store(tmp_path, connect=connect)) as store:
        store.load()
        store.commit([DropLog(100)])
        assert (tmp_path / "retinue.db-wal").stat().st_size < 1_000_000


@pytest.mark.parametrize("group", [1, 10])
def test_the_write_ahead_log_stays_short(tmp_path: Path, group: int) -> None:
    with closing(Store(tmp_path, synchronous="OFF")) as store:
        store.load()
        for first in range(1, 1501, group):
            store.commit([SaveEntries(puts(first, group, bytes([1]) * 10_000))])
        assert (tmp_path / "retinue.db-wal").stat().st_size < 8 << 20
        assert (tmp_path / "retinue.db").stat().st_size > 10 << 20


def test_a_network_file_system_is_warned_of(tmp_path: Path, monkeypatch, caplog: pytest.LogCaptureFixture) -> None:
    types = {"/": "ext4", tmp_path / "shared": "nfs4", tmp_path / "shared" / "local": "xfs"}
    mounts = [SimpleNamespace(mountpoint=str(place), fstype=kind) for place, kind in types.items()]
    monkeypatch.setattr(psutil, "disk_partitions", lambda all: mounts)
    load(tmp_path / "shared-not")
    load(tmp_path / "shared" / "local" / "data")
    assert not caplog.messages
    load(tmp_path / "shared" / "data")
    assert "is on a network file system (nfs4)" in caplog.text


# --- SQL views for operators ---

SHOWN = [
    batch(1, Change(Kind.PUT, "a", b"old"), Change(Kind.PUT, "b", b"two"), Change(Kind.PUT, "b", b"three")),
    put(2, "a", "gr\u00fc\u00df".encode(), request_id="r"),
    Entry(3, 1, Kind.PUT, "gone", b"x"),
    Entry(4, 1, Kind.DELETE, "gone"),
    Entry(5, 1, Kind.PUT, "n", b"42", Encoding.JSON),
    Entry(6, 1, Kind.NOOP),
]


def test_the_view_kvstore_shows_the_newest_values(tmp_path: Path) -> None:
    write(tmp_path, SaveEntries(SHOWN))
    with closing(sqlite3.connect(tmp_path / "retinue.db")) as db:
        assert db.execute("SELECT key, value FROM kvstore").fetchall() == [
            ("a", "gr\u00fc\u00df"),
            ("b", "three"),
            ("n", "42"),
        ]
        assert db.execute("SELECT value FROM kvstore WHERE key = 'gone'").fetchall() == []


def test_the_view_log_names_what_happened(tmp_path: Path) -> None:
    write(tmp_path, SaveEntries(SHOWN))
    with closing(sqlite3.connect(tmp_path / "retinue.db")) as db:
        shown = db.execute("SELECT version, kind, key, value, request_id FROM log").fetchall()
    assert shown == [
        (1, "put", "a", "old", ""),
        (1, "put", "b", "three", ""),
        (2, "put", "a", "gr\u00fc\u00df", "r"),
        (3, "put", "gone", "x", ""),
        (4, "delete", "gone", "", ""),
        (5, "put", "n", "42", ""),
        (6, "noop", "", "", ""),
    ]


@pytest.mark.full
@pytest.mark.skipif(shutil.which("sqlite3") is None, reason="the sqlite3 shell is not installed")
def test_the_shell_reads_a_store_that_is_open(tmp_path: Path) -> None:
    with closing(Store(tmp_path)) as store:
        store.load()
        store.commit([SaveEntries(SHOWN), SaveState(HardState("me", promised=7))])
        command = ["sqlite3", str(tmp_path / "retinue.db")]
        query = "SELECT * FROM kvstore; SELECT value FROM meta WHERE name = 'state';"
        shown = subprocess.run([*command, query], capture_output=True, text=True, check=True, timeout=60).stdout
        assert shown.startswith("a|gr\u00fc\u00df\nb|three\nn|42\n")
        assert '"promised":7' in shown


@pytest.mark.slow
def test_the_oldest_shell_that_the_manual_names_reads_the_views(tmp_path: Path) -> None:
    [oldest] = re.findall(r"\b3\.\d+", marked_part("docs/reference/settings.md", "views"))
    write(tmp_path, SaveEntries(SHOWN))
    shell = [fetched("sqlite3", "sqlite", f"{oldest}.3"), "-readonly", tmp_path / "retinue.db"]
    shown = subprocess.check_output([*shell, "SELECT * FROM kvstore; SELECT count(*) FROM log"], text=True, timeout=60)
    assert shown == "a|gr\u00fc\u00df\nb|three\nn|42\n7\n"


def test_the_views_of_another_release_are_replaced_and_the_last_write_of_a_batch_counts(tmp_path: Path) -> None:
    repeating = b'{"a":"1","b":"2","a":"3","c":"4","c":null,"d":null,"d":{"expires_ms":4102444800000},"a":"2"}'
    write(tmp_path, SaveEntries([put(1, "a"), Entry(2, 1, Kind.BATCH, "", repeating)]))
    tamper(tmp_path, "DROP VIEW kvstore")
    tamper(tmp_path, "CREATE VIEW kvstore(key, value) AS SELECT key, value FROM log")
    load(tmp_path)
    with closing(sqlite3.connect(tmp_path / "retinue.db")) as db:
        assert db.execute("SELECT key, value FROM kvstore").fetchall() == [("a", "2"), ("b", "2"), ("d", "")]
        writes = db.execute("SELECT part, parts, value FROM log WHERE key = 'a'").fetchall()
    assert writes == [(0, 0, "v"), (0, 8, "1"), (2, 8, "3"), (7, 8, "2")]
