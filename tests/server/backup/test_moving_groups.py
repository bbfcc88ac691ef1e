"""Consumer groups on their way through imports, restarts, snapshots and backups, with real processes."""

import json
from pathlib import Path

import pytest
import redis

from retinue.cli import main
from retinue.core.keyspace.stream_layout import (
    MAX_DELIVERIES,
    Consumer,
    Cursor,
    PendingEntry,
    decode_part,
    is_group_field,
)
from retinue.plumbing.settings import RESP_PORT_OFFSET
from retinue.server.backup.format import BackupError
from retinue.server.backup.importing.connection import PERMISSIONS, Connection, connect
from retinue.server.backup.importing.groups import group_pages
from retinue.server.backup.importing.keys import KeyReader
from retinue.server.backup.importing.obstacles import Obstacles
from retinue.server.backup.importing.url import parse_url
from retinue.server.resp.protocol.replies import array, bulk, integer, mapping
from tests.collection_rows import id_of
from tests.consumer_groups import add_groups, stream_state
from tests.server.backup.importing.scripted import scripted_connection
from tests.server.backup.importing.test_importing import imported, source, url_of  # noqa: F401
from tests.server.backup.test_interrupted import options  # noqa: F401
from tests.server.resp.psync import REDIS, VALKEY, external_server
from tests.system.cluster.verification import status
from tests.waiting import wait_until

# ruff: noqa: F811


@pytest.mark.parametrize("source", [VALKEY, pytest.param(REDIS, marks=pytest.mark.slow)], indirect=True)
def test_a_group_goes_from_valkey_through_a_backup_and_back(source, options, tmp_path, capsys) -> None:
    add_groups(source, count=2500)
    expected, port = stream_state(source, "jobs"), int(options[3]) - RESP_PORT_OFFSET
    source.execute_command("ACL", "SETUSER", "reader", "on", ">word", *PERMISSIONS.split())
    assert main(["restore", url_of(source, "reader:word@"), *options, "--json"]) == 0
    assert (json.loads(capsys.readouterr().out)["warnings"], source.acl_log()) == ([], [])
    with redis.Redis(port=port) as ours:
        assert stream_state(ours, "jobs") == expected
        with_times = stream_state(ours, "jobs", has_times=True)
    assert main(["backup", "saved.jsonl", f"--url=http://127.0.0.1:{options[3]}"]) == 0
    assert main(["stop", "--data-dir", "data"]) == 0
    Path("data").rename("imported")
    assert main(["restore", "saved.jsonl", *options]) == 0
    with external_server(VALKEY, tmp_path) as back:
        back.replicaof("127.0.0.1", port)
        wait_until(lambda: back.info("replication")["master_link_status"] == "up")
        back.replicaof("NO", "ONE")
        assert stream_state(back, "jobs") == expected
        assert stream_state(back, "jobs", has_times=True) == with_times
        assert back.xautoclaim("jobs", "workers", "new", 3_000_000, justid=True) == [b"7-5"]


@pytest.mark.slow
def test_groups_survive_copies_restarts_snapshots_a_salvage_and_an_import(start_cluster, options, tmp_path) -> None:
    cluster = start_cluster(followers=2, write_quorum=1, log_retention=1)
    cluster.stop(["follower2"])
    ports = [port - RESP_PORT_OFFSET for port in cluster.ports]
    with redis.Redis(port=ports[0]) as ours:
        add_groups(ours, "first", 1500)
        expected = stream_state(ours, "first", has_times=True)
        ours.copy("first", "second"), ours.move("second", 3)
        with redis.Redis(port=ports[0], db=3) as other:
            other.rename("second", "jobs"), other.move("jobs", 0)
        version = status(cluster, "leader")["trusted"]
        for _ in range(80):  # Then a checkpoint replaces the log, and follower2 needs a snapshot.
            ours.set("filler", bytes(1 << 20))
    wait_until(lambda: all(status(cluster, name)["floor"] > version for name in ("leader", "follower1")))
    cluster.stop(["leader", "follower1"])
    cluster.start()
    cluster.converge()
    for port in ports:
        with redis.Redis(port=port) as ours:
            assert stream_state(ours, "jobs", has_times=True) == expected
    assert main(["salvage", "salvaged.jsonl", "--data-dir", str(cluster.node_dir("follower2"))]) == 0
    with redis.Redis(port=ports[1]) as old, redis.Redis(port=int(options[3]) - RESP_PORT_OFFSET) as new:
        for number, origin in enumerate(["salvaged.jsonl", url_of(old)]):
            assert main(["restore", origin, *options]) == 0
            assert stream_state(new, "jobs") == stream_state(old, "jobs")
            assert main(["stop", "--data-dir", "data"]) == 0
            Path("data").rename(f"used{number}")


