"""Repeated and unknown options, boundary numbers, subscriber mode and introspection: the replies of Valkey."""

from contextlib import closing
from pathlib import Path

import pytest

from tests.server.resp.psync import VALKEY, external_server, port_of
from tests.server.resp.serving import OPTION_NAME, Connect, Raw
from tests.serving import StartLeader

SYNTAX = "-ERR syntax error"
NOT_AN_INTEGER = "-ERR value is not an integer or out of range"
NOT_A_FLOAT = "-ERR value is not a valid float"
NOT_FINITE = "-ERR increment would produce NaN or Infinity"
ABORTED = "-EXECABORT Transaction discarded because of previous errors."

# Commands on a new connection, without the key `edge`; the reply to the last one, with spaces for its line ends.
CASES = [
    ("SET edge 1 NX NX", "+OK"),
    ("SET edge 1; SET edge 2 GET XX GET XX KEEPTTL KEEPTTL", "$1 1"),
    ("SET edge 1 EXAT 4000000000 EXAT 4000000001; EXPIRETIME edge", ":4000000001"),
    ("SET edge 1 EX 100 EX x", NOT_AN_INTEGER),
    ("SET edge 1; GETEX edge EXAT 4000000000 EXAT 4000000001; EXPIRETIME edge", ":4000000001"),
    ("SET edge 1; GETEX edge PERSIST PERSIST", "$1 1"),
    ("SCAN 0 COUNT 1 COUNT 100000 MATCH * MATCH edge", "*2 $1 0 *0"),
    ("SCAN 0 COUNT x COUNT 1", NOT_AN_INTEGER),
    ("SET edge 1 PXAT 4000000000499; EXPIRETIME edge", ":4000000000"),
    ("SET edge 1 PXAT 4000000000500; EXPIRETIME edge", ":4000000001"),
    ("SET edge 1; EXPIRE edge -9223372036854776", "-ERR invalid expire time in 'expire' command"),
    ("SET edge 1; EXPIRE edge -9223372036854776; GET edge", "$1 1"),
    ("SET edge 1; EXPIRE edge -9223372036854775; GET edge", "$-1"),
    ("EXPIRE edge x zz aa", "-ERR Unsupported option zz"),
    ("EXPIRE edge x GT LT", "-ERR GT and LT options at the same time are not compatible"),
    ("SET edge 1; MULTI; EXPIRE edge 0; GET edge; DBSIZE; EXEC", "*3 :1 $-1 :0"),
    ("SET edge 1; MULTI; GETEX edge PXAT 5; DBSIZE; EXEC", "*2 $1 1 :0"),
    ("SET edge 1 EXAT 4000000000; WATCH edge; GETEX edge EXAT 4000000000; MULTI; EXEC", "*-1"),
    ("SET edge 1; WATCH edge; GETEX edge PERSIST; MULTI; EXEC", "*0"),
    ("SET edge -0; INCRBYFLOAT edge -0.0", "$1 0"),
    ("INCRBYFLOAT edge 0e-999", "$1 0"),
    ("INCRBYFLOAT edge +5.; INCRBYFLOAT edge .5E1", "$2 10"),
    ("INCRBYFLOAT edge 1e308; INCRBYFLOAT edge -1e308", "$1 0"),
    ("INCRBYFLOAT edge +inf", NOT_FINITE),
    ("SET edge Infinity; INCRBYFLOAT edge -inf", NOT_FINITE),
    ("INCRBYFLOAT edge \x1c1", NOT_A_FLOAT),
    ("INCRBYFLOAT edge 1e99999999999999999999999", NOT_A_FLOAT),
    ("MEMORY USAGE edge FOO 1", SYNTAX),
    ("MEMORY USAGE edge SAMPLES -1", SYNTAX),
    ("MEMORY USAGE edge SAMPLES x", NOT_AN_INTEGER),
    ("MEMORY USAGE edge SAMPLES 0 SAMPLES 5", "$-1"),
    ("SELECT 4000000000", "-ERR value is out of range, value must between -2147483648 and 2147483647"),
    ("WAITAOF 0 -1 1", "-ERR value is out of range, must be positive"),
    ("AUTH default a b", SYNTAX),
    ("HELLO 3 AUTH somebody x FOO", "-ERR Syntax error in HELLO option 'FOO'"),
    ("EXEC now", "-EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command"),
    ("MULTI; SET edge 1; EXEC now; GET edge", "$-1"),
    ("MULTI; SET edge 1; OBJECT FOO edge; EXEC", ABORTED),
    ("MULTI; SET edge 1; MEMORY USAGE; EXEC", ABORTED),
    ("MULTI; SET edge 1; OBJECT IDLETIME edge; EXEC", "*2 +OK :0"),
    ("OBJECT ENCODING", "-ERR wrong number of arguments for 'object|encoding' command"),
    ("CONFIG GET", "-ERR wrong number of arguments for 'config|get' command"),
    ("CONFIG GET SAVE", "*2 $4 SAVE $0 "),
    ("CONFIG GET cluster-enabled", "*2 $15 cluster-enabled $2 no"),
    ("CONFIG GET notify-keyspace-events", "*2 $22 notify-keyspace-events $0 "),
    ("INFO cluster", "$30 # Cluster cluster_enabled:0 "),
    ("CLIENT LIST TYPE master", "$0 "),
    ("CLIENT LIST TYPE foo", "-ERR Unknown client type 'foo'"),
    ("CLIENT LIST ID 99999999", "$0 "),
    ("CLIENT LIST ID", SYNTAX),
    ("CLIENT LIST FOO 1", SYNTAX),
    ("CLIENT NO-EVICT maybe", SYNTAX),
    ("CLIENT REPLY maybe", SYNTAX),
    ("CLIENT SETINFO foo \x01", "-ERR Unrecognized option 'foo'"),
    ("CLIENT SETINFO Lib-Ver \x01", "-ERR Lib-Ver cannot contain spaces, newlines or special characters."),
    ("COMMAND LIST FILTERBY PATTERN GETR*", "*1 $8 getrange"),
    ("COMMAND LIST FILTERBY PATTERN memory|u*", "*1 $12 memory|usage"),
    ("COMMAND LIST FILTERBY MODULE json", "*0"),
    ("COMMAND LIST FOO", SYNTAX),
    ("COMMAND GETKEYS MSET a 1 b 2", "*2 $1 a $1 b"),
    ("COMMAND GETKEYS OBJECT ENCODING a", "*1 $1 a"),
    ("COMMAND GETKEYS PING a", "-ERR The command has no key arguments"),
    ("COMMAND GETKEYS GET a b", "-ERR Invalid number of arguments specified for command"),
    ("COMMAND GETKEYS FOO a", "-ERR Invalid command specified"),
    ("COMMAND INFO get|foo client|foo", "*2 $-1 $-1"),
    ("REPLCONF", "+OK"),
    ("REPLCONF capa eof capa", SYNTAX),
    ("REPLCONF foo 1", "-ERR Unrecognized REPLCONF option: foo"),
    ("REPLCONF listening-port x", NOT_AN_INTEGER),
    ("REPLCONF rdb-filter-only foo", "-ERR Unsupported rdb-filter-only option: foo"),
    ("REPLCONF rdb-filter-only ", "+OK"),
    ("SUBSCRIBE a; PING", "*2 $4 pong $0 "),
    ("PSUBSCRIBE a; PING alive", "*2 $4 pong $5 alive"),
    ("SUBSCRIBE a; RESET; PING", "+PONG"),
    ("HELLO 3; SUBSCRIBE a; PING", "+PONG"),
    ("HELLO 3; SUBSCRIBE a; SET edge 1; GET edge", "$1 1"),
]

