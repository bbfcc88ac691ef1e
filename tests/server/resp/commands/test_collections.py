"""Collections beyond what `test_differential.py` can compare: large ones, limits, chance, scans and followers."""

import asyncio
import random
from collections import Counter
from collections.abc import Callable

import pytest
import redis

from retinue.core.keyspace.collection import POSITION_GAP
from retinue.core.keyspace.datatypes import List, lists
from retinue.server.resp.commands import elements, streams
from retinue.server.resp.connections.connection import RespConnection
from tests.server.resp.serving import Connect, encoded
from tests.serving import Cluster, Host, Served, StartLeader
from tests.waiting import until, wait_until

Open = Callable[[Served], redis.Redis]

MANY = 10_000


@pytest.fixture
def served(start_leader: StartLeader) -> Served:
    return start_leader()


@pytest.fixture
def client(served: Served, open_client: Open) -> redis.Redis:
    return open_client(served)


def names(stop: int, start: int = 0) -> list[bytes]:
    return [b"%05d" % number for number in range(start, stop)]


def fill(client: redis.Redis, key: str, members: list[bytes]) -> None:
    """Add to the hash, set, zset or list that the key is named after. A member's value or score is its number."""
    for start in range(0, len(members), 400):
        part = members[start : start + 400]
        command = {"h": "HSET", "s": "SADD", "z": "ZADD", "l": "RPUSH"}[key[0]]
        client.execute_command(command, key, *[word for word in part for _ in range(1 + (key[0] in "hz"))])


def refused(client: redis.Redis, command: str, reason: str) -> None:
    with pytest.raises(redis.ResponseError, match=reason):
        client.execute_command(*command.split())


# --- scans and chance ---


@pytest.mark.parametrize("key", ["hash", "set", "zset"])
def test_a_scan_returns_once_what_stays_while_the_rest_changes_on_any_node(
    cluster: Cluster, open_client: Open, key: str
) -> None:
    nodes = [open_client(each) for each in (cluster.leader, *cluster.followers)]
    leader, staying, leaving, key = nodes[0], names(600), names(1500, 600), f"{key}:scanned"
    fill(leader, key, staying + leaving)
    seen, cursor, pages = Counter(), 0, 0
    while cursor or not pages:
        cursor, page = getattr(nodes[pages % 3], f"{key[0]}scan")(key, cursor, count=100)
        seen.update(list(dict(page)) if key[0] != "s" else page)
        leader.execute_command({"h": "HDEL", "s": "SREM", "z": "ZREM"}[key[0]], key, *leaving[pages::10], "none")
        pages += 1
        fill(leader, key, names(2100 + 100 * pages, 2000 + 100 * pages))
    assert pages > 10
    assert set(seen.values()) == {1}
    assert seen.keys() >= set(staying)


def test_a_scan_never_parts_fields_with_one_place(client: redis.Redis) -> None:
    members = [b"plumless", b"buckeroo", *names(130)]  # The first two have the same CRC-32.
    fill(client, "set", members)
    assert sorted(client.sscan_iter("set", count=1)) == sorted(members)
    assert list(client.sscan_iter("set", match="plum*", count=50)) == [b"plumless"]
    assert client.sscan("set", 2**64 - 1) == (0, [])


def test_random_picks_reach_every_member(client: redis.Redis) -> None:
    fill(client, "set", names(700))
    fill(client, "zset", names(700))
    assert set(client.srandmember("set", -12_000) + client.srandmember("set", -12_000)) == set(names(700))
    assert len(set(client.srandmember("set", 699))) == 699
    picked = client.zrandmember("zset", 50, withscores=True)
    assert list(map(float, picked[::2])) == list(map(float, picked[1::2]))
    popped = client.spop("set", 400) + client.eval(
        "local t = {} for i = 1, 300 do t[i] = redis.call('spop', 'set') end return t", 0
    )
    assert (sorted(popped), client.exists("set")) == (names(700), 0)


# --- lists ---