def test_a_stream_without_groups_keeps_its_counters(source, options) -> None:
    for id_ in range(1, 6):
        source.xadd("log", {"f": "v"}, id_, maxlen=3, approximate=False)
    source.xdel("log", 4)
    assert main(["restore", url_of(source), *options]) == 0
    with redis.Redis(port=int(options[3]) - RESP_PORT_OFFSET) as ours:
        assert stream_state(ours, "log") == stream_state(source, "log")


@pytest.mark.parametrize(
    "change", ["XACK jobs workers 7-8", "XCLAIM jobs workers ann 0 7-8", "XGROUP SETID jobs workers 0"]
)
def test_a_change_of_a_group_fails_the_import(source, tmp_path, change) -> None:
    add_groups(source)
    with pytest.raises(BackupError, match="--ignore-changes"):
        imported(url_of(source), tmp_path, lambda: source.execute_command(*change.split()))


def parts_read(connection: Connection, meanwhile) -> list[Cursor | Consumer | PendingEntry]:
    """The parts of the only stream. `meanwhile` runs after each page."""
    found = []
    for _, pages in KeyReader(connection, 1 << 20, Obstacles()).read():
        for page in pages:
            found += [decode_part(*each) for each in page.items() if is_group_field(each[0])]
            meanwhile()
    return found


def test_no_job_is_skipped_while_workers_go_on(source) -> None:
    def work() -> None:
        source.xadd("jobs", {"f": "v"}, "1-*")
        source.xreadgroup("g", f"worker {source.incr('turn')}", {"jobs": ">"}, count=1)

    source.xgroup_create("jobs", "g", mkstream=True)
    for number in range(1, 10):
        source.xadd("jobs", {"f": "v"}, f"1-{number}")
    source.xreadgroup("g", "first", {"jobs": ">"}, count=2)
    with connect(parse_url(url_of(source), {})) as connection:
        cursor, *parts = parts_read(connection, work)
    pending = [each for each in parts if isinstance(each, PendingEntry)]
    assert cursor.last_delivered_id == id_of(1, 2)
    assert {id_of(1, 1), id_of(1, 2)} < {each.id for each in pending}
    assert {each.consumer for each in pending} <= {each.name for each in parts if isinstance(each, Consumer)}


@pytest.mark.parametrize(("consumers", "owner"), [([b"bob", b"ann"], b"ann"), ([], b"released")])
def test_a_released_entry_gets_an_owner_and_is_idle(consumers, owner) -> None:
    """Only Redis 8.8 has XNACK. These are its replies to XPENDING and XINFO CONSUMERS after `XNACK ... FATAL`."""
    released = array([bulk(b"1-0"), bulk(b""), integer(-1), integer(MAX_DELIVERIES)])
    listed = [mapping(2, {"name": bulk(name), "idle": integer(1), "inactive": integer(1)}) for name in consumers]
    connection = scripted_connection(array([released]), array(listed))
    group = {b"name": b"g", b"last-delivered-id": b"1-0", b"pending": 1}
    pages = list(group_pages(connection, b"jobs", group, id_of(1, 0)))
    parts = {decode_part(*each) for page in pages for each in page.items()}
    assert {each.name for each in parts if isinstance(each, Consumer)} == {*consumers, owner}
    [pending] = [each for each in parts if isinstance(each, PendingEntry)]
    assert pending == PendingEntry(b"g", id_of(1, 0), owner, 0, MAX_DELIVERIES)


def test_a_group_that_is_destroyed_meanwhile_is_no_error(source) -> None:
    add_groups(source)
    with connect(parse_url(url_of(source), {})) as connection:
        parts = parts_read(connection, lambda: source.xgroup_destroy("jobs", "workers"))
    assert [type(each) for each in parts if each.group == b"workers"] == [Cursor]
