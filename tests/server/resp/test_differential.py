"""Random sequences of commands and scripts get the same replies from a real Valkey, and leave the same data.

`sequences.py` generates them. A failure names its seed; `Sequence(seed).rounds(STEPS)` has the requests.
"""

import io
import re
import shlex
import socket
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing

import pytest

from retinue.server.resp.commands import COMMANDS, SUBCOMMANDS
from retinue.server.resp.protocol.floats import score_text
from tests.manual import marked_part
from tests.selection import campaign_seeds
from tests.server.resp.psync import VALKEY, external_server, port_of
from tests.server.resp.sequences import (
    CLOCK_READS,
    CONNECTIONS,
    DATABASES,
    FAR_S,
    GROUP_SEEDS,
    RANDOM,
    UNORDERED,
    Request,
    Round,
    Sequence,
    command_of,
    waiting_and_pipeline,
)
from tests.server.resp.serving import OPTION_NAME, Raw, encoded
from tests.serving import Cluster, Host
from tests.waiting import wait_until

STEPS = 30
DEFAULT_SEEDS = range(45)
DEFAULT_GROUP_SEEDS = range(GROUP_SEEDS, GROUP_SEEDS + 25)
LONG_SEEDS = [*campaign_seeds(45, 45, 45), *campaign_seeds(1000, 4000, 500)]
LONG_SEEDS += campaign_seeds(GROUP_SEEDS + 25, 1000, 500)
CLOCK_TOLERANCE_S = 100

NOT_DATA_COMMANDS = {
    *("auth", "client", "command", "config", "echo", "hello", "info", "ping", "quit", "reset", "time"),
    *("cluster", "psync", "readonly", "readwrite", "replconf", "role", "sentinel", "sync", "wait", "waitaof"),
    "slowlog",  # in test_slowlog.py
    "proxy",  # in tests/server/proxy
    *("psubscribe", "publish", "pubsub", "punsubscribe", "subscribe", "unsubscribe"),  # in test_pubsub.py
}

# The differences in docs/reference/redis.md, each with examples whose last reply shows the difference.
# The sequences avoid them, or `agree` allows for them.
DIFFERENCES = {
    "data": ["SWAPDB 0 1", "SETRANGE k 70000000 v"],
    "where Redis 7 and Valkey 9 disagree": [
        "MULTI; MULTI",
        "MULTI; WATCH k",
        "SCAN 0 TYPE nope",
        "EVALSHA 0123456789012345678901234567890123456789 0",
    ],
    "`MULTI`": ["MULTI; INFO", "MULTI; FLUSHALL"],
    "collections": ["HSET k f v; HEXPIRE k 9 FIELDS 1 f", "XADD k 1 f v; XSETID k 2", "SORT k"],
    "scores": ["ZINCRBY k 7.04166e20 a"],
    "`XADD`, `XTRIM`": ["XADD k 1 f v; XADD k 2 f v; XTRIM k MAXLEN ~ 1"],
    "`XREAD`": ["XADD k 1 f v; XADD k 2 f v; XDEL k 2; XREAD STREAMS k +"],
    "consumer groups": [
        "XADD k 1 f v; XADD k 2 f v; XADD k 3 f v; XGROUP CREATE k g 0; XDEL k 2; XINFO GROUPS k",
        "XADD k 1 f v; XINFO STREAM k",
    ],
    "scripts": ["EVAL 'return redis.call([[info]])' 0", "EVAL 'return struct.size([[b]])' 0"],
    "subscriptions": ["SUBSCRIBE news; GET k", "PUBLISH +switch-master forged"],
    "keyspace notifications": ["CONFIG SET notify-keyspace-events ''"],
    "`INCRBYFLOAT`, `HINCRBYFLOAT`": ["INCRBYFLOAT k 1e-20", "HINCRBYFLOAT k f 1e-20", "INCRBYFLOAT k 0x10"],
    "`OBJECT`, `MEMORY USAGE`": ["SET k 1; OBJECT ENCODING k", "SET k 1; MEMORY USAGE k"],
    "`SCAN`, `KEYS`": ["SCAN +0"],
    "`INFO`": ["INFO commandstats"],
    "`SLOWLOG`": ["SLOWLOG HELP"],
    "`CONFIG GET`": ["CONFIG GET hz"],
    "`COMMAND`": ["COMMAND LIST FILTERBY ACLCAT string"],
    "`CLIENT`": ["CLIENT LIST USER default"],
    "`REPLCONF`": ["REPLCONF rdb-filter-only functions"],
}

