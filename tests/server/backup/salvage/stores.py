"""Real stores as bytes, and their salvage."""

import tempfile
from pathlib import Path

from retinue.core.keyspace.table import Table
from retinue.lab.simulator.collection_model import Value, value_of
from retinue.node.storage.store import Store
from retinue.server.backup.reading import open_backup
from retinue.server.backup.salvage.saving import Salvaged, salvage
from tests.server.backup.salvage.histories import Commits

DATABASE, WAL, WATERMARK = "retinue.db", "retinue.db-wal", "watermark"

Files = dict[str, bytes]


def files_in(directory: Path) -> Files:
    return {file.name: file.read_bytes() for file in sorted(directory.iterdir()) if file.is_file()}


def stored(commits: Commits, stale_at: int = 0) -> tuple[Files, Files, Files]:
    """The files before the commit `stale_at`, after a crash at the end, and after a clean shutdown."""
    with tempfile.TemporaryDirectory() as name:
        store = Store(directory := Path(name), synchronous="OFF")
        store.load()
        for number, saves in enumerate(commits):
            if number == stale_at:
                stale = files_in(directory)
            if saves:
                store.commit(saves)
            else:
                store.close()
                store = Store(directory, synchronous="OFF")
                store.load()
        crashed = files_in(directory)
        store.close()
        return stale, crashed, files_in(directory)


def salvaged(files: Files, *, with_guesses: bool = False) -> tuple[Salvaged, dict[str, Value]]:
    """The report for these files, and the keys that a restore reads from the backup."""
    with tempfile.TemporaryDirectory() as folder:
        (directory := Path(folder, "data")).mkdir()
        for name, content in files.items():
            (directory / name).write_bytes(content)
        report = salvage(directory, Path(folder, "backup"), with_guesses=with_guesses)
        assert files_in(directory) == files
        table = Table()
        with open_backup(Path(folder, "backup")) as reader:
            for key, row in reader.rows(1, None):
                table.load({key: row})
    return report, {key: value_of(row) for key, row in table.items()}


def wrong_keys(report: Salvaged, saved: dict[str, Value], keys: dict[str, Value]) -> list[str]:
    certain = {*saved, *(() if report.may_lack_keys else keys)} - {*report.keys_in_doubt}
    return [key for key in certain if saved.get(key) != keys.get(key)]


def overwritten(content: bytes, at: int, new: bytes) -> bytes:
    return (content[:at] + new + content[at + len(new) :])[: len(content)]
