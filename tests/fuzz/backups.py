"""Backups, from a file or a pipe. The input is also read with a right checksum, and compressed."""

import gzip
import hashlib

import msgspec

from retinue.core.entries import Row
from retinue.core.keyspace.names import Names
from retinue.core.keyspace.table import Table
from retinue.server.backup.format import BackupError, Encoder, Trailer
from retinue.server.backup.reading import Reader
from retinue.server.backup.text_files import as_text
from tests.fuzz.packets import reader_of, splits
from tests.server.backup.test_collections import FIXTURE, content_of
from tests.server.backup.test_collections import ROWS as COLLECTIONS
from tests.server.backup.test_files import ROWS as STRINGS

MODULES = {"retinue.server.backup.reading", "retinue.server.backup.format", "retinue.server.backup.chunks"}
WORDS = [b"[" * 64, b"\\ud800", b"null", b'"nan"', b"1e999", b'{"base64":"/w=="}', b'"db":1,', b'"offset":1,', b"\r"]


def seeds():
    names = Names()
    marked = {names.databases[3].name_of(b"\xff"): Row(7, 0, b"blue")}
    small = [encoded({name: row}, names) for name, row in (STRINGS | COLLECTIONS | marked).items()]
    return [*small, FIXTURE.read_bytes(), gzip.compress(small[0], mtime=0), small[0].decode().encode("utf-16")]


def encoded(rows, names):
    encoder = Encoder(names)
    header = encoder.header("c" * 32, 346, 1700000000000, "leader", has_databases=True)
    return header + encoder.records(rows.items()) + encoder.trailer()


def check(data):
    for content in data, with_right_trailer(data):
        whole = restored([content])
        for packets in splits(content):
            assert restored(packets) == whole
    assert restored(next(splits(gzip.compress(content, mtime=0)))) == whole
    if whole is not BackupError:
        assert restored([encoded(*read([content]))]) == whole


def with_right_trailer(data):
    lines = [line.strip() + b"\n" for line in data.splitlines()[:-1] if line.strip()]
    keys = sum(b'"offset"' not in line for line in lines[1:])
    return b"".join(lines) + msgspec.json.encode(Trailer(keys, hashlib.sha256(b"".join(lines)).hexdigest()))


def read(packets):
    """The rows that a node would load, and their names."""
    reader, table = Reader("It", as_text(reader_of(packets), "It"), lambda: None), Table()
    for name, row in reader.rows(1):
        table.load({name: row})
    return dict(table.items()), reader.names


def restored(packets):
    """The content of each database and key, or `BackupError`."""
    try:
        rows, names = read(packets)
    except BackupError:
        return BackupError
    return {(names.number_of(name), names.key_of(name)): content_of(row) for name, row in rows.items()}