@pytest.mark.parametrize("way", ["before", "after", "inwards", "anywhere"])
def test_insertions_keep_the_order_when_positions_run_out(
    host: Host, served: Served, client: redis.Redis, way: str
) -> None:
    model, rng, pipeline = names(100), random.Random(1), client.pipeline(transaction=False)
    fill(client, "list", model)
    pivot = model[0 if way == "after" else 50]
    for number, element in enumerate(names(500, 100)):
        is_after = {"before": False, "after": True, "inwards": number % 2, "anywhere": rng.randrange(2)}[way]
        pipeline.linsert("list", "AFTER" if is_after else "BEFORE", pivot, element)
        model.insert(model.index(pivot) + is_after, element)
        pivot = element if way == "inwards" else rng.choice(model[50:53]) if way == "anywhere" else pivot
    pipeline.execute()
    assert client.lrange("list", 0, -1) == model

    async def last_position() -> int:
        return served.resp.view.collection(b"list", List).position_at(-1)

    assert host.run(last_position()) == 99 * POSITION_GAP


def test_a_place_without_room_is_refused_until_the_list_is_written_anew(
    client: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lists, "SPREAD_REACHES", (1,))
    fill(client, "list", names(9))
    pipeline = client.pipeline(transaction=False)
    for element in names(200, 100):
        pipeline.linsert("list", "BEFORE", "00005", element).linsert("list", "BEFORE", element, element)
    failure = next(reply for reply in pipeline.execute(raise_on_error=False) if isinstance(reply, Exception))
    assert "push its elements to a new list" in str(failure)
    fill(client, "list2", client.lrange("list", 0, -1))
    assert client.linsert("list2", "BEFORE", "00005", "x") == client.llen("list") + 1


# --- limits ---


def test_removing_most_of_a_large_collection_writes_the_rest(cluster: Cluster, open_client: Open) -> None:
    client, follower = open_client(cluster.leader), open_client(cluster.followers[0])
    members = names(2 * MANY + 2)
    fill(client, "list:large", members)
    fill(client, "zset:large", members[: MANY + 9])
    client.expire("list:large", 5000)
    assert client.ltrim("list:large", 0, -3)
    assert client.ltrim("list:large", 7, 9)
    assert client.zremrangebyrank("zset:large", 1, -2) == MANY + 7
    client.wait(2, 0)
    for node in client, follower:
        assert (node.lrange("list:large", 0, -1), node.ttl("list:large") > 0) == (members[7:10], True)
        assert node.zrange("zset:large", 0, -1, withscores=True) == [(b"00000", 0), (b"10008", 10008)]
    refused(follower, "LPOP list:large", "read only replica")
    client.delete("list:large")


@pytest.mark.slow(unless=["ZREMRANGEBYSCORE zset:parts 5 (10010"])
@pytest.mark.parametrize("removal", ["ZREMRANGEBYSCORE zset:parts 5 (10010", "ZREMRANGEBYLEX zset:parts [00005 (10010"])
def test_a_large_range_keeps_its_place_in_a_pipeline(cluster: Cluster, open_client: Open, removal: str) -> None:
    client, follower = open_client(cluster.leader), open_client(cluster.followers[0])
    fill(client, "zset:parts", members := names(2 * MANY + 10))
    refused(follower, removal, "read only replica")
    pipeline = client.pipeline(transaction=False).zrem("zset:parts", "00005").execute_command(*removal.split())
    assert pipeline.zadd("zset:parts", {"10009": 10009}).execute() == [1, MANY + 4, 1]
    wait_until(lambda: follower.zcard("zset:parts") == MANY + 6)
    assert follower.zrange("zset:parts", 0, -1) == members[:5] + members[10009:]
    client.zadd("zset:parts", {member: int(member) for member in members[5:10005]})
    pipeline.set("zset:parts", "text").execute_command(*removal.split()).delete("zset:parts")
    replies = pipeline.execute(raise_on_error=False)
    assert (replies[0], str(replies[1])[:9], replies[2]) == (True, "WRONGTYPE", 1)


@pytest.mark.parametrize("seed", range(5))
def test_a_range_beyond_one_entry_is_removed_whole(start_leader: StartLeader, open_client: Open, seed: int) -> None:
    client, rng = open_client(start_leader(batch_limit_bytes=4000)), random.Random(seed)
    members = [name + bytes(rng.choice([0, 100, 2000, 3990, 5000])) for name in names(60)]
    for score, member in enumerate(members):
        client.zadd("zset", {member: score})
    removed = rng.randrange(10, 59)
    assert client.zremrangebyscore("zset", 1, removed) == removed
    assert client.zrange("zset", 0, -1) == members[:1] + members[removed + 1 :]


