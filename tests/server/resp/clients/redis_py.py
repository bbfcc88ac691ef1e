"""An application with redis-py, in versions 5 to 8 of it, sync and asyncio: all that retinue shares with Valkey.

It passes on a retinue leader and on Valkey 9 or newer alike. `cluster` after the port means that the server is a node
of a sharded cluster. Hash tags keep the keys of one command or transaction in one slot. It changes only keys of its
own, and never flushes: docs/reference/valkey.md runs it on servers that hold real data.

A standalone program, so that any interpreter with any redis-py can run it: it imports nothing but redis-py.

    python tests/server/resp/clients/redis_py.py 6400
    python tests/server/resp/clients/redis_py.py 7001 cluster

Prints one line with the redis-py version for each mode. Ends with a traceback if a reply is wrong.
"""

import asyncio
import sys
import time
from collections.abc import Awaitable
from typing import Any

import redis
import redis.asyncio

PROTOCOLS = (2, 3)
PIPELINED = 100


def equal(found: object, expected: object) -> None:
    """Fail unless a reply has the expected value and type."""
    if found != expected or type(found) is not type(expected):
        raise AssertionError(f"{found!r} instead of {expected!r}")


def fails(call: Any, message: str) -> None:
    """Fail unless a call raises this error."""
    try:
        found = call()
    except redis.ResponseError as error:
        if message in str(error):
            return
        raise
    raise AssertionError(f"{found!r} instead of the error {message!r}")


def strings(client: Any, key: str) -> None:
    """Commands on values."""
    equal(client.set(key, "1", ex=100), True)
    equal(client.get(key), "1")
    equal(client.set(key, "2", nx=True), None)
    equal(client.set(key, "2", xx=True, keepttl=True), True)
    equal(client.set(key, "1", get=True), "2")
    equal(client.execute_command("SET", key, "2", "IFEQ", "0"), None)
    equal(client.execute_command("SET", key, "2", "IFEQ", "1"), True)
    equal(client.execute_command("SET", key, "1", "IFEQ", "2", "GET", get=True), "2")
    equal(client.incr(key, 41), 42)
    equal(client.execute_command("INCR", key), 43)
    equal(client.execute_command("DECR", key), 42)
    equal(client.decr(key, 2), 40)
    equal(client.decrby(key, 30), 10)
    equal(client.incrbyfloat(key, 0.5), 10.5)
    equal(client.setnx(key, "x"), False)
    equal(client.getset(key, "abc"), "10.5")
    equal(client.append(key, "def"), 6)
    equal(client.getrange(key, 1, 3), "bcd")
    equal(client.setrange(key, 4, "EF"), 6)
    equal(client.strlen(key), 6)
    equal(client.setex(key, 50, "y"), True)
    equal(client.psetex(key, 50_000, "z"), True)
    equal(client.getex(key, persist=True), "z")
    equal(client.ttl(key), -1)
    equal(client.getdel(key), "z")
    equal(client.get(key), None)
    equal(client.set(key, "mine"), True)
    equal(client.execute_command("DELIFEQ", key, "yours"), 0)
    equal(client.execute_command("DELIFEQ", key, "mine"), 1)
    equal(client.mset({f"{key}:a": "x", f"{key}:b": "y"}), True)
    equal(client.msetnx({f"{key}:b": "z", f"{key}:c": "z"}), False)
    equal(client.mget(f"{key}:a", f"{key}:b", f"{key}:c"), ["x", "y", None])


def keys(client: Any, key: str) -> None:
    """Commands on keys and TTLs."""
    equal(sorted(client.scan_iter(f"{key}:*")), [f"{key}:a", f"{key}:b"])
    equal(client.exists(f"{key}:a", f"{key}:c"), 1)
    equal(client.type(f"{key}:a"), "string")
    equal(client.memory_usage(f"{key}:a") > 0, True)
    equal(client.object("encoding", f"{key}:a") in ("raw", "embstr", "int"), True)
    equal(client.expire(f"{key}:a", 100), True)
    equal(client.pexpire(f"{key}:a", 90_000, gt=True), False)
    equal(90 < client.ttl(f"{key}:a") <= 100, True)
    equal(90_000 < client.pttl(f"{key}:a") <= 100_000, True)
    until_s = int(time.time()) + 1000
    equal(client.expireat(f"{key}:a", until_s), True)
    equal(client.expiretime(f"{key}:a"), until_s)
    equal(client.pexpireat(f"{key}:a", until_s * 1000 + 1), True)
    equal(client.pexpiretime(f"{key}:a"), until_s * 1000 + 1)
    equal(client.persist(f"{key}:a"), True)
    equal(client.copy(f"{key}:a", f"{key}:c"), True)
    equal(client.touch(f"{key}:c"), 1)
    equal(client.renamenx(f"{key}:c", f"{key}:b"), False)
    equal(client.rename(f"{key}:c", f"{key}:b"), True)
    equal(client.unlink(f"{key}:a"), 1)
    equal(client.delete(f"{key}:a", f"{key}:b", f"{key}:c"), 1)


