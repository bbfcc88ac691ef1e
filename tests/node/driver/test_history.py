"""Old changes are not served to watches, and leave the disk."""

import random
import time
from contextlib import closing

import pytest

from retinue import Client, LocalCluster
from retinue.errors import Compacted
from retinue.node.driver.history import NOTES_PER_PERIOD, READ_BYTES
from retinue.node.links.cluster_time import ClusterTime
from tests.server.resp.serving import Raw, encoded
from tests.serving import lone_leader
from tests.waiting import wait_until

HOUR_S = 3600
SECRET = "stored-by-mistake"
ALONE = {"followers": (), "write_quorum": 0}


@pytest.fixture
def pass_wall_time(monkeypatch):
    """Moves the time of the nodes in this process."""
    offsets_s = []
    for name in "earliest_ms", "latest_ms":
        monkeypatch.setattr(ClusterTime, name, lambda _: int((time.time() + sum(offsets_s)) * 1000))
    return offsets_s.append


def store_and_delete_secrets(client):
    """One secret fits into a page of the database, and the other is spread over several."""
    client.put("short", SECRET)
    client.put("long", random.Random(1).randbytes(9000).hex().replace("a0", SECRET) + SECRET)
    client.put("kept", 1)
    client.delete("short")
    return client.delete("long").version


def files_with_secret(folder):
    return [path for path in folder.rglob("retinue.db*") if SECRET.encode() in path.read_bytes()]


def poll(host, served):
    """Let the history age now, instead of within a second."""

    async def age():
        served.node.driver._age_history()

    host.run(age())


def age_all(host, served, pass_wall_time):
    for _ in range(2):
        pass_wall_time(HOUR_S)
        poll(host, served)
    log = served.node.replica.log
    wait_until(lambda: log.floor >= served.node.replica.compaction.aged - 1)


def is_served(served, since, prefix=""):
    with Client(served.http.url) as client:
        try:
            list(client.watch(prefix, since=since, timeout=0))
        except Compacted:
            return False
    return True


def test_a_deleted_value_is_neither_served_nor_kept_after_an_hour(nodes, host, pass_wall_time):
    nodes.start(1, 2, 0)
    with Client(nodes.url(0)) as client:
        first = client.put("order", "paid", request_id="order-1").version
        last = store_and_delete_secrets(client)
        wait_until(lambda: all(nodes.status(number)["trusted"] == last for number in range(3)))
        for passed_s, expected in ((60, True), (HOUR_S - 60, True), (60, False)):
            assert files_with_secret(nodes.folder)
            pass_wall_time(passed_s)
            for served in nodes.running.values():
                poll(host, served)
                assert (is_served(served, 0), is_served(served, last)) == (expected, True)
        wait_until(lambda: not files_with_secret(nodes.folder))
        assert client.put("order", "paid", request_id="order-1").version == first
        assert [item.key for item in client.scan()] == ["kept", "order"]


def test_a_follower_that_was_away_for_longer_than_the_history_keeps_no_deleted_value(nodes, host, pass_wall_time):
    nodes.start(1, 2, 0)
    with Client(nodes.url(0)) as client:
        version = client.put("long", SECRET * 5000).version
        wait_until(lambda: nodes.status(2)["trusted"] == version)
        nodes.stop(2)
        version = max(client.delete("long").version, *(client.put("k", number).version for number in range(2)))
    for number in (0, 1):
        wait_until(lambda number=number: nodes.status(number)["trusted"] == version)
        age_all(host, nodes[number], pass_wall_time)
    nodes.start(2)
    wait_until(lambda: nodes.status(2)["floor"] == version)
    wait_until(lambda: not files_with_secret(nodes.folder))


@pytest.mark.main
def test_a_watch_resumes_from_any_age_if_it_has_missed_nothing(nodes, host, pass_wall_time):
    nodes.start(0, **ALONE)
    with Client(nodes.url(0)) as client:
        first = client.put("app:orders/1", "new").version
        seen = client.put("app:orders/1", "paid").version
        client.put("app:positions/shipping", seen)
        store_and_delete_secrets(client)
    for _ in range(2):
        age_all(host, nodes[0], pass_wall_time)
        nodes.stop()
        nodes.start(0, **ALONE)
    assert nodes.status(0)["floor"] > seen
    assert not is_served(nodes[0], first, "app:orders/")
    assert not any(is_served(nodes[0], seen, prefix) for prefix in ("", "app:", "app:pos", "short"))
    with Client(nodes.url(0)) as client:
        client.delete("app:orders/1")
        for since in (seen, seen + 1):
            with closing(client.watch("app:orders/", since=since, timeout=20)) as changes:
                assert next(changes).deleted


