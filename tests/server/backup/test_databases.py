"""Databases and binary keys in backups and salvages."""

import json
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
import redis

from retinue.server.backup.restoring import restore_into
from retinue.server.backup.salvage.saving import salvage
from tests.server.resp.psync import everything
from tests.serving import lone_leader

FIXTURE = Path(__file__).with_name("format3.jsonl")
CONTENTS = {
    0: {b"a": (b"zero", -1), b"": (b"empty", -1), b"\x7fabcdefghij1:a": (b"text", -1)},
    1: {b"a": (b"one", 32503680000000)},
    15: {b"\xff\0": ((b"list", [b"job"]), -1)},
}


def restored(host, file, data_dir):
    restore_into(data_dir, file, nodes=1, write_quorum=0)
    served = lone_leader(host, memory=False, data_dir=data_dir)
    try:
        for db, expected in CONTENTS.items():
            with redis.Redis(port=served.resp.port, db=db) as client:
                assert everything(client) == expected
        return served("GET", "/backup").body
    finally:
        host.stop(served)


def test_format_3_is_read_and_written(host, tmp_path):
    def records(backup):
        return [json.loads(line) | {"version": 0} for line in sorted(backup.splitlines()[1:-1])]

    assert records(restored(host, FIXTURE, tmp_path)) == records(FIXTURE.read_bytes())


@pytest.mark.parametrize("lost", ["0", "name = 'state'", "1"])
def test_a_salvage_finds_the_databases_also_without_the_flag(host, tmp_path, lost):
    restored(host, FIXTURE, tmp_path / "damaged")
    with closing(sqlite3.connect(tmp_path / "damaged" / "retinue.db")) as shell:
        shell.executescript(f"DELETE FROM meta WHERE {lost}; DELETE FROM entries WHERE kind = 4; VACUUM")
    salvage(tmp_path / "damaged", tmp_path / "salvaged.jsonl")
    restored(host, tmp_path / "salvaged.jsonl", tmp_path / "new")


def test_a_node_writes_format_3_only_while_a_key_needs_it(start_leader):
    def backup():
        header, *records, _ = map(json.loads, served("GET", "/backup").body.splitlines())
        return header["format_version"], [record["key"] for record in records]

    served = start_leader()
    served("PUT", "/kv/a?db=1", {"value": 1})
    assert backup() == (3, ["a"])
    served("DELETE", "/kv/a?db=1")
    served("POST", "/set", {"key": served.node.names.mark, "value": 1})
    assert backup() == (1, [served.node.names.mark])