# Commands with the words of their replies. K and L are keys; each type leaves them empty.
COLLECTIONS = """
HSET K a 1 > 1; HMSET K b 2 > 1; HSETNX K a 9 > 0; HINCRBY K a 2 > 3; HINCRBYFLOAT K a 0.5 > 3.5; HGET K b > 2
HMGET K a b > 3.5 2; HSTRLEN K a > 3; HDEL K a > 1; HEXISTS K a > 0; HLEN K > 1; HKEYS K > b; HVALS K > 2
HGETALL K > b 2; HRANDFIELD K > b; HSCAN K 0 > 0 b 2; HDEL K b > 1
SADD K a b > 2; SMOVE K L b > 1; SCARD K > 1; SISMEMBER K a > 1; SMISMEMBER K a b > 1 0; SMEMBERS K > a; SDIFF K L > a
SRANDMEMBER K > a; SSCAN K 0 > 0 a; SUNION K K > a; SUNIONSTORE K K L > 2; SINTER K L > b; SINTERCARD 2 K L > 1
SINTERSTORE L K L > 1; SDIFFSTORE K K L > 1; SPOP K > a; SREM L b > 1
ZADD K 1 a 2 b > 2; ZINCRBY K 0.5 b > 2.5; ZSCORE K b > 2.5; ZMSCORE K a b > 1 2.5; ZCARD K > 2; ZCOUNT K 2 3 > 1
ZRANK K b > 1; ZREVRANK K b > 0; ZRANGE K 0 -1 > a b; ZREVRANGE K 0 -1 > b a; ZRANGEBYSCORE K 0 1 > a
ZREVRANGEBYSCORE K 9 2 > b; ZRANGESTORE L K 0 0 > 1; ZRANDMEMBER L > a; ZSCAN L 0 > 0 a 1; ZUNION 2 K L > a b
ZINTER 2 K L > a; ZDIFF 2 K L > b; ZINTERCARD 2 K L > 1; ZUNIONSTORE L 2 K L > 2; ZINTERSTORE L 2 K L > 2
ZPOPMIN K > a 1; ZPOPMAX K > b 2.5; ZDIFFSTORE L 2 L L > 0; ZADD K 0 a 0 b 0 c 0 d 0 e 0 f 0 g 0 h > 8
ZLEXCOUNT K - [b > 2; ZRANGEBYLEX K - [b > a b; ZREVRANGEBYLEX K [b - > b a; ZREMRANGEBYLEX K - [a > 1; ZREM K b > 1
ZREMRANGEBYRANK K 0 0 > 1; ZMPOP 1 K MIN > K d 0; BZMPOP 1 1 K MIN > K e 0; BZPOPMIN K 1 > K f 0; BZPOPMAX K 1 > K h 0
ZREMRANGEBYSCORE K 0 0 > 1
RPUSH K c e > 2; LPUSH K b > 3; LPUSHX K a > 4; RPUSHX K f g x > 7; LINSERT K AFTER c d > 8; LSET K -1 h > 1; LLEN K > 8
LINDEX K 1 > b; LPOS K c > 2; LMOVE K L LEFT LEFT > a; BLMOVE L K LEFT LEFT 1 > a; RPOPLPUSH K L > h
BRPOPLPUSH L K 1 > h; LREM K 1 h > 1; LPOP K > a; RPOP K > g; BLPOP K 1 > K b; BRPOP K 1 > K f; LRANGE K 0 -1 > c d e
LMPOP 1 K LEFT > K c; BLMPOP 1 1 K LEFT > K d; LTRIM K 1 0 > 1
XADD K 1 f v > 1-0; XADD K 2 g w > 2-0; XLEN K > 2; XRANGE K - 1 > 1-0 f v; XREVRANGE K + 2 > 2-0 g w
XREAD STREAMS K 1 > K 2-0 g w; XDEL K 1 > 1; XTRIM K MAXLEN 0 > 1; DEL K L > 1
"""


def words_of(reply: Any) -> list[str]:
    """A reply without its structure, which depends on the protocol and on the version of redis-py."""
    if isinstance(reply, (list, tuple, set, dict)):
        return [word for item in (reply.items() if isinstance(reply, dict) else reply) for word in words_of(item)]
    return [f"{reply:g}" if isinstance(reply, (int, float)) else reply]