@pytest.mark.parametrize(
    "missed",
    [
        [("DEL", "a/1")],
        [("SET", "a/2", "v"), ("DEL", "a/2")],
        [("HSET", "a/2", "field", "v")],
        [("SELECT", "3"), ("SET", "a/2", "v")],
        [("FLUSHALL",)],
        [("SET", "a/2", "v" * (READ_BYTES + 1))],
    ],
    ids=["deletion", "passing-key", "collection", "database", "flush", "unread"],
)
def test_a_position_ends_with_the_first_change_that_it_has_missed(nodes, host, pass_wall_time, missed):
    nodes.start(0, **ALONE)
    with Client(nodes.url(0)) as client, closing(Raw(nodes[0].resp.port)) as redis:
        seen = client.put("a/1", 1).version
        for command in (*missed, ("SET", "b/1", "v"), ("SET", "b/2", "v")):
            redis.send(encoded(*command))
            assert not redis.line().startswith(b"-")
    age_all(host, nodes[0], pass_wall_time)
    with Client(nodes.url(0), db=3 if missed[0][0] == "SELECT" else 0) as client, pytest.raises(Compacted):
        next(client.watch("a/", since=seen, timeout=1))


def test_an_old_version_that_deleted_one_of_several_keys_is_no_position(nodes, host, pass_wall_time):
    nodes.start(0, **ALONE)
    with Client(nodes.url(0)) as client:
        client.batch({"a/1": 1, "b/1": 1})
        version = client.batch({"a/2": 1, "c/1": 1, "c/2": 1}, ["a/1", "b/1"]).version
        client.put("other", 1)
        client.put("other", 2)
    age_all(host, nodes[0], pass_wall_time)
    assert [is_served(nodes[0], version, prefix) for prefix in ("a/", "b/", "c/")] == [False, True, True]


def test_a_watch_cannot_begin_beyond_the_retention_while_the_log_is_still_there(nodes):
    nodes.start(0, log_retention=5, **ALONE)
    with Client(nodes.url(0)) as client:
        last = max(client.put("k", number).version for number in range(10))
    assert nodes.status(0)["floor"] == 0
    assert (is_served(nodes[0], last - 6), is_served(nodes[0], last - 5)) == (False, True)


def test_the_history_ages_while_the_node_is_stopped(nodes, pass_wall_time):
    nodes.start(0, **ALONE)
    with Client(nodes.url(0)) as client:
        last = store_and_delete_secrets(client)
    nodes.stop()
    pass_wall_time(HOUR_S)
    nodes.start(0, **ALONE)
    assert (is_served(nodes[0], last - 2), is_served(nodes[0], last)) == (False, True)
    wait_until(lambda: not files_with_secret(nodes.folder))


def test_the_history_of_a_node_in_memory_ends_too(host, pass_wall_time):
    leader = lone_leader(host)
    with Client(leader.http.url) as client:
        last = store_and_delete_secrets(client)
    for _ in range(2):
        pass_wall_time(HOUR_S)
        poll(host, leader)
    wait_until(lambda: list(leader.node.driver.store.log) == [last])
    host.stop(leader)


def test_a_large_state_waits_for_its_checkpoint_but_its_watches_end_on_time(nodes, host, pass_wall_time):
    nodes.start(0, **ALONE)
    replica, history = nodes.node(0).replica, nodes.node(0).driver.history
    with Client(nodes.url(0)) as client:
        client.batch({f"k{number}": "v" * 1000 for number in range(100)})
        replica.limits = type(replica.limits)(log_bytes=replica.log.rows.size_bytes // 3)
        for minutes in range(0, 170, 2):
            client.put("k", minutes)
            pass_wall_time(120)
            poll(host, nodes[0])
    assert (is_served(nodes[0], 0), replica.compaction.overdue) == (False, 0)
    assert len(history._notes) <= NOTES_PER_PERIOD // 2 + 2
    pass_wall_time(20 * 60)
    wait_until(lambda: replica.log.floor > 0)


def test_frequent_restarts_do_not_add_a_note_each(nodes):
    for _ in range(5):
        nodes.start(0, **ALONE)
        nodes.put("blue")
        history = nodes.node(0).driver.history
        nodes.stop()
    assert len(history._notes) == 2


def test_the_history_ages_after_the_clock_was_set_back(nodes, host, pass_wall_time):
    pass_wall_time(100 * HOUR_S)
    nodes.start(0, **ALONE)
    with Client(nodes.url(0)) as client:
        store_and_delete_secrets(client)
    for passed_s, expected in ((60, True), (-100 * HOUR_S, True), (HOUR_S, False)):
        pass_wall_time(passed_s)
        poll(host, nodes[0])
        assert is_served(nodes[0], 0) == expected


def test_an_idle_node_writes_no_notes(nodes, host, pass_wall_time):
    nodes.start(0, **ALONE)
    nodes.put("blue")
    store, notes = nodes.node(0).driver.store, set()
    pass_wall_time(60)
    wait_until(lambda: store.get_meta("history"))
    for _ in range(5):
        pass_wall_time(HOUR_S)
        poll(host, nodes[0])
        notes.add(store.get_meta("history"))
    assert len(notes) == 1


@pytest.mark.full
def test_a_short_lived_program_removes_what_its_last_run_deleted(tmp_path):
    with LocalCluster(directory=tmp_path, history_s=1) as store:
        store_and_delete_secrets(store.client())
    assert files_with_secret(tmp_path)
    time.sleep(1)  # Only time makes the history old.
    with LocalCluster(directory=tmp_path, history_s=1) as store, pytest.raises(Compacted):
        next(store.client().watch(since=0))
    assert not files_with_secret(tmp_path)