# retinue words its errors as Redis 7 does, names an unknown command or option, and escapes a key that is not text.
REWORDED = {
    OPTION_NAME.pattern: b"",
    rb"script: \w{40}, on": b"script: on",
    rb"No matching script\. Please use EVAL\.": b"No matching script.",
    rb"This Redis (command is not allowed from script) \('[A-Z ]+'\)": rb"This Valkey \1",
    rb"calling Redis command": b"calling command",
    rb"Unknown Redis command called from script \('\w+'\)": b"Unknown command called from script",
    rb"Lua redis lib command arguments": b"Command arguments",
    rb"for this redis lib call": b"for this call",
    rb"(NOGROUP No such key |for key name )'[^']*'": rb"\1",
    rb"(frequency not tracked\.).*": rb"\1",
}

Reply = tuple[bytes, "bytes | list[Reply]"]
NULLS = (b"*", b"-1"), (b"_", b"")


def parsed(stream: io.BytesIO) -> Reply:
    """The type byte of a reply, and its content."""
    line = stream.readline()
    kind, rest = line[:1], line[1:-2]
    if kind in b"$=" and rest != b"-1":
        return kind, b"=" + stream.read(int(rest) + 2)[:-2]
    if kind in b"*~%" and rest != b"-1":
        return kind, [parsed(stream) for _ in range(int(rest) * (2 if kind == b"%" else 1))]
    return kind, rest


def in_valkeys_words(reply: Reply) -> Reply:
    kind, content = reply
    if isinstance(content, list):
        return kind, list(map(in_valkeys_words, content))
    for redis_words, valkey_words in REWORDED.items():
        content = re.sub(redis_words, valkey_words, content)
    return kind, content


def normalized(request: Request, reply: Reply) -> object:
    """A reply without the order of its elements; of random ones, only the structure."""
    name, (kind, content) = command_of(request).decode(), reply
    if name in RANDOM:
        is_null = kind != b"," and content == b"-1"
        return kind, [normalized(request, each) for each in content] if isinstance(content, list) else is_null
    if name.endswith("scan"):
        has_values = name != "sscan" and not {b"novalues", b"noscores"} & {word.lower() for word in request}
        return content[0], normalized([b"hgetall" if has_values else b"hkeys"], content[1])
    if name == "hgetall" and isinstance(content, list):
        content = list(zip(content[::2], content[1::2], strict=True))
    return sorted(content) if isinstance(content, list) else content


def with_shortest_scores(reply: Reply) -> Reply:
    """Valkey's reply, with our digits where it has used more than the same double needs, or rounded a tie up."""
    kind, content = reply
    if isinstance(content, list):
        return kind, list(map(with_shortest_scores, content))
    if number := re.fullmatch(rb"(=?)(-?[0-9.]{16,}(?:e[+-][0-9]+)?)", content) if kind in b",$" else None:
        texts = score_text(float(number[2])), number[2]
        ours, theirs = (len(text.partition(b"e")[0].replace(b".", b"").strip(b"-0")) for text in texts)
        is_allowed = ours < theirs or texts[0][:-1] == texts[1][:-1]
        return kind, number[1] + texts[0] if is_allowed and float(texts[0]) == float(texts[1]) else content
    return reply