@pytest.mark.parametrize(("score", "kept"), [(0, slice(500, None)), (1, slice(500))])
def test_a_removal_takes_the_way_that_fits(start_leader: StartLeader, open_client: Open, score, kept) -> None:
    client = open_client(start_leader(batch_limit_bytes=4000))
    members = names(500) + [name + bytes(3000) for name in names(3)]
    client.zadd("zset", dict.fromkeys(members[:500], 0))
    for member in members[500:]:
        client.zadd("zset", {member: 1})
    assert client.pipeline().zremrangebyscore("zset", score, score).execute() == [503 - len(members[kept])]
    assert client.zrange("zset", 0, -1) == members[kept]


def test_a_large_range_that_leaves_little_is_one_write(client: redis.Redis) -> None:
    fill(client, "zset:little", members := names(MANY + 20))
    offset = client.info()["master_repl_offset"]
    assert client.zremrangebyscore("zset:little", 0, MANY + 9) == MANY + 10
    assert client.info()["master_repl_offset"] == offset + 1
    assert client.zrange("zset:little", 0, -1) == members[-10:]


def test_a_field_that_keeps_its_value_is_no_change_but_its_key_is_written(client: redis.Redis) -> None:
    fields = dict.fromkeys(names(MANY), b"old")
    client.hset("hash", mapping=fields)
    assert client.hset("hash", mapping=fields | {b"00007": b"new", b"more": b""}) == 1
    assert client.hmget("hash", "00006", "00007", "more") == [b"old", b"new", b""]
    with client.pipeline() as transaction:
        transaction.watch("hash")
        client.hset("hash", mapping={"00005": "old", "00006": "old"})
        transaction.multi()
        with pytest.raises(redis.WatchError):
            transaction.set("k", 1).execute()


def test_a_changed_collection_counts_as_half_a_key(start_leader: StartLeader, open_client: Open) -> None:
    client = open_client(start_leader(batch_limit=2))
    assert client.pipeline().set("k", 1).sadd("a", 1).sadd("b", 1).sadd("b", 2).execute() == [1] * 4
    with pytest.raises(redis.ResponseError, match="batch_limit"):
        client.pipeline().delete("k").sadd("a", 3).sadd("b", 3).sadd("b", 4).sadd("c", 3).execute()
    assert (client.dbsize(), client.scard("b")) == (3, 2)


def test_a_read_of_several_collections_gathers_what_memory_allows(served: Served, client: redis.Redis) -> None:
    served.node.limits.result_elements = 3
    assert client.pipeline().sadd("set", *names(3)).sadd("set2", "y").execute() == [3, 1]
    refused(client, "SUNION set set2", "entry_limit_bytes")
    refused(client, "SINTER" + " set" * 6, "entry_limit_bytes")
    for _ in range(3):
        client.xadd("stream", {"f": "v"}, maxlen=2)
    refused(client, "XREAD STREAMS stream stream 0 0", "use COUNT")
    assert len(client.execute_command("XREAD COUNT", 1, "STREAMS", "stream", "stream", 0, 0)) == 2


def test_a_reply_that_is_too_large_comes_in_parts(start_leader: StartLeader, open_client: Open) -> None:
    client = open_client(start_leader(entry_limit_bytes="8MiB"))
    values = dict.fromkeys(names(26), bytes(2_600_000))
    for field, value in values.items():
        client.pipeline().hset("hash", field, value).rpush("list", value).execute()
    for command in "HGETALL hash", "LRANGE list 0 -1", "LPOP list 26":
        refused(client, command, "use a range, a count, HSCAN")
    assert dict(client.hscan_iter("hash")) == values
    assert client.lpop("list", 13) + client.lpop("list", 13) == list(values.values())


def test_a_reply_that_is_too_large_ends_its_transaction(served: Served, client: redis.Redis) -> None:
    served.node.limits.reply_bytes = elements.SLICE_BYTES
    with pytest.raises(redis.ResponseError, match="Nothing was written"):
        client.pipeline().hset("h", "f", "x" * 10_000).hmget("h", ["f"] * 3).execute()
    assert not client.exists("h")


