"""PSYNC with consumer groups: real Redis and Valkey servers get the same cursors, owners and delivery counts."""

import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import redis

from tests.consumer_groups import TOP, add_groups, stream_state
from tests.server.resp.replication.test_psync_collections import server  # noqa: F401
from tests.server.resp.serving import Raw, encoded
from tests.serving import Cluster, wait_until

# ruff: noqa: F811

# x is a key, g a group, c a consumer, n a count, and i a low id.
LOAD = """XADD x 1-* f v; XADD x 1-* f v; XADD x 1-* f v; XADD x MAXLEN 6 1-* f v; XDEL x i i i;
XGROUP CREATE x g 0 MKSTREAM; XGROUP CREATECONSUMER x g c; XREADGROUP GROUP g c COUNT n STREAMS x >;
XREADGROUP GROUP g c STREAMS x >; XREADGROUP GROUP g c STREAMS x 0; XREADGROUP GROUP g c COUNT 1 NOACK STREAMS x >;
XACK x g i i; XCLAIM x g c 0 i i i; XAUTOCLAIM x g c 0 i COUNT 2; XCLAIM x g c 0 i FORCE RETRYCOUNT n TIME 5 LASTID i"""
RARE = """DEL x; RENAME x x; COPY x x REPLACE; PEXPIRE x 600000; XTRIM x MAXLEN n; XGROUP DESTROY x g;
XGROUP DESTROY x g; XGROUP SETID x g i; XGROUP SETID x g $ ENTRIESREAD n; XGROUP DELCONSUMER x g c;
XGROUP DELCONSUMER x g c"""
WORDS = {"x": ("x0", "x1"), "g": ("", b"\xff", "gg"), "c": ("", "a", b"\0\xfe"), "n": range(4)}
WORDS["i"] = [f"1-{number}" for number in range(24)]


def follow(server: redis.Redis, cluster: Cluster) -> None:
    server.replicaof("127.0.0.1", cluster.followers[0].resp.port)
    wait_until(lambda: server.info("replication")["master_link_status"] == "up")


def assert_same(server: redis.Redis, ours: redis.Redis) -> None:
    marker = b"%d" % ours.incr("marker")
    wait_until(lambda: server.get("marker") == marker)
    assert sorted(server.keys()) == sorted(ours.keys())
    for key in ours.scan_iter(_type="stream"):
        assert stream_state(server, key, has_times=True) == stream_state(ours, key, has_times=True)
        assert server.pexpiretime(key) == ours.pexpiretime(key)
    assert server.info("stats")["unexpected_error_replies"] == 0


def load(conn: Raw, rng: random.Random) -> None:
    """Send a pipeline or a transaction, whose patches merge."""
    lines = [rng.choice((RARE if rng.random() < 0.1 else LOAD).split(";")) for _ in range(rng.randrange(1, 25))]
    commands = [[rng.choice(WORDS.get(word, [word])) for word in line.split()] for line in lines]
    if rng.random() < 0.5:
        commands = [["MULTI"], *commands, ["EXEC"]]
    conn.send(b"".join([encoded(*words) for words in commands]))
    assert not [reply for _ in commands if b"unknown command" in (reply := conn.reply())]


@pytest.mark.parametrize("rounds", [25, pytest.param(400, marks=pytest.mark.slow)])
def test_a_server_follows_random_commands(new_cluster: Cluster, server: redis.Redis, rounds: int) -> None:
    port, rng, is_synced = new_cluster.leader.resp.port, random.Random(rounds), threading.Event()

    def load_until_synced() -> None:
        while not is_synced.is_set():
            load(conn, rng)

    with redis.Redis(port=port) as ours, closing(Raw(port)) as conn, ThreadPoolExecutor() as pool:
        add_groups(ours, count=3000)
        loading = pool.submit(load_until_synced)
        try:
            follow(server, new_cluster)
        finally:
            is_synced.set()
        loading.result()
        link = server.client_list("master")[0]["id"]
        assert_same(server, ours)
        ours.delete("jobs")
        for _ in range(rounds):
            load(conn, rng)
            assert_same(server, ours)
        assert server.client_list("master")[0]["id"] == link


def test_whole_streams_arrive_in_the_file_after_it_and_as_copies(new_cluster: Cluster, server: redis.Redis) -> None:
    with redis.Redis(port=new_cluster.leader.resp.port) as ours:
        for key in "jobs", "postponed":
            add_groups(ours, key, 1200)
        ours.xadd("postponed", {"f": bytes(16_378)}), ours.expire("postponed", 5000)
        ours.xgroup_create("empty", "g", mkstream=True)
        ours.xgroup_create("ended", "g", mkstream=True), ours.xadd("ended", {"f": "v"}, f"{TOP}-{TOP}")
        ours.xreadgroup("g", "c", {"ended": ">"}), ours.xtrim("ended", 0, approximate=False)
        follow(server, new_cluster)
        assert_same(server, ours)
        for key in "jobs", "postponed", "empty", "ended":
            ours.copy(key, f"copy of {key}")
        ours.xtrim("jobs", 1, approximate=False), ours.xgroup_destroy("postponed", "workers")
        assert_same(server, ours)


def test_the_first_group_of_a_stream_comes_with_a_deletion(new_cluster: Cluster, server: redis.Redis) -> None:
    with redis.Redis(port=new_cluster.leader.resp.port) as ours:
        for number in range(1, 4):
            ours.xadd("x", {"f": "v"}, number)
        follow(server, new_cluster)
        ours.pipeline().xdel("x", 2).xgroup_create("x", "g", 0).xreadgroup("g", "c", {"x": ">"}).set(
            "done", 1
        ).execute()
        wait_until(lambda: server.get("done"))
        theirs, own = stream_state(server, "x"), stream_state(ours, "x")
        assert (theirs["entries"], theirs["groups"]) == (own["entries"], own["groups"])
