"""Every command: its replies in both protocols, and its errors in Redis's wording."""

import struct
import time
from pathlib import Path

import pytest

from retinue.server.resp.commands import COMMANDS, SUBCOMMANDS, CommandSpec
from retinue.server.resp.server import NO_TOKENS
from tests.server.resp.psync import VALKEY, external_server, port_of
from tests.server.resp.serving import OPTION_NAME, Connect, Raw
from tests.serving import Served, StartLeader

pytestmark = pytest.mark.main

INT = "ERR value is not an integer or out of range"
SYNTAX = "ERR syntax error"

# Each line: what is sent, and the reply without its last end of line. The keys are this test's own.
CONVERSATION: list[tuple[str, str]] = [
    ("PING", "+PONG"),
    ("ping hello", "$5\r\nhello"),
    ("ECHO a", "$1\r\na"),
    ("SELECT 0", "+OK"),
    ("SELECT 16", "-ERR DB index is out of range"),
    ("MOVE absent 0", "-ERR source and destination objects are the same"),
    ("MOVE absent 1", ":0"),
    ("TOUCH absent", ":0"),
    ("SELECT x", f"-{INT}"),
    ("GET c:a", "$-1"),
    ("SET c:a 1", "+OK"),
    ("GET c:a", "$1\r\n1"),
    ("GeT c:a", "$1\r\n1"),
    ("SET c:a 2 NX", "$-1"),
    ("SET c:b 2 XX", "$-1"),
    ("SET c:a 2 XX GET", "$1\r\n1"),
    ("SET c:a 3 NX GET", "$1\r\n2"),
    ("SET c:a 2 GET", "$1\r\n2"),
    ("SET c:a 2 NX XX", f"-{SYNTAX}"),
    ("SET c:a 2 EX", f"-{SYNTAX}"),
    ("SET c:a 2 EX 1 PX 1", f"-{SYNTAX}"),
    ("SET c:a 2 EX 1 KEEPTTL", f"-{SYNTAX}"),
    ("SET c:a 2 EX 0", "-ERR invalid expire time in 'set' command"),
    ("SET c:a 2 EX 9223372036854775807", "-ERR invalid expire time in 'set' command"),
    ("SET c:a 2 EX x", f"-{INT}"),
    ("SET c:a 2 FOO", f"-{SYNTAX}"),
    ("SET c:a 2 IFEQ 1", "$-1"),
    ("SET c:a 2 IFEQ 1 GET", "$1\r\n2"),
    ("SET c:a 3 IFEQ 2", "+OK"),
    ("SET c:a 2 ifeq 3 GET", "$1\r\n3"),
    ("SET c:b 2 IFEQ 1", "$-1"),
    ("SET c:b 2 IFEQ 1 GET", "$-1"),
    ("SET c:a 2 IFEQ", f"-{SYNTAX}"),
    ("SET c:a 2 IFEQ 2 NX", f"-{SYNTAX}"),
    ("SET c:a 2 XX IFEQ 2", f"-{SYNTAX}"),
    ("SET c:a 2 IFEQ 2 IFEQ 2", f"-{SYNTAX}"),
    ("SETNX c:a 9", ":0"),
    ("SETNX c:n 9", ":1"),
    ("GETSET c:n 8", "$1\r\n9"),
    ("GETDEL c:n", "$1\r\n8"),
    ("GETDEL c:n", "$-1"),
    ("INCR c:a", ":3"),
    ("DECR c:a", ":2"),
    ("INCRBY c:a 40", ":42"),
    ("DECRBY c:a 50", ":-8"),
    ("INCRBY c:a x", f"-{INT}"),
    ("INCRBY c:a 01", f"-{INT}"),
    ("SET c:a 9223372036854775807", "+OK"),
    ("INCR c:a", "-ERR increment or decrement would overflow"),
    ("DECRBY c:a -9223372036854775808", "-ERR decrement would overflow"),
    ("SET c:a ten", "+OK"),
    ("INCR c:a", f"-{INT}"),
    ("INCRBYFLOAT c:f 1.5", "$3\r\n1.5"),
    ("INCRBYFLOAT c:f 1.5e3", "$6\r\n1501.5"),
    ("INCRBYFLOAT c:f -1501.5", "$1\r\n0"),
    ("SET c:i 9223372036854775807", "+OK"),
    ("INCRBYFLOAT c:i 1.5", "$21\r\n9223372036854775808.5"),
    ("PING a b", "-ERR wrong number of arguments for 'ping' command"),
    ("INCRBYFLOAT c:f nan", "-ERR value is not a valid float"),
    ("INCRBYFLOAT c:a 1", "-ERR value is not a valid float"),
    ("APPEND c:a s", ":4"),
    ("APPEND c:p new", ":3"),
    ("STRLEN c:a", ":4"),
    ("STRLEN c:x", ":0"),
    ("GETRANGE c:a 1 -2", "$2\r\nen"),
    ("GETRANGE c:a 0 100", "$4\r\ntens"),
    ("GETRANGE c:a -1 -3", "$0\r\n"),
    ("GETRANGE c:x 0 -1", "$0\r\n"),
    ("MSET c:1 a c:2 b c:1 c", "+OK"),
    ("MSET c:1 a c:2", "-ERR wrong number of arguments for 'mset' command"),
    ("MGET c:1 c:2 c:x", "*3\r\n$1\r\nc\r\n$1\r\nb\r\n$-1"),
    ("EXISTS c:1 c:2 c:x c:1", ":3"),
    ("TYPE c:1", "+string"),
    ("TYPE c:x", "+none"),
    ("TTL c:1", ":-1"),
    ("TTL c:x", ":-2"),
    ("EXPIRETIME c:1", ":-1"),
    ("EXPIRE c:1 100", ":1"),
    ("TTL c:1", ":100"),
    ("EXPIRE c:1 50 GT", ":0"),
    ("EXPIRE c:1 50 LT", ":1"),
    ("EXPIRE c:1 70 NX", ":0"),
    ("EXPIRE c:1 70 XX", ":1"),
    ("EXPIRE c:1 70 NX GT", "-ERR NX and XX, GT or LT options at the same time are not compatible"),
    ("EXPIRE c:1 70 GT LT", "-ERR GT and LT options at the same time are not compatible"),
    ("EXPIRE c:1 70 FOO", "-ERR Unsupported option FOO"),
    ("EXPIRE c:x 70", ":0"),
    ("EXPIRE c:1 9223372036854775807", "-ERR invalid expire time in 'expire' command"),
    ("PERSIST c:1", ":1"),
    ("PERSIST c:1", ":0"),
    ("EXPIREAT c:1 4000000000", ":1"),
    ("EXPIRETIME c:1", ":4000000000"),
    ("PEXPIREAT c:1 4000000000123", ":1"),
    ("PEXPIRETIME c:1", ":4000000000123"),
    ("SET c:1 z KEEPTTL", "+OK"),
    ("PEXPIRETIME c:1", ":4000000000123"),
    ("GETEX c:1 PERSIST", "$1\r\nz"),
    ("PTTL c:1", ":-1"),
    ("GETEX c:1 EXAT 4000000000", "$1\r\nz"),
    ("GETEX c:1", "$1\r\nz"),
    ("GETEX c:1 FOO", f"-{SYNTAX}"),
    ("GETEX c:1 EX 1 PX 2", f"-{SYNTAX}"),
    ("EXPIRETIME c:1", ":4000000000"),
    ("SET c:1 y", "+OK"),
    ("EXPIRETIME c:1", ":-1"),
    ("SETEX c:1 100 y", "+OK"),
    ("TTL c:1", ":100"),
    ("PSETEX c:1 100000 y", "+OK"),
    ("TTL c:1", ":100"),
    ("SETEX c:1 0 y", "-ERR invalid expire time in 'setex' command"),
    ("EXPIRE c:1 -1", ":1"),
    ("EXISTS c:1", ":0"),
    ("DEL c:2 c:2 c:x", ":1"),
    ("UNLINK c:p", ":1"),
    ("DEL c:p", ":0"),
    ("DELIFEQ c:p x", ":0"),
    ("SET c:p x", "+OK"),
    ("DELIFEQ c:p y", ":0"),
    ("DELIFEQ c:p x", ":1"),
    ("EXISTS c:p", ":0"),
    ("DELIFEQ c:p", "-ERR wrong number of arguments for 'delifeq' command"),
    ("OBJECT ENCODING c:a", "$3\r\nraw"),
    ("OBJECT REFCOUNT c:a", ":1"),
    ("OBJECT ENCODING c:x", "$-1"),
    ("MEMORY USAGE c:x", "$-1"),
    ("MEMORY USAGE c:a", ":257"),
    ("CLIENT SETNAME me", "+OK"),
    ("CLIENT GETNAME", "$2\r\nme"),
    ("CLIENT SETINFO LIB-NAME lib", "+OK"),
    ("CLIENT SETINFO LIB-VER 1", "+OK"),
    ("CLIENT SETINFO FOO 1", "-ERR Unrecognized option 'FOO'"),
    ("CLIENT NO-EVICT ON", "+OK"),
    ("CLIENT REPLY ON", "+OK"),
    ("OBJECT FOO k", "-ERR unknown subcommand 'FOO'. Try OBJECT HELP."),
    ("CLIENT FOO", "-ERR unknown subcommand 'FOO'. Try CLIENT HELP."),
    ("CONFIG GET save", "*2\r\n$4\r\nsave\r\n$0\r\n"),
    ("CONFIG GET appendonly", "*2\r\n$10\r\nappendonly\r\n$2\r\nno"),
    ("CONFIG GET databases nothing", "*2\r\n$9\r\ndatabases\r\n$2\r\n16"),
    ("CONFIG GET slowlog-log-slower-than", "*2\r\n$23\r\nslowlog-log-slower-than\r\n$5\r\n10000"),
    ("CONFIG GET slowlog-max-len", "*2\r\n$15\r\nslowlog-max-len\r\n$3\r\n128"),
    ("SLOWLOG RESET", "+OK"),
    ("SLOWLOG GET 0", "*0"),
    ("SLOWLOG GET -2", "-ERR count should be greater than or equal to -1"),
    ("SLOWLOG GET many", "-ERR count should be greater than or equal to -1"),
    ("SLOWLOG GET 1 2", "-ERR unknown subcommand or wrong number of arguments for 'GET'. Try SLOWLOG HELP."),
    ("SLOWLOG LEN 1", "-ERR wrong number of arguments for 'slowlog|len' command"),
    ("CONFIG SET a b", "-ERR unknown subcommand 'SET'. Try CONFIG HELP."),
    ("WAIT 0 0", ":0"),
    ("WAIT x 0", f"-{INT}"),
    ("WAIT 1 -1", "-ERR timeout is negative"),
    ("WAITAOF 1 0 0", "-ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled."),
    ("WAITAOF 0 0 0", "*2\r\n:0\r\n:0"),
    ("WAITAOF 2 0 0", "-ERR value is out of range, value must between 0 and 1"),
    ("GET", "-ERR wrong number of arguments for 'get' command"),
    ("GET a b", "-ERR wrong number of arguments for 'get' command"),
    ("FOO", "-ERR unknown command 'FOO', with args beginning with: "),
    ("FLUSHALL a b", f"-{SYNTAX}"),
    ("FOO a b", "-ERR unknown command 'FOO', with args beginning with: 'a' 'b' "),
    ("PUBLISH c:news b", ":0"),
    ("PUBSUB NUMSUB c:news", "*2\r\n$6\r\nc:news\r\n:0"),
    ("PUBSUB CHANNELS c:*", "*0"),
    ("CLIENT KILL ID 999999999", ":0"),
    ("AUTH x", f"-{NO_TOKENS}"),
    ("AUTH default x", "+OK"),
    ("AUTH somebody x", "-WRONGPASS invalid username-password pair or user is disabled."),
    ("HELLO 4", "-NOPROTO unsupported protocol version"),
    ("HELLO x", "-ERR Protocol version is not an integer or out of range"),
    ("HELLO 2 FOO", "-ERR Syntax error in HELLO option 'FOO'"),
    ("CLUSTER SLOTS", "-ERR This instance has cluster support disabled"),
    ("READONLY", "+OK"),
    ("SCAN x", "-ERR invalid cursor"),
    ("SCAN 99999999999999999999", "-ERR invalid cursor"),
    ("SCAN 18446744073709551615", "*2\r\n$1\r\n0\r\n*0"),
    ("SCAN 0 COUNT 0", f"-{SYNTAX}"),
    ("SCAN 0 FOO", f"-{SYNTAX}"),
    ("SCAN 0 TYPE hash COUNT 100000", "*2\r\n$1\r\n0\r\n*0"),
    ("COMMAND INFO nope", "*1\r\n$-1"),
    ("RESET", "+RESET"),
    ("CLIENT GETNAME", "$-1"),
]  # fmt: skip


