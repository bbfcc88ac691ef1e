"""Backup files: the promised format, the ways in which people save them, damage, and restoring into a directory."""

import gzip
import hashlib
import json
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from retinue.core.entries import Row
from retinue.core.log import Log
from retinue.core.origin import base_version
from retinue.errors import DataDirError
from retinue.node.storage.store import Store
from retinue.server.backup.format import BackupError, Encoder
from retinue.server.backup.reading import Reader, check, open_backup
from retinue.server.backup.restoring import has_data, restore_into
from retinue.server.backup.text_files import as_text
from tests.fuzz.packets import reader_of

pytestmark = pytest.mark.main

FIXTURE = Path(__file__).with_name("format1.jsonl")
"""Never edit it: every release must read it."""

CONTENT = FIXTURE.read_bytes()
ROWS = {
    "color": Row(7, 0, b"blue"),
    "digits": Row(8, 0, b"220"),
    "number": Row(9, 0, b"220", 1),
    "flags": Row(102, 0, b'{"beta":true,"pi":3.14159265358979323846}', 1),
    "bytes": Row(101, 0, b"\xff\0", 0, 32503680000000),
    "empty": Row(103, 0, b""),
    "caf\u00e9/\U0001f600": Row(104, 0, "a\r\nb\u2028\0".encode()),
    "expired": Row(105, 0, b"gone", 0, 1700000060000),
}


def at_version(version: int) -> dict[str, Row]:
    return {key: Row(version, 0, row.value, row.encoding, row.expires_ms) for key, row in ROWS.items()}


def rows_of(file: Path) -> dict[str, Row]:
    with open_backup(file) as reader:
        return dict(reader.rows())


def edited(old: bytes, new: bytes) -> bytes:
    """The fixture with one change, and the trailer that the manual describes."""
    assert old in CONTENT
    body = b"".join(CONTENT.replace(old, new).splitlines(keepends=True)[:-1])
    return body + json.dumps({"keys": len(ROWS), "sha256": hashlib.sha256(body).hexdigest()}).encode()


@pytest.fixture
def saved(tmp_path: Path) -> Callable[[bytes], Path]:
    def save(content: bytes) -> Path:
        (tmp_path / "backup").unlink(missing_ok=True)  # Truncating a file is slow on some file systems.
        (tmp_path / "backup").write_bytes(content)
        return tmp_path / "backup"

    return save


def test_format_1_is_read_and_written() -> None:
    assert rows_of(FIXTURE) == at_version(0)
    encoder = Encoder()
    header = encoder.header("cc75a1f04b7e4d0c9a3e5b6d7f801234", 346, 1700000000000, "leader")
    assert header + encoder.records(ROWS.items()) + encoder.trailer() == CONTENT


SAVED_AS = {
    "gzip": gzip.compress(CONTENT),
    "crlf": CONTENT.replace(b"\n", b"\r\n"),
    "bom": b"\xef\xbb\xbf" + CONTENT,
    "utf-16": CONTENT.decode().replace("\n", "\r\n").encode("utf-16"),
    "a long line": CONTENT.replace(b"\n", b" " * (3 << 20) + b"\n", 2).replace(b" " * (3 << 20), b"", 1),
    "no last newline": CONTENT.rstrip(),
    "blank lines": b"\n" + CONTENT.replace(b"\n", b" \n\n"),
    "unknown fields": edited(b'"version"', b'"later":1,"version"'),
}


@pytest.mark.parametrize("way", SAVED_AS)
def test_a_backup_saved_another_way_is_the_same(saved: Callable[[bytes], Path], way: str) -> None:
    assert rows_of(saved(SAVED_AS[way])) == at_version(0)


@pytest.mark.parametrize("way", ["gzip", "bom", "utf-16"])
def test_the_format_is_detected_if_a_pipe_brings_one_byte_first(way: str) -> None:
    pipe = reader_of([SAVED_AS[way][:1], SAVED_AS[way][1:]])
    assert dict(Reader("It", as_text(pipe, "It"), lambda: None).rows()) == at_version(0)