def collections(client: Any, key: str) -> None:
    """Commands on hashes, sets, sorted sets, lists and streams."""
    named = {"K": key + ":k", "L": key + ":l"}
    client.delete(*named.values())
    for step in COLLECTIONS.strip().replace("\n", ";").split(";"):
        command, reply = ([named.get(word, word) for word in part.split()] for part in step.split(">"))
        equal((step, words_of(client.execute_command(*command))), (step, reply))


def consumer_groups(client: Any, key: str) -> None:
    """A job goes to one consumer, and then to two others."""
    client.xgroup_create(key, "workers", 0, mkstream=True)
    id_ = client.xadd(key, {"f": "v"})
    equal(words_of(client.xreadgroup("workers", "a", {key: ">"}, block=1000)), [key, id_, "f", "v"])
    equal(client.xclaim(key, "workers", "b", 0, [id_], justid=True), [id_])
    equal(client.xautoclaim(key, "workers", "c", 0)[1], [(id_, {"f": "v"})])
    equal(client.xpending(key, "workers")["consumers"], [{"name": "c", "pending": 1}])
    equal(client.xack(key, "workers", id_), 1)
    equal([group["consumers"] for group in client.xinfo_groups(key)], [3])
    client.delete(key)


def scripts(client: Any, key: str) -> None:
    """Lua scripts."""
    add, read = "return redis.call('incrby', KEYS[1], ARGV[1])", "return redis.call('get', KEYS[1])"
    equal(client.eval(add, 1, key, 40), 40)
    equal(client.evalsha(client.script_load(add), 1, key, 2), 42)
    equal(client.eval_ro(read, 1, key), "42")
    equal(client.evalsha_ro(client.script_load(read), 1, key), "42")
    fails(lambda: client.eval_ro(add, 1, key, 1), "not allowed from read-only scripts")
    equal(client.delete(key), 1)


def node(client: Any, key: str) -> None:
    """Commands on the node and the connection."""
    equal(client.set(f"{key}:a", "x"), True)
    equal(client.keys(f"{key}:*"), [f"{key}:a"])
    equal(client.dbsize() >= 1, True)
    equal(isinstance(client.randomkey(), str), True)
    equal(client.delete(f"{key}:a"), 1)
    equal(client.ping(), True)
    equal(client.echo("hello"), "hello")
    equal(client.info()["role"], "master")
    equal(client.info("replication")["role"], "master")
    equal(list(client.config_get("databases")), ["databases"])
    equal(client.slowlog_len() >= 0, True)
    equal(all(entry["duration"] >= 0 for entry in client.slowlog_get()), True)
    equal(client.role()[0], "master")
    equal(client.client_getname(), "test")
    equal(client.client_id() > 0, True)
    equal(any(each["name"] == "test" for each in client.client_list()), True)
    equal(client.client_info()["name"], "test")
    equal(client.client_info()["id"], client.client_id())
    equal(len(client.time()), 2)
    equal("set" in client.command(), True)
    equal(client.command_count() > 10, True)
    equal(client.wait(0, 10) >= 0, True)
    equal(len(client.waitaof(0, 0, 10)), 2)
    equal(client.select(0), True)


def conversation(port: int, protocol: int) -> None:
    """Commands that change the connection's state."""
    with redis.Redis(port=port, protocol=protocol, single_connection_client=True) as client:
        equal(client.execute_command("AUTH", "default", "any"), True)
        equal(client.execute_command("MULTI"), b"OK")
        equal(client.execute_command("DISCARD"), b"OK")
        pubsub = client.pubsub()
        pubsub.subscribe("news")
        pubsub.psubscribe("n*")
        pubsub.unsubscribe("news")
        pubsub.punsubscribe("n*")
        messages = [pubsub.get_message(timeout=10) for _ in range(4)]
        equal([each and each["type"] for each in messages], ["subscribe", "psubscribe", "unsubscribe", "punsubscribe"])
        pubsub.close()
        equal(client.publish("nobody", "hello"), 0)
        equal(client.pubsub_numsub("nobody"), [(b"nobody", 0)])
        equal(client.execute_command("RESET") in ("RESET", b"RESET"), True)
        equal(client.execute_command("QUIT"), True)


def errors(client: Any, key: str) -> None:
    """Commands that are refused."""
    client.set(key, "x")
    fails(lambda: client.incr(key), "not an integer")
    fails(lambda: client.execute_command("SET", key, "x", "NX", "XX"), "syntax error")
    fails(lambda: client.execute_command("GET", key, key), "wrong number of arguments")
    equal(client.delete(key), 1)