def converse(conn: Raw) -> list[bytes]:
    """The replies to `CONVERSATION`. A TTL of 100 s counts as that if it has lost only the time that has passed."""
    replies, began_s = [], time.monotonic()
    for sent, expected in CONVERSATION:
        previous_began_s, began_s = began_s, time.monotonic()
        reply = OPTION_NAME.sub(b"", conn(*sent.split()))
        if sent.startswith("TTL") and expected == ":100":
            lost_s = round(time.monotonic() - previous_began_s + 0.002)  # Servers count whole milliseconds.
            reply = b":100" if 100 - lost_s <= int(reply[1:]) <= 100 else reply
        replies.append(reply)
    return replies


def test_a_long_conversation(conn: Raw) -> None:
    for (sent, expected), reply in zip(CONVERSATION, converse(conn), strict=True):
        assert (sent, reply.decode()) == (sent, expected)


# Replies that differ from those of Valkey on purpose.
OUR_OWN = {
    "INCRBYFLOAT c:i 1.5": "more digits",
    "MEMORY USAGE c:a": "other memory",
    "CONFIG SET a b": "not there",
    "SCAN 18446744073709551615": "cursors of our own",
}


@pytest.mark.full
@pytest.mark.parametrize("version", ["2", "3"])
def test_valkey_gives_the_same_replies(
    start_leader: StartLeader, connect: Connect, tmp_path: Path, version: str
) -> None:
    ours = connect(start_leader())
    with external_server(VALKEY, tmp_path) as server:
        theirs = Raw(port_of(server))
        for conn in (ours, theirs):
            conn("HELLO", version)
        replies = list(zip([sent for sent, _ in CONVERSATION], converse(ours), converse(theirs), strict=True))
        theirs.close()
    assert [reply for reply in replies if reply[1] != reply[2] and reply[0] not in OUR_OWN] == []
    assert {sent for sent, our, their in replies if our != their} == set(OUR_OWN)


