"""No subcommand leaves keys out in silence: binary and long keys, and those of other databases."""

import asyncio
import subprocess

import pytest
import redis

from retinue import AsyncClient, Client, cli
from retinue.core.keyspace.names import KEY_BYTES
from retinue.plumbing.processes import RETINUE
from tests.waiting import wait_until

pytestmark = pytest.mark.main

HIDDEN = ["é/".encode() + b"\xff", "é/".encode() + b"x" * 2000]
OTHERS = ["é", "é0", b"\xe9/", b"\xff", b"", "f" * 2000]


@pytest.fixture
def leader(start_leader):
    return start_leader()


@pytest.fixture
def write(leader):
    def writing(keys, db=0):
        with redis.Redis(port=leader.resp.port, db=db) as client:
            client.mset(dict.fromkeys(keys, 1))

    return writing


@pytest.fixture
def run(leader, capsys):
    def running(*words):
        assert cli.main([*words, "--url", leader.http.url]) == 0
        return capsys.readouterr()

    return running


@pytest.mark.parametrize("db", [0, 2])
@pytest.mark.parametrize("text_keys", [0, 1500])
def test_a_delete_counts_and_removes_every_key_with_its_prefix(leader, write, run, db, text_keys):
    for number in range(3):
        write([*HIDDEN, *OTHERS, *(f"é/{each}" for each in range(text_keys))], number)
    out, err = run("delete", "--prefix", "é/", "--yes", "--db", str(db))
    count = f"{text_keys + 2:,} keys"
    assert (out, err) == (f"deleted {count}\n", f"The prefix 'é/' has {count} in database {db}.\n")
    sizes = leader("GET", "/keyspace").json()["keys"][:3]
    assert sizes == [len(OTHERS) + (0 if number == db else text_keys + 2) for number in range(3)]


def test_the_longest_keys_are_deleted_in_small_batches(leader, write):
    async def delete():
        async with AsyncClient(leader.http.url) as client:
            return await client.delete_prefix("p/")

    write([f"p/{number}".ljust(KEY_BYTES) for number in range(40)])
    first = leader("DELETE", "/kv?prefix=p/").json()
    assert (first["writes"], first["more"], asyncio.run(delete())) == (15, True, 25)
    assert leader("GET", "/count").json()["count"] == 0


def test_a_scan_names_the_keys_that_it_cannot_show(leader, write, run, monkeypatch):
    monkeypatch.setattr("retinue.client.listing.PAGE_SIZE", 1)
    write(["é/1", "é/2", *OTHERS]), write(HIDDEN, 1)
    assert run("scan", "é/") == ("é/1\t1\né/2\t1\n", "")
    write(HIDDEN)
    for options in [], ["--reverse"], ["--limit", "1", "--json"]:
        out, err = run("scan", "é/", *options)
        assert out
        assert err.startswith("retinue: The listing leaves out keys that only Redis clients can read. Key 'é/xxx")
    with Client(leader.http.url) as client:
        assert client.scan("é/").left_out[1:] == ["Key 'é/\\xff' is not 1 to 1024 bytes of UTF-8."]


def test_a_watch_warns_once_of_the_keys_that_it_cannot_show(leader, write, caplog):
    with Client(leader.http.url) as client:
        write(OTHERS), write(HIDDEN, 1), write(["é/1"])
        assert ([change.key for change in client.watch("é/", since=0, timeout=0.3)], caplog.messages) == (["é/1"], [])
        write(HIDDEN[:1]), write(HIDDEN[1:])
        for since, first in (None, "é/xxx"), (0, "é/\\xff"):
            caplog.clear()
            assert [change.key for change in client.watch("é/", since=since, timeout=0.3)] == ["é/1"]
            assert [f"Key '{first}" in message for message in caplog.messages] == [True]


def test_the_subcommand_watch_prints_that_warning(leader, write):
    with subprocess.Popen([*RETINUE, "watch", "--url", leader.http.url], stderr=subprocess.PIPE, text=True) as process:
        try:
            wait_until(lambda: leader.node.watches.count)
            write([b"\xff\n\n"])
            assert "Key '\\xff\\x0a\\x0a' is not" in process.stderr.readline()
        finally:
            process.kill()


def test_an_export_names_the_other_databases_that_have_its_prefix(write, run):
    write(["a/1"], 1), write([b"a/\xff"], 2), write(["b/1"], 15)
    out, err = run("export")
    assert not out
    assert "has only database 0, and leaves out the keys of databases 1, 2 and 15: export and load" in err
    assert "has only database 1, and leaves out the keys of database 2: " in run("export", "a/", "--db", "1").err
    assert "database" not in run("export", "b/", "--db", "15").err