def fill(pipeline: Any, key: str) -> None:
    """Put SETs, increments and reads into a pipeline."""
    for number in range(PIPELINED):
        pipeline.set(f"{key}:p", number)
        pipeline.incr(f"{key}:n")
        pipeline.get(f"{key}:p")


def expected() -> list[Any]:
    """The replies to the pipeline of `fill`."""
    return [part for number in range(PIPELINED) for part in (True, number + 1, str(number))]


def transactions(client: Any, key: str) -> None:
    """Pipelines and transactions."""
    with client.pipeline(transaction=False) as pipeline:
        fill(pipeline, key)
        equal(pipeline.execute(), expected())
    equal(client.delete(f"{key}:p", f"{key}:n"), 2)
    # Without the option a pipeline is a transaction.
    with client.pipeline(transaction=True) as pipeline:
        fill(pipeline, key)
        # The cluster client returns "OK" where the other returns True.
        equal([True if reply == "OK" else reply for reply in pipeline.execute()], expected())
    with client.pipeline(transaction=True) as pipeline:
        pipeline.watch(f"{key}:n")
        client.incr(f"{key}:n")
        pipeline.multi()
        pipeline.delete(f"{key}:n")
        try:
            pipeline.execute()
        except redis.WatchError:
            equal(client.get(f"{key}:n"), str(PIPELINED + 1))
        else:
            raise AssertionError("a transaction ran although its key had changed")
        pipeline.watch(f"{key}:n")
        pipeline.unwatch()
    equal(client.delete(f"{key}:p", f"{key}:n"), 2)


def drive(port: int, protocol: int, *, is_cluster: bool) -> None:
    """Everything, one command after another."""
    key = f"{{py{protocol}}}"
    given: dict[str, Any] = {"protocol": protocol, "client_name": "test"}
    connect: Any = redis.RedisCluster if is_cluster else redis.Redis
    with connect(host="127.0.0.1", port=port, decode_responses=True, **given) as client:
        strings(client, key)
        keys(client, key)
        collections(client, key)
        consumer_groups(client, key + ":stream")
        scripts(client, key)
        errors(client, key)
        transactions(client, key)
        if not is_cluster:
            node(client, key)
            conversation(port, protocol)
    with connect(host="127.0.0.1", port=port, **given) as client:
        raw = bytes(range(256)) * 400
        equal(client.set(key, raw), True)
        equal(client.get(key), raw)
        equal(client.delete(key), 1)


async def drive_with_asyncio(port: int, protocol: int, *, is_cluster: bool) -> None:
    """The same client with asyncio: many commands at once on connections of a pool, and a pipeline."""
    key = f"{{aio{protocol}}}"
    given: dict[str, Any] = {"protocol": protocol, "decode_responses": True}
    connect: Any = redis.asyncio.RedisCluster if is_cluster else redis.asyncio.Redis
    async with connect(host="127.0.0.1", port=port, **given) as client:
        counting: list[Awaitable[Any]] = [client.incr(key) for _ in range(80)]
        equal(sorted(await asyncio.gather(*counting)), list(range(1, 81)))
        async with client.pipeline(transaction=False) as pipeline:
            fill(pipeline, key)
            equal(await pipeline.execute(), expected())
        equal(await client.set(key, "1", px=50_000, get=True), "80")
        equal(await client.mset({f"{key}:a": "x", f"{key}:b": "y"}), True)
        equal(sorted([each async for each in client.scan_iter(f"{key}:[ab]")]), [f"{key}:a", f"{key}:b"])
        equal(await client.mget(f"{key}:a", f"{key}:c"), ["x", None])
        try:
            await client.incr(f"{key}:a")
        except redis.ResponseError as error:
            equal("not an integer" in str(error), True)
        else:
            raise AssertionError("a non-integer was incremented")
        equal(await client.delete(key, f"{key}:a", f"{key}:b", f"{key}:p", f"{key}:n"), 5)


def main(port: int, *, is_cluster: bool) -> None:
    """Drive the server at this port in all ways."""
    for protocol in PROTOCOLS:
        drive(port, protocol, is_cluster=is_cluster)
        print(f"redis-py {redis.__version__}, RESP{protocol}: passed", flush=True)
        asyncio.run(drive_with_asyncio(port, protocol, is_cluster=is_cluster))
        print(f"redis-py {redis.__version__} with asyncio, RESP{protocol}: passed", flush=True)


if __name__ == "__main__":
    main(int(sys.argv[1]), is_cluster="cluster" in sys.argv[2:])