@pytest.mark.parametrize("command", ["CLIENT", "COMMAND", "CONFIG", "MEMORY", "OBJECT", "PUBSUB", "SCRIPT", "SLOWLOG"])
def test_the_help_that_errors_refer_to_exists(conn: Raw, command: str) -> None:
    refused = conn(command, "FOO")
    assert refused.endswith(f"Try {command} HELP.".encode())
    shown = conn(*refused.decode().removesuffix(".").split()[-2:])
    assert shown.startswith(b"*")
    assert f"\r\n+{command} ".encode() in shown


def test_version_three_has_its_own_nulls_maps_sets_and_texts(conn: Raw) -> None:
    conn("SET", "c3:a", "1")
    assert conn("HELLO", "3").startswith(b"%7\r\n$6\r\nserver\r\n$5\r\nredis\r\n")
    assert conn("GET", "c3:x") == b"_"
    assert conn("MGET", "c3:a", "c3:x") == b"*2\r\n$1\r\n1\r\n_"
    assert conn("CONFIG", "GET", "save") == b"%1\r\n$4\r\nsave\r\n$0\r\n"
    assert conn("SET", "c3:a", "2", "NX") == b"_"
    assert conn("SET", "c3:a", "2", "IFEQ", "0") == b"_"
    assert conn("INFO", "cpu").startswith(b"=")
    assert b"~2\r\n+readonly\r\n+fast" in conn("COMMAND", "INFO", "get")
    assert conn("COMMAND", "DOCS", "get").startswith(b"%1\r\n$3\r\nget\r\n%3\r\n")
    assert conn("HELLO", "2", "SETNAME", "me").startswith(b"*14\r\n")
    assert conn("CLIENT", "GETNAME") == b"$2\r\nme"