@pytest.mark.parametrize("content", [CONTENT.rstrip(), gzip.compress(CONTENT)], ids=["plain", "gzip"])
def test_every_truncation_and_changed_byte_is_detected(saved: Callable[[bytes], Path], content: bytes) -> None:
    for place in range(len(content)):
        with pytest.raises(BackupError):
            check(saved(content[:place]))
        try:
            rows = rows_of(saved(content[:place] + bytes([content[place] ^ 4]) + content[place + 1 :]))
        except BackupError:
            continue
        assert rows == at_version(0), "only bits that gzip ignores may change"
        assert content != CONTENT.rstrip()


REFUSED = {
    "is empty": b"",
    "an RDB file": b"REDIS0009\xff",
    "gzip twice": gzip.compress(gzip.compress(CONTENT)),
    "encrypted with age": b"age-encryption.org/v1\n-> X25519 abc\n--- def\n\xff\xfe",
    "If it is encrypted": b"\x8c\x0d\x04\x09\x03\x02\xff",  # by gpg --symmetric
    "line 2: zero bytes": CONTENT.splitlines(keepends=True)[0] + bytes(4096),
    "does not begin with the header": CONTENT.split(b"\n", 1)[1],
    "is an export, not a backup: .* `retinue load`": b'{"key":"a","value":1}\n',
    "is an export": ('{"key": "a", "value": "' + "x" * 100_000 + '"}').encode("utf-16"),
    "not UTF-8 text": CONTENT.replace(b"blue", b"bl\xfc"),
    "has backup format 5": edited(b'"format_version":1', b'"format_version":5'),
    "truncated after 8 keys": CONTENT[:-20],
    "checksum is wrong": CONTENT.replace(b"blue", b"pink"),
    "it has 7 keys": CONTENT.replace(CONTENT.splitlines(keepends=True)[1], b""),
    "more text after its end": CONTENT * 2,
    "line 2: key 'color' needs exactly one": edited(b'"text":"blue"', b'"value":"blue"'),
    "line 4: JSON is malformed": edited(b'"json":"220"', b'"json":"2 20"'),
    "too high": edited(b'"version":346', b'"version":9007199254740991'),
}


@pytest.mark.parametrize("message", REFUSED)
def test_a_bad_file_restores_nothing(saved: Callable[[bytes], Path], tmp_path: Path, message: str) -> None:
    data = tmp_path / "data"
    with pytest.raises(BackupError, match=message):
        restore_into(data, saved(REFUSED[message]), nodes=3, write_quorum=1)
    assert {file.name for file in data.glob("*")} <= {"lock", ".gitignore"}


def test_a_restore_fills_an_empty_directory_and_no_other(tmp_path: Path) -> None:
    restored = restore_into(tmp_path, FIXTURE, nodes=3, write_quorum=1)
    assert (restored.keys, restored.expired) == (7, 1)
    assert base_version(restored.cluster_id) == restored.version > restored.header.taken_ms * 1000
    assert base_version(restored.header.cluster_id) == 0
    with pytest.raises(DataDirError, match="never overwrites"):
        restore_into(tmp_path, FIXTURE, nodes=1, write_quorum=0)
    with closing(Store(tmp_path)) as store:
        log = Log(store.load())
        assert store.opened.clean
    assert log.trusted == log.floor == restored.version
    assert dict(log.rows) == {key: row for key, row in at_version(restored.version).items() if key != "expired"}


def test_versions_stay_above_the_backup_if_the_clock_is_behind(saved: Callable[[bytes], Path], tmp_path: Path) -> None:
    file = saved(edited(b'"version":346', b'"version":8000000000000000'))
    assert restore_into(tmp_path / "data", file, nodes=1, write_quorum=0).version > 8000000000000000
    assert has_data(tmp_path / "data")