# Where a difference in docs/reference/redis.md applies.
DELIBERATE_CASES = [
    ("INCRBYFLOAT edge 1e-20", "$22 0.00000000000000000001"),
    ("INCRBYFLOAT edge 1e308; INCRBYFLOAT edge 1e308", NOT_FINITE),
    ("INCRBYFLOAT edge 1e309", NOT_A_FLOAT),
    ("INCRBYFLOAT edge 0x10", NOT_A_FLOAT),
    ("SET edge 1; OBJECT FREQ edge", "-ERR An LFU maxmemory policy is not selected, access frequency not tracked."),
    ("CLIENT LIST MAXAGE 1", SYNTAX),
    ("COMMAND LIST FILTERBY ACLCAT string", SYNTAX),
    ("REPLCONF rdb-filter-only functions", "-ERR Unsupported rdb-filter-only option: functions"),
    ("REPLCONF rdb-no-compress 1 rdb-no-checksum 1", "+OK"),
]


def last_replies(port: int, cases: list[tuple[str, str]]) -> list[tuple[str, str]]:
    """The cases with the replies of the server on `port`, without the name of an unknown option."""
    found = []
    for script, _ in cases:
        with closing(Raw(port)) as client:
            replies = [client(*line.split(" ")) for line in ["DEL edge", *script.split("; ")]]
        found.append((script, OPTION_NAME.sub(b"", replies[-1]).decode().replace("\r\n", " ")))
    return found