def test_values_are_bytes(conn: Raw) -> None:
    value = bytes(range(256))
    assert conn("SET", "bytes", value) == b"+OK"
    assert conn("GET", "bytes") == b"$256\r\n" + value


@pytest.mark.parametrize("key", [b"x" * 65537, b"\xff" * 65537], ids=["text", "binary"])
def test_invalid_keys_are_refused(conn: Raw, key: bytes) -> None:
    for command in (
        (b"SET", key, b"v"),
        (b"INCR", key),
        (b"RENAME", b"k", key),
        (b"MSET", b"k", b"v", key, b"v"),
    ):
        assert conn(*command) == b"-ERR a key has at most 65536 bytes, not 65537: use its digest instead"
    assert conn("SET", "x" * 1024, "v") == b"+OK"


@pytest.mark.parametrize("key", [b"x" * 65537, b"\xff" * 65537], ids=["text", "binary"])
def test_a_key_that_cannot_be_stored_is_absent(conn: Raw, key: bytes) -> None:
    reads = ["GET", "MGET", "EXISTS", "TTL", "TYPE", "STRLEN", "GETRANGE 0 1", "WATCH"]
    for command in [*reads, "DEL", "GETDEL", "GETEX EX 1", "EXPIRE 1", "PERSIST", "DELIFEQ v", "COPY to", "RENAME to"]:
        name, *rest = command.split()
        assert conn(name, key, *rest) == conn(name, "never written", *rest)
    conn("SET", "c:beside", "v")
    assert conn("DEL", key, "c:beside") == b":1"