def test_long_reads_run_one_at_a_time_and_keep_nothing_while_they_wait(
    host: Host, served: Served, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def take_turn():
        ended = asyncio.get_running_loop().create_future()
        served.node.tasks.run(served.resp.view.long_reads.in_order(each for each in [ended]))
        await until(lambda: served.resp.view.long_reads)
        return ended

    async def end_turn(ended):
        ended.set_result(None)

    monkeypatch.setattr(elements, "SLICE_S", 0)
    reader, writer = connect(served), connect(served)
    writer("RPUSH", "l", "x" * 20_000, "y" * 20_000)
    turn, calls = host.run(take_turn()), served.resp.calls["lrange"]
    reader.send(encoded("LRANGE", "l", 0, -1))
    wait_until(lambda: served.resp.calls["lrange"] > calls)
    writer("LTRIM", "l", 1, 1)
    host.run(end_turn(turn))
    assert reader.reply() == encoded("y" * 20_000)


@pytest.mark.parametrize("count", [1, 2, -2])
def test_few_picks_of_a_large_set_are_members(client: redis.Redis, count: int) -> None:
    client.sadd("s", *range(MANY))
    picked = [client.srandmember("s", count) for _ in range(20)]
    assert {len(each if count < 0 else set(each)) for each in picked} == {abs(count)}
    assert len({int(member) for each in picked for member in each} & set(range(MANY))) > 15


def test_pops_pass_at_the_data_limit(start_leader: StartLeader, open_client: Open) -> None:
    client = open_client(start_leader(max_data_bytes=1 << 20))
    for key in "list", "zset", "set", "hash":
        fill(client, key, names(20))
    for number in range(1, 4):
        client.xadd("stream", {"f": "v"}, id=number)
    for size in 100_000, 5000, 200, 0:
        pipeline = client.pipeline(transaction=False)
        for _ in range(40):
            pipeline.rpush("filler", bytes(size))
        pipeline.execute(raise_on_error=False)
    refused(client, "RPUSH list " + "x" * 1000, "maxmemory")
    for command in (
        *("LPOP list", "LTRIM list 0 0", "ZPOPMIN zset", "ZREMRANGEBYRANK zset 1 -1", "SPOP set", "HDEL hash 00001"),
        *("XDEL stream 1", "XTRIM stream MAXLEN 0", "LPOP filler"),
    ):
        assert client.execute_command(*command.split())
    assert client.rpush("list", "x" * 1000) == 2


def test_pipelined_pops_of_large_elements_wait_for_their_client(served: Served, connect: Connect) -> None:
    conn, other, element = connect(served), connect(served), bytes(1_000_000)
    for _ in range(40):
        conn("RPUSH", "list", element)
    conn.send(encoded("LPOP", "list") * 40)
    assert conn.reply().endswith(element + b"\r\n")
    assert other("LLEN", "list") != b":0"
    assert all(len(conn.reply()) > len(element) for _ in range(39))


# --- long reads ---


@pytest.mark.parametrize(
    "read",
    [
        *("HGETALL hash", "SMEMBERS set", "LRANGE list 0 -1", "LPOS list 02999", "ZRANGE zset 0 -1 REV WITHSCORES"),
        *("SINTER set set", "SDIFF set none", "ZUNION 2 set zset WITHSCORES", "ZINTERCARD 2 zset set"),
    ],
)
def test_a_long_read_pauses_and_shows_one_instant(
    host: Host, served: Served, client: redis.Redis, connect: Connect, monkeypatch: pytest.MonkeyPatch, read: str
) -> None:
    keys = {"hash", "set", "zset", "list"} & {*read.split()}
    for key in keys:
        fill(client, key, names(3000))
    conn, held = connect(served), []
    expected = [conn("MULTI"), conn(*read.split()), conn("EXEC")][-1]
    monkeypatch.setattr(elements, "SLICE_S", 0)
    monkeypatch.setattr(lists, "SEARCH_CHUNK", 100)
    monkeypatch.setattr(RespConnection, "start_task", lambda end, task: held.append(end.defer_reply().fill_from(task)))
    conn.send(encoded(*read.split()))
    wait_until(lambda: held)
    client.pipeline().hdel("hash", "02999").srem("set", "02999").zadd("zset", {"02999": 0}).rpop("list").execute()

    async def resume() -> None:
        served.node.tasks.run(held.pop())

    host.run(resume())
    assert b"*1\r\n" + conn.reply() == expected + b"\r\n"


def test_a_long_script_frees_the_collections_that_it_drops(
    served: Served, client: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    garbage, backlogs = served.resp.view.garbage, []
    add = garbage.add
    monkeypatch.setattr(garbage, "add", lambda parts: (add(parts), backlogs.append(len(garbage.unused))))
    monkeypatch.setattr("retinue.server.resp.execution.draft.LONG_S", 0)
    monkeypatch.setattr("retinue.server.resp.execution.step_clock.LONG_S", 0)
    fill(client, "set", names(200))
    client.eval("for i = 1, 20 do redis.call('COPY', 'set', 'copy', 'REPLACE') end", 0)
    assert len(backlogs) >= 40  # Each round drops a copy of the source, and the previous destination.
    assert max(backlogs) < 5
    client.delete("set", "copy")
    wait_until(lambda: not garbage.unused)


def test_watch_sees_a_change_of_one_element(served: Served, client: redis.Redis, connect: Connect) -> None:
    fill(client, "hash", names(200))
    conn = connect(served)
    for field, reply in ("absent", b"*0"), ("00007", b"*-1"):
        conn("WATCH", "hash")
        client.hdel("hash", field)
        assert [conn("MULTI"), conn("EXEC")] == [b"+OK", reply]


@pytest.mark.parametrize(("trim", "kept"), [("MINID 501", 500), ("MAXLEN 50", 50), ("MAXLEN ~ 300 LIMIT 0", 300)])
def test_a_trim_beyond_one_step_is_done_whole(start_leader: StartLeader, open_client: Open, trim, kept) -> None:
    client = open_client(start_leader(batch_limit_bytes=4000))
    pipeline = client.pipeline(transaction=False)
    for id_ in range(1, 1001):
        pipeline.xadd("stream", {"f": bytes(100)}, id=id_)
    pipeline.execute()
    assert pipeline.execute_command("XTRIM", "stream", *trim.split()).xlen("stream").execute() == [1000 - kept, kept]
    assert client.xrange("stream", count=1)[0][0] == b"%d-0" % (1001 - kept)
    assert 0 < client.xtrim("stream", 1, limit=kept - 2) <= kept - 2


def test_a_large_trim_works_in_a_full_store(start_leader: StartLeader, open_client: Open) -> None:
    served = start_leader(entry_limit_bytes="1MiB", max_data_bytes="16MiB")
    client = open_client(served)
    script = "for _ = 1, 1000 do redis.call('XADD', KEYS[1], '*', 'f', 'v') end"
    with pytest.raises(redis.OutOfMemoryError):  # noqa: PT012
        while True:
            client.eval(script, 1, "stream")
    half = client.xlen("stream") // 2
    with pytest.raises(redis.ResponseError, match="or with an XTRIM outside any transaction or script"):
        client.xadd("stream", {"f": "v"}, maxlen=half, approximate=False)
    assert client.xtrim("stream", half, approximate=False) == half
    assert client.xadd("stream", {"f": "v"})
    version = served.last_version
    assert (client.xtrim("stream", 1, approximate=False), served.last_version) == (half, version + 1)


def test_an_approximate_trim_removes_as_much_as_valkeys(client: redis.Redis) -> None:
    client.eval("for _ = 1, 20010 do redis.call('XADD', KEYS[1], '*', 'f', 'v') end", 1, "stream")
    assert client.xtrim("stream", 1) == 10_000
    client.xadd("stream", {"f": "v"}, maxlen=1)
    assert client.xlen("stream") == 11


def test_an_approximate_trim_is_bounded(client: redis.Redis, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "APPROXIMATE_TRIM", 3)
    ids = [client.xadd("stream", {"f": "v"}) for _ in range(9)]
    assert abs(int(ids[0].partition(b"-")[0]) / 1000 - client.time()[0]) < 100
    assert [client.xtrim("stream", 1), client.xtrim("stream", 1, limit=1), client.xtrim("stream", 1, limit=0)] == [
        3,
        1,
        4,
    ]
    assert client.xrange("stream") == [(ids[-1], {b"f": b"v"})]