def test_edge_cases(start_leader: StartLeader) -> None:
    cases = CASES + DELIBERATE_CASES
    assert last_replies(start_leader().resp.port, cases) == cases


def test_valkey_agrees(tmp_path: Path) -> None:
    with external_server(VALKEY, tmp_path) as server:
        assert last_replies(port_of(server), CASES) == CASES


def test_a_subscriber_may_send_any_command_unlike_in_redis(conn: Raw) -> None:
    conn("SUBSCRIBE", "a")
    assert (conn("SET", "subscribed", "1"), conn("GET", "subscribed")) == (b"+OK", b"$1\r\n1")


def test_a_float_keeps_to_the_value_limit(start_leader: StartLeader, connect: Connect) -> None:
    conn = connect(start_leader(value_limit_bytes=10))
    assert conn("INCRBYFLOAT", "k", "1e10").startswith(b"-ERR string exceeds maximum allowed size")
    assert conn("GET", "k") == b"$-1"


def test_client_list_filters(start_leader: StartLeader, connect: Connect) -> None:
    served = start_leader()
    admin, subscriber, queuing, replica = clients = [connect(served) for _ in range(4)]
    ids = [client("CLIENT", "ID")[1:].decode() for client in clients]
    subscriber("SUBSCRIBE", "a")
    queuing("MULTI")
    queuing("PING")
    replica("REPLCONF", "capa", "eof")
    replica("PSYNC", "?", "-1")

    def listed(*words: str) -> list[tuple[str, ...]]:
        lines = admin("CLIENT", "LIST", *words).decode().splitlines()[1:]
        rows = [dict(field.split("=", 1) for field in line.split()) for line in lines]
        return [(row["id"], row["flags"], row["sub"], row["psub"], row["multi"]) for row in rows]

    assert listed("TYPE", "normal") == [(ids[0], "N", "0", "0", "-1"), (ids[2], "x", "0", "0", "1")]
    assert listed("TYPE", "pubsub") == [(ids[1], "P", "1", "0", "-1")]
    assert listed("TYPE", "replica") == [(ids[3], "S", "0", "0", "-1")]
    assert [row[0] for row in listed("ID", ids[3], ids[0])] == [ids[3], ids[0]]
    assert b"pubsub_channels:1\r\npubsub_patterns:0\r\n" in admin("INFO", "stats")


@pytest.mark.parametrize(
    ("name", "start"),
    [
        ("ping", "$4 ping :-1 *1 +fast :0 :0 :0"),
        ("keys", "$4 keys :2 *1 +readonly :0 :0 :0"),
        ("watch", "$5 watch :-2 *1 +fast :1 :-1 :1"),
        ("OBJECT|encoding", "$15 object|encoding :3 *2 +readonly +fast :2 :2 :1"),
    ],
)
def test_only_commands_that_read_keys_are_flagged_readonly(conn: Raw, name: str, start: str) -> None:
    assert conn("COMMAND", "INFO", name).decode().replace("\r\n", " ").startswith(f"*1 *10 {start}")


@pytest.mark.parametrize(
    ("request_", "error", "option"),
    [
        ("XREADGROUP GROUP g c CLAIM 5 STREAMS k >", SYNTAX, "CLAIM"),
        ("XADD k acked * f v", "-ERR Invalid stream ID specified as stream command argument", "ACKED"),
        ("XTRIM k MAXLEN 1 DELREF", SYNTAX, "DELREF"),
        ("SET k v IFNE old", SYNTAX, "IFNE"),
        ("ZUNION 1 k AGGREGATE COUNT", SYNTAX, "AGGREGATE COUNT"),
        ("ZRANGE k 0 1 NEWER", SYNTAX, "NEWER"),
        ("CLIENT KILL MAXAGE 5", SYNTAX, "MAXAGE"),
        ("CLIENT LIST USER default", SYNTAX, "USER"),
        ("COMMAND LIST FILTERBY ACLCAT string", SYNTAX, "FILTERBY ACLCAT"),
        ("SET k v EX", SYNTAX, ""),
        ("SET k v s3cr3t", SYNTAX, ""),
        ("XREAD COUNT 1 STREAMS", SYNTAX, ""),
    ],
)
def test_an_option_that_retinue_lacks_is_named(start_leader, connect, request_: str, error: str, option: str) -> None:
    named = f", '{option}' is misplaced or an option that retinue lacks" if option else ""
    assert connect(start_leader())(*request_.split()).decode() == error + named