def test_values_beyond_the_limit_are_refused(start_leader: StartLeader, connect: Connect) -> None:
    conn = connect(start_leader(value_limit_bytes=10, batch_limit=2))
    too_long = b"-ERR string exceeds maximum allowed size (proto-max-bulk-len)"
    assert conn("SET", "k", "x" * 10) == b"+OK"
    for command in (("SET", "k", "x" * 11), ("SETNX", "n", "x" * 11), ("APPEND", "k", "x"), ("MSET", "k", "x" * 11)):
        assert conn(*command) == too_long
    assert conn("MSET", "a", "1", "b", "2", "c", "3") == b"-ERR a batch has at most 2 keys (batch_limit)"
    assert conn("GET", "k") == b"$10\r\nxxxxxxxxxx"


def test_http_and_redis_return_the_same_values(conn: Raw, alone: Served) -> None:
    conn("SET", "shared", "gr\u00fc\u00df")
    assert alone("GET", "/kv/shared").json()["value"] == "gr\u00fc\u00df"
    alone("PUT", "/kv/shared", {"value": "bl\u00e5"})
    assert conn("GET", "shared") == b"$4\r\n" + "bl\u00e5".encode()
    alone("PUT", "/kv/shared", {"value": {"a": [1, None]}})
    assert conn("GET", "shared") == b'$14\r\n{"a":[1,null]}'
    alone("PUT", "/kv/shared", {"value": 41})
    assert conn("INCR", "shared") == b":42"
    assert alone("GET", "/kv/shared").json()["value"] == 42
    conn("SET", "shared", b"\xff\x00")
    assert alone("GET", "/kv/shared").json()["encoding"] == "base64"
    conn("DEL", "shared")
    assert alone("GET", "/kv/shared").status == 404