def agree_on_streams(request: Request, ours: Reply, theirs: Reply, xdels: list[Request]) -> bool:
    """Whether two replies to XREAD are equal, but for a last entry (`+`) that Valkey misses after one of `xdels`."""
    words = request[[word.lower() for word in request].index(b"streams") + 1 :]
    keys_of_last = [key for key, after in zip(words, words[len(words) // 2 :], strict=False) if after == b"+"]
    our_streams, their_streams = (
        list(zip(content[::2], content[1::2], strict=True)) if kind == b"%" else [tuple(pair) for _, pair in content]
        for kind, content in (ours, (b"*", []) if theirs in NULLS else theirs)
    )
    missed = {b"=" + key for key in keys_of_last if any(key in xdel for xdel in xdels)}
    missed -= {key for (_, key), _ in their_streams}
    return their_streams == [(key, found) for key, found in our_streams if key[1] not in missed or len(found[1]) != 1]


def without_times(reply: Reply, times: list[int], *, is_pending: bool = False) -> Reply:
    """A reply to XINFO or XPENDING without the figures of Valkey's radix tree. Its times are moved to `times`."""
    kind, content = reply
    if not isinstance(content, list):
        return reply
    items = []
    for at, item in enumerate(content):
        name = content[at - 1][1] if at % 2 else None
        is_delivery_time = is_pending and at == len(content) - 2 and content[-1][0] == b":"
        if item[0] == b":" and (is_delivery_time or name in (b"=idle", b"=inactive", b"=seen-time", b"=active-time")):
            times.append(int(item[1]))
            items.append((b":", b"none" if item[1] == b"-1" else b"time"))
        elif item[0] != b":" or name not in (b"=radix-tree-keys", b"=radix-tree-nodes"):
            items.append(without_times(item, times, is_pending=is_pending or name == b"=pending"))
    return kind, items


def id_of(reply: Reply) -> tuple[int, ...]:
    return tuple(map(int, reply[1][1:].split(b"-")))


def all_ids(reply: Reply) -> list[tuple[int, ...]] | None:
    """The ids of a stream, if this is a reply to XINFO STREAM FULL that lists them all."""
    content = reply[1]
    if (b"$", b"=entries") not in content:
        return None
    entries = content[content.index((b"$", b"=entries")) + 1][1]
    return [id_of(entry[0]) for _, entry in entries] if len(entries) == int(content[1][1]) else None


def with_true_lags(reply: Reply, ids: list[tuple[int, ...]] | None) -> Reply:
    """A reply to XINFO in which each lag is the number of `ids` behind its group's cursor. Without `ids`, it is 0."""
    kind, content = reply
    if not isinstance(content, list):
        return reply
    items = [with_true_lags(item, ids) for item in content]
    if (b"$", b"=last-delivered-id") in items:
        cursor = id_of(items[items.index((b"$", b"=last-delivered-id")) + 1])
        items[items.index((b"$", b"=lag")) + 1] = b":", b"%d" % sum(id_ > cursor for id_ in ids or ())
    return kind, items


def agree_on_groups(name: bytes, ours: Reply, theirs: Reply) -> bool:
    """Valkey estimates a lag from its counters. So ours is compared with Valkey's entries, if the reply has them."""
    if name == b"xinfo" and isinstance(theirs[1], list):
        ids = all_ids(theirs)
        ours, theirs = with_true_lags(ours, None) if ids is None else ours, with_true_lags(theirs, ids)
    times = [], []
    our_rest, their_rest = (
        without_times(reply, found, is_pending=name == b"xpending")
        for reply, found in zip((ours, theirs), times, strict=True)
    )
    return our_rest == their_rest and all(abs(a - b) < CLOCK_TOLERANCE_S * 1000 for a, b in zip(*times, strict=True))


def agree(request: Request, ours: Reply, theirs: Reply, xdels: list[Request] | None = None) -> bool:
    """Whether two replies are equal, but for what Redis leaves undefined and for `DIFFERENCES`."""
    name = command_of(request)
    if name == b"xread" and xdels and isinstance(ours[1], list) and (ours[0] == theirs[0] or theirs in NULLS):
        return agree_on_streams(request, ours, theirs, xdels)
    if ours == theirs or ours[0] != theirs[0]:
        return ours == theirs
    if name in CLOCK_READS and ours[0] == b":":
        unit, our_time, their_time = 1000 if name.startswith(b"p") else 1, int(ours[1]), int(theirs[1])
        is_exact = min(our_time, their_time) < 0 or (name.endswith(b"time") and their_time > FAR_S * unit)
        return not is_exact and abs(our_time - their_time) < CLOCK_TOLERANCE_S * unit
    if name in (b"keys", b"scan") and ours[0] == b"*":
        if name == b"scan":
            return ours[1][0] == theirs[1][0] and agree([b"keys"], ours[1][1], theirs[1][1])
        return sorted(ours[1]) == sorted(theirs[1])
    if name.decode("latin-1") in UNORDERED | RANDOM and ours[0] != b"-":
        accepted = [theirs, with_shortest_scores(theirs)] if name == b"zscan" else [theirs]
        return normalized(request, ours) in [normalized(request, each) for each in accepted]
    if name in (b"xinfo", b"xpending") and ours[0] != b"-":
        return agree_on_groups(name, ours, theirs)
    if name in (b"randomkey", b"object", b"memory") and ours[0] != b"-":
        return b"-1" not in (ours[1], theirs[1])
    is_zset_script = name.startswith(b"eval") and any(word.startswith(b"zset") for word in request)
    if (name.startswith((b"z", b"bz")) or is_zset_script) and ours == with_shortest_scores(theirs):
        return True
    return in_valkeys_words(ours) == in_valkeys_words(theirs)


class Server:
    """The connections of one sequence to one server, which starts without keys and scripts."""

    def __init__(self, stack: ExitStack, port: int, protocols: list[int]) -> None:
        self._connections = [stack.enter_context(closing(Raw(port))) for _ in protocols]
        for conn, protocol in zip(self._connections, protocols, strict=True):
            conn("HELLO", protocol)

    def send(self, turn: Round) -> list[Reply]:
        conn = self._connections[turn.connection]
        conn.send(b"".join([encoded(*request) for request in turn.requests]))
        return [parsed(io.BytesIO(conn.reply())) for _ in turn.requests]


CLEAR = Round(0, [[b"FLUSHALL"], [b"SCRIPT", b"FLUSH"]])
DUMP = [b"GET", b"PEXPIRETIME", b"HGETALL", b"SMEMBERS", b"ZRANGE 0 -1 WITHSCORES", b"LRANGE 0 -1", b"XRANGE - +"]


def dump_of(key: bytes) -> list[Request]:
    """The reads of all that a key has."""
    stream = [b"XINFO", b"STREAM", key, b"FULL", b"COUNT", b"0"]
    return [*[[name, key, *rest] for name, *rest in map(bytes.split, DUMP)], stream]


def disagreements(
    turn: Round, ours: list[Reply], theirs: list[Reply], queued: list[Request], xdels: list[Request]
) -> Iterator[str]:
    """Compare the replies of a round. `queued` is the transaction of its connection so far.

    `xdels` collects the requests of the sequence that have deleted an entry of a stream.
    """
    for request, our, their in zip(turn.requests, ours, theirs, strict=True):
        compared = [(request, our, their)]
        if request == [b"MULTI"]:
            queued.clear()
        elif their == (b"+", b"QUEUED"):
            queued.append(request)
        elif request == [b"EXEC"] and isinstance(our[1], list) and isinstance(their[1], list):
            compared = list(zip(queued, our[1], their[1], strict=True))
        for command, our_reply, their_reply in compared:
            if command_of(command) == b"xdel" and their_reply[0] == b":" and their_reply[1] != b"0":
                xdels.append(command)
            if not agree(command, our_reply, their_reply, xdels):
                yield f"{command!r:.1500}\n  retinue: {our_reply!r:.500}\n  Valkey:  {their_reply!r:.500}"


def compare(cluster: Cluster, valkey_port: int, rounds: list[Round], protocols: list[int]) -> list[str]:
    """The disagreements of the first round that has any; without one, those in the data of any node."""
    with ExitStack() as stack:
        ours, theirs = Server(stack, cluster.leader.resp.port, protocols), Server(stack, valkey_port, protocols)
        queued: list[list[Request]] = [[] for _ in protocols]
        xdels: list[Request] = []
        for turn in [CLEAR, *rounds]:
            if found := list(disagreements(turn, ours.send(turn), theirs.send(turn), queued[turn.connection], xdels)):
                return found
            time.sleep(turn.pause_ms / 1000)
        dump = Round(0, [])
        for listing in ([[b"SELECT", db], [b"KEYS", b"*"]] for db in DATABASES):
            _, (_, keys) = theirs.send(Round(0, listing))
            reads = [read for _, key in keys for read in dump_of(key[1:])]
            dump.requests.extend(listing + reads)
        cluster.wait_until_trusted()
        nodes = [ours, *[Server(stack, follower.resp.port, protocols[:1]) for follower in cluster.followers]]
        expected = theirs.send(dump)
        return [found for node in nodes for found in disagreements(dump, node.send(dump), expected, [], [])]


@pytest.fixture(scope="module")
def valkey_port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    """Valkey looks at the timeouts of blocked clients `hz` times a second."""
    with external_server(VALKEY, tmp_path_factory.mktemp("valkey"), appendonly="no", hz="500") as server:
        yield port_of(server)


@pytest.fixture(scope="module")
def cluster(host: Host) -> Iterator[Cluster]:
    """Three nodes that these tests may flush."""
    running = Cluster(host, pop_receipt_ms=600_000)
    yield running
    running.stop()


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "seeds",
    [DEFAULT_SEEDS, DEFAULT_GROUP_SEEDS, *LONG_SEEDS],
    ids=str,
)
def test_valkey_gives_the_same_replies_and_keeps_the_same_data(
    cluster: Cluster, valkey_port: int, seeds: Iterable[int]
) -> None:
    failures = []
    for seed in seeds:
        protocols = [2 + (seed >> connection & 1) for connection in range(CONNECTIONS)]
        found = compare(cluster, valkey_port, Sequence(seed).rounds(STEPS), protocols)
        failures += [f"seed {seed}: {text}" for text in found[:1]]
    assert not failures, "\n".join(failures)


def beside_blocked_clients(port: int, seed: int) -> list[bytes]:
    """The replies to a pipeline, the data that it leaves, and the replies of the clients that were waiting."""
    (waiting, pipeline), db, has_groups = waiting_and_pipeline(seed), seed % 2, seed >= GROUP_SEEDS
    reads = [*[[b"LRANGE", key, 0, -1] for key in "pqrz"], [b"ZRANGE", b"z", 0, -1], [b"XRANGE", b"s", b"-", b"+"]]
    with ExitStack() as stack:
        conn, *blocked = [stack.enter_context(closing(Raw(port))) for _ in range(len(waiting) + 1)]
        conn("FLUSHALL")
        for each in conn, *blocked:
            each("SELECT", db)
        for group in "pqr" if has_groups else "":
            conn("XGROUP", "CREATE", "s", group, "0", "MKSTREAM")
        for count, (each, request) in enumerate(zip(blocked, waiting, strict=True), 1):
            each.send(encoded(*request))
            wait_until(lambda count=count: b"\nblocked_clients:%d\r" % count in conn("INFO", "clients"), poll_s=0.001)
            if has_groups:  # A new consumer takes its place in the queue when its creation is committed.
                conn("INCR", "commits")
        conn.send(b"".join([encoded(*request) for request in pipeline + reads]))
        replies = [conn.reply() for _ in pipeline + reads]
        for each in blocked:
            each.socket.shutdown(socket.SHUT_WR)  # If it still waits, Valkey closes it, and retinue sends a null first.
        return replies + [each.rest() or b"*-1\r\n" for each in blocked]


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "seeds",
    [range(60), DEFAULT_GROUP_SEEDS, *campaign_seeds(60, 1940, 1940), *campaign_seeds(GROUP_SEEDS + 25, 1000, 1000)],
    ids=str,
)
def test_valkey_serves_the_same_blocked_clients_beside_a_pipeline(
    cluster: Cluster, valkey_port: int, seeds: range
) -> None:
    assert compare(cluster, valkey_port, [Round(0, [[b"SELECT", b"1"], [b"SADD", b"first", b"collection"]])], [2]) == []
    for seed in seeds:
        ours, theirs = [beside_blocked_clients(port, seed) for port in (cluster.leader.resp.port, valkey_port)]
        assert ours == theirs, f"seed {seed}: {waiting_and_pipeline(seed)}"


# What the sequences avoid or rarely reach. Each line starts without keys.
EDGE_CASES = """
SADD k a; SPOP k; SPOP k; SET k v; SPOP k; SPOP k 0; SRANDMEMBER k 0; SMOVE none k a; SINTER none k; SDIFF none k
HSET k f x g 1.5; HINCRBYFLOAT k f 1; HINCRBYFLOAT k g 1; HINCRBY k g 1; HRANDFIELD k -4611686018427387904 WITHVALUES
ZADD k -0 a; ZINCRBY k -0 b; ZUNION 1 k WEIGHTS -1 WITHSCORES; ZUNIONSTORE k 1 k WEIGHTS -1; ZINCRBY k nx a
ZADD k inf a; ZINCRBY k -inf a; ZADD k CH 1 b 2 b 2 b; ZINTER 2 k k WEIGHTS 1 0 AGGREGATE MIN WITHSCORES
ZADD k 5e-324 a 1.7976931348623157e308 b -Infinity c 0e9 d; ZCOUNT k ( (inf; ZCOUNT k (0 1e999; ZRANGE k 0 1 LIMIT 1 -1
ZADD k 1e15 a 1e19 b 12345678901234567890 c 0.00001 d 0.000012 e 0.0001234 f 0.0012345678 g 1234.1234567 h 1.5e300 i
XADD k 99999999999999-5 f v; XADD k * f v; XDEL k 99999999999999-6 x; XTRIM k MAXLEN 0; XADD k * f v; XREAD STREAMS k +
XADD k 1-18446744073709551615 f v; XADD k 1-* f v; XRANGE k (1-18446744073709551615 +; XADD k 0-* f v; XADD j 0-* f v
XADD k 18446744073709551615-18446744073709551615 f v; XADD k * f v; XREAD STREAMS k $; XREAD STREAMS k +
XRANGE k (18446744073709551615-18446744073709551615 +; XRANGE k - (0-0; XRANGE k ( +; XADD k 1-1-* f v; XADD k -* f v
XADD k MAXLEN 0 1 f v; TYPE k; XLEN k; XREAD STREAMS k +; XRANGE k - + COUNT 0; RENAME k j; XADD j 1 f v
XADD k MAXLEN ~ 5 LIMIT 5 1 f v; XTRIM k MINID ~ 9; XTRIM k LIMIT 1; XTRIM k LIMIT 0; XADD k LIMIT 0 2 f v
XADD k MAXLEN 1 NOMKSTREAM; XTRIM k MAXLEN ~; XREAD NOACK STREAMS k 0; XREAD GROUP a b STREAMS k 0
XREAD BLOCK x STREAMS k 0; XREAD BLOCK -1 STREAMS k 0; XREAD BLOCK 9223372036854775807 STREAMS k 0; XREAD STREAMS k j 0
XREAD COUNT 1 COUNT 1; COMMAND GETKEYS BLMPOP 0 2 a b LEFT; COMMAND GETKEYS BLPOP a b 0; COMMAND GETKEYS EVAL s 2 a
RPUSH k a; EXPIREAT k 5000000000; LMOVE k k LEFT RIGHT; SET j v; LMOVE k j LEFT LEFT; LMPOP 1 k LEFT COUNT 1 COUNT 1
RPUSH k a b c d e f g h; EXPIREAT k 5000000000; LTRIM k 3 3; WATCH k; LTRIM k 0 -1; MULTI; EXEC
SADD k a; ZADD j 1 a; WATCH k j; SADD k a; SMOVE k k a; SPOP k 0; ZADD j 1 a; ZREMRANGEBYRANK j 1 1; MULTI; EXEC
WATCH k; EVAL redis.call('incr','k')redis.call('del','k') 0; MULTI; EXEC
COMMAND GETKEYS LMPOP 2 a b LEFT; COMMAND GETKEYS ZUNIONSTORE d 2 a b WEIGHTS 1 2; COMMAND GETKEYS SINTERCARD 1 a
COMMAND GETKEYS XREAD COUNT 1 STREAMS a b 0 0; COMMAND GETKEYS ZDIFF 9 a; COMMAND GETKEYS ZMPOP x a MIN
COMMAND GETKEYS ZUNIONSTORE d 9 a; COMMAND GETKEYS EVAL s 0; COMMAND GETKEYS LMOVE a b LEFT LEFT
XADD k 1 f v; XADD k 2 f v; XDEL k 2; XREAD STREAMS k +; XREAD STREAMS k k + 2; XADD j 1 f v; XREAD STREAMS k j + 0
ZADD k 7.04166e20 a 900719925474099.25 b; ZRANGE k 0 -1 WITHSCORES; ZSCAN k 0
EVAL return(redis.error_reply('MY'..string.char(32,97,0,98))) 0
COMMAND GETKEYS XREADGROUP GROUP STREAMS c NOACK STREAMS a b > >; COMMAND GETKEYS XGROUP DESTROY k g; XGROUP NOPE k g
XREADGROUP COUNT 1 COUNT 1 STREAMS k >; XREADGROUP GROUP g c STREAMS k j >; XREADGROUP GROUP g c NOACK NOACK STREAMS
XGROUP CREATE k g 0 MKSTREAM MKSTREAM ENTRIESREAD 1; XGROUP CREATE k g 0 MKSTREAM; XGROUP SETID k g + ENTRIESREAD 1 x
XGROUP CREATE k g 0 MKSTREAM; XADD k 18446744073709551615-18446744073709551615 f v; XREADGROUP GROUP g c STREAMS k >
XGROUP CREATE k g 0 MKSTREAM; XADD k 1 f v; XCLAIM k g c 0 1 1 FORCE RETRYCOUNT 9223372036854775807
"""


@pytest.mark.parametrize("protocol", [2, 3])
def test_valkey_agrees_on_edge_cases_of_collections(cluster: Cluster, valkey_port: int, protocol: int) -> None:
    turns = [Round(0, list(map(bytes.split, line.split(b";")))) for line in EDGE_CASES.strip().encode().splitlines()]
    assert [found for turn in turns for found in compare(cluster, valkey_port, [turn], [protocol])] == []


FAST_STATES = [
    [b"DEL", b"k"],
    *([b"SET", b"k", value] for value in (b"", b"41", b"041", b"-1", b"9" * 18, b"9" * 19, b"\xff", b"x" * 20_000)),
    [b"SET", b"k", b"41", b"EX", b"5000"],
    [b"SET", b"k", b"41", b"PXAT", b"1"],
]
FAST_REQUESTS = [
    *map(bytes.split, (b"GET k", b"get \xff", b"INCR k", b"incrby k 7", b"SET k \xc3\xa9", b"SET k \xff PX 7000000")),
    *map(bytes.split, (b"SETEX k 7000 v", b"SET k v EXAT 1")),
]


@pytest.mark.parametrize("db", [b"0", b"1"])
def test_the_fast_paths_are_taken_and_give_the_same_replies(
    host: Host, cluster: Cluster, valkey_port: int, db: bytes
) -> None:
    taken = set()

    def note_success(frame, event, returned):
        if event == "return" and returned is True:
            taken.add(frame.f_code.co_qualname)

    async def profile(function):
        sys.setprofile(function)

    turns = [[request] for request in FAST_REQUESTS] + [[[b"SET", b"k", b"1"], [b"SET", b"k", b"2"]]]
    turns.append([*map(bytes.split, (b"get \xff", b"GET k", b"GET k k", b"GET k"))])
    result = [[b"GET", b"k"], [b"TTL", b"k"]]
    steps = [step for state in FAST_STATES for turn in turns for step in ([state], turn, result)]
    host.run(profile(note_success))
    try:
        for protocol in 2, 3:
            assert (
                compare(cluster, valkey_port, [Round(0, step) for step in [[[b"SELECT", db]], *steps]], [protocol])
                == []
            )
    finally:
        host.run(profile(None))
    assert taken >= {"try_get", "try_gets", "try_lone_put", "try_sets", "FastPaths.try_put", "_add_update"}


def test_the_type_is_checked_before_the_size(cluster: Cluster, valkey_port: int) -> None:
    requests = [[b"RPUSH", b"k", b"v"], *[[b"SETRANGE", key, b"9999999999", b"v"] for key in (b"k", b"absent")]]
    assert compare(cluster, valkey_port, [Round(0, requests)], [2]) == []


def test_every_data_command_is_generated() -> None:
    seeds = [*DEFAULT_SEEDS, *DEFAULT_GROUP_SEEDS]
    requests = [request for seed in seeds for turn in Sequence(seed).rounds(STEPS) for request in turn.requests]
    generated = {b"|".join(request[:count]).lower() for request in requests for count in (1, 2)}
    known = [command for table in (COMMANDS, *SUBCOMMANDS.values()) for command in table.values()]
    missing = {command.full_name for command in known if command.full_name.encode() not in generated}
    assert {name.partition("|")[0] for name in missing if not name.endswith("|help")} == NOT_DATA_COMMANDS


@pytest.mark.parametrize("example", [example for examples in DIFFERENCES.values() for example in examples])
def test_each_listed_difference_exists(cluster: Cluster, valkey_port: int, example: str) -> None:
    turn = Round(0, [*CLEAR.requests, *[[word.encode() for word in shlex.split(line)] for line in example.split(";")]])
    with ExitStack() as stack:
        ours, theirs = [Server(stack, port, [2]).send(turn) for port in (cluster.leader.resp.port, valkey_port)]
    assert ours[:-1] == theirs[:-1]
    assert ours[-1] != theirs[-1]


def test_the_page_lists_the_same_differences() -> None:
    """Each item of the page's list names a command of its examples."""
    items = re.split(r"(?m)^- ", marked_part("docs/reference/redis.md", "differences"))[1:]
    for item, examples in zip(items, DIFFERENCES.values(), strict=True):
        commands = {line.split()[0] for example in examples for line in example.split(";")}
        assert commands & set(re.findall(r"`([A-Z]+)", item)), item