def test_info_has_the_fields_that_tools_read(conn: Raw) -> None:
    conn("PING")  # This test may be the first on its node, and INFO does not count itself.
    shown = conn("INFO").decode()
    fields = dict(line.split(":", 1) for line in shown.split("\r\n") if ":" in line)
    assert fields["redis_version"].startswith("7.")
    assert fields["role"] == "master"
    assert (fields["cluster_enabled"], fields["evicted_keys"]) == ("0", "0")
    assert int(fields["arch_bits"]) == 8 * struct.calcsize("P")
    assert int(fields["used_memory"]) > 1_000_000
    assert int(fields["total_commands_processed"]) > 0
    assert int(fields["connected_clients"]) >= 1
    assert "keys=" in fields.get("db0", "keys=")
    only = conn("INFO", "replication", "cpu").decode()
    assert "# Replication" in only
    assert "# CPU" in only
    assert "# Clients" not in only


def test_role_time_and_clients(conn: Raw, alone: Served) -> None:
    conn("SET", "role", "1")
    version = alone.last_version
    assert conn("ROLE") == b"*3\r\n$6\r\nmaster\r\n:%d\r\n*0" % version
    assert int(time.time()) <= int(conn("TIME").split(b"\r\n")[2]) <= time.time()
    number = int(conn("CLIENT", "ID")[1:])
    assert f"id={number} addr=127.0.0.1:".encode() in conn("CLIENT", "LIST")
    shown = dict(word.split(b"=", 1) for word in conn("CLIENT", "INFO").split()[1:])
    assert shown[b"resp"] == b"2"
    # The numbers without which redis-py 5 cannot read it.
    wanted = b"id age idle db sub psub multi qbuf qbuf-free obl argv-mem oll omem tot-mem".split()
    assert all(int(shown[name]) >= -1 for name in wanted)


def test_every_command_is_described(conn: Raw) -> None:
    assert conn("COMMAND", "COUNT") == b":%d" % len(COMMANDS)
    listed = conn("COMMAND", "LIST")
    assert all(name in listed for name in COMMANDS)
    get = b"*10\r\n$3\r\nget\r\n:2\r\n*2\r\n+readonly\r\n+fast\r\n:1\r\n:1\r\n:1\r\n*1\r\n+@read\r\n*0\r\n*0\r\n*0"
    assert conn("COMMAND", "INFO", "get") == b"*1\r\n" + get
    assert conn("COMMAND").startswith(b"*%d\r\n" % len(COMMANDS))


EVERY_COMMAND = [known for table in (COMMANDS, *SUBCOMMANDS.values()) for known in table.values()]


@pytest.mark.parametrize("known", EVERY_COMMAND, ids=lambda known: known.full_name)
def test_a_wrong_number_of_arguments_is_an_error(conn: Raw, known: CommandSpec) -> None:
    words = known.full_name.split("|")
    fewest = abs(known.arity) - len(words)
    for count in {fewest - 1, fewest + 1 if known.arity > 0 else fewest - 1} - {-1}:
        start = "EXECABORT Transaction discarded because of:" if known.name == "exec" else "ERR"
        assert (
            conn(*words, *["1"] * count).decode()
            == f"-{start} wrong number of arguments for '{known.full_name}' command"
        )


def test_commands_are_counted(conn: Raw, alone: Served) -> None:
    def counted() -> float:
        text = alone("GET", "/metrics").body.decode()
        [line] = [
            line for line in text.splitlines() if line.startswith('retinue_resp_commands_total{command="strlen"}')
        ]
        return float(line.split()[1])

    conn("STRLEN", "k")
    before = counted()
    conn("STRLEN", "k")
    assert counted() == before + 1


def test_the_port_is_shown(alone: Served) -> None:
    assert alone("GET", "/config").json()["resp_port"] == alone.resp.port
