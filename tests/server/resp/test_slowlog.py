"""`SLOWLOG`: which commands it keeps, what it shows of them, and to whom."""

import hashlib
import secrets
import shutil
import subprocess
import time
from contextlib import closing

import pytest
import redis

from retinue import tokens
from tests.server.resp.psync import VALKEY, external_server, port_of
from tests.server.resp.serving import Raw, encoded
from tests.serving import Cluster
from tests.waiting import wait_until

LONG_SCRIPT = "for i = 1, 3e6 do end return 1"


def logged(client):
    """The commands in the log, oldest first, without those of the handshake and the log itself."""
    commands = [entry["command"] for entry in reversed(client.slowlog_get(-1))]
    return [each for each in commands if not each.startswith((b"HELLO", b"CLIENT", b"SLOWLOG"))]


def microseconds(client, start):
    (entry,) = [each for each in client.slowlog_get(-1) if each["command"].startswith(start)]
    return entry["duration"]


@pytest.fixture
def logs_all(start_leader):
    return start_leader(slowlog_threshold_ms=0)


@pytest.fixture
def commits_slowly(host):
    """A leader whose commits outlast its threshold. Without a delay, a fast machine commits 8 MiB within it."""
    cluster = Cluster(host, slowlog_threshold_ms=1, min_delay_ms=5, max_delay_ms=5)
    yield cluster.leader
    cluster.stop()


def test_entries_are_those_of_valkey(logs_all, tmp_path):
    def entries(port):
        with redis.Redis(port=port, client_name="shop", protocol=2) as client:
            client.slowlog_reset()
            for size in 128, 129:
                client.set("k", b"\xff" * size)
            for count in 30, 31, 100:
                client.rpush("list", *range(count))
            newest, *older = client.execute_command("SLOWLOG", "GET", 5)
            assert newest[0] == older[0][0] + 1
            assert abs(newest[1] - time.time()) < 60
            assert newest[4].decode() == client.client_info()["addr"]
            return [(len(entry), entry[3], entry[5]) for entry in (newest, *older)]

    with external_server(VALKEY, tmp_path, **{"slowlog-log-slower-than": "0"}) as valkey:
        assert entries(logs_all.resp.port) == entries(port_of(valkey))


def test_a_threshold_of_zero_logs_each_command_once_on_every_route(logs_all, connect, open_client):
    conn, alone = connect(logs_all), ["SET a 1", "GET a", "INCR a", "SET b 2 EX 9", "HSET h f v", "KEYS *", "WAIT 0 0"]
    pipelined = ["SET c 1", "SET d 2", "SET e 3", "RPUSH l x", "GET c", "LPOP l", "INCR h"]
    for line in alone:
        conn(*line.split())
    conn.send(b"".join(encoded(*line.split()) for line in pipelined))
    for _ in pipelined:
        conn.reply()
    assert logged(open_client(logs_all)) == [line.encode() for line in alone + pipelined]


def test_it_keeps_the_newest_until_a_reset(start_leader, open_client):
    client = open_client(start_leader(slowlog_threshold_ms=0, slowlog_max_len=12))
    for number in range(20):
        client.echo(number)
    assert [entry["command"] for entry in client.slowlog_get()] == [b"ECHO %d" % n for n in range(19, 9, -1)]
    assert client.slowlog_len() == 12
    last_id = client.slowlog_get(1)[0]["id"]
    assert client.slowlog_reset()
    assert [(entry["id"], entry["command"]) for entry in client.slowlog_get()] == [(last_id + 2, b"SLOWLOG RESET")]
    assert client.config_get("slowlog*") == {"slowlog-log-slower-than": "0", "slowlog-max-len": "12"}


def test_long_steps_are_logged_and_counted(commits_slowly, open_client):
    client = open_client(commits_slowly)
    client.eval(LONG_SCRIPT, 0)
    client.eval_ro(LONG_SCRIPT, 0)
    with client.pipeline() as transaction:
        for number in range(2000):
            transaction.rpush("jobs", *range(number, number + 10))
        transaction.execute()
    client.lrange("jobs", 0, -1)
    client.set("huge", b"x" * (8 << 20))
    client.append("huge", "x")
    client.mset({f"key{number}": 1 for number in range(5000)})
    client.keys("*")
    client.delete(*[f"key{number}" for number in range(5000)])
    found = logged(client)
    names = [b"EVAL", b"EVAL_RO", b"EXEC", b"LRANGE", b"SET", b"APPEND", b"MSET", b"KEYS", b"DEL"]
    assert set(names) <= {each.split()[0] for each in found}
    assert b"EXEC " + b"RPUSH jobs " * 30 + b"... (1970 more arguments)" in found
    assert b"SET huge " + b"x" * 128 + b"... (8388480 more bytes)" in found
    assert 'retinue_resp_slow_commands_total{command="eval"} 1.0' in commits_slowly("GET", "/metrics").body.decode()


def test_a_long_read_is_logged_if_its_client_leaves(logs_all, connect, open_client, host):
    client, conn, long_reads = open_client(logs_all), connect(logs_all), logs_all.node.tasks.long_reads

    async def take_turn():
        ended = logs_all.resp.loop.create_future()
        logs_all.node.tasks.run(long_reads.in_order(each for each in [ended]))
        return ended

    turn = host.run(take_turn())
    conn.send(encoded("MGET", *range(20_000)))
    wait_until(lambda: logs_all.resp.calls["mget"])
    assert client.client_kill_filter(skipme=True) == 1
    logs_all.resp.loop.call_soon_threadsafe(turn.set_result, None)
    wait_until(lambda: any(each.startswith(b"MGET 0 1 2") for each in logged(client)))


def test_waiting_does_not_count_but_the_commit_of_a_large_write_does(host, open_client):
    cluster = Cluster(host, slowlog_threshold_ms=0, min_delay_ms=400, max_delay_ms=400)
    try:
        client = open_client(cluster.leader)
        client.set("small", "x")
        client.set("large", "x" * (1 << 20))
        assert client.blpop("empty", timeout=0.4) is None
        assert microseconds(client, b"SET small") < 400_000 <= microseconds(client, b"SET large")
        assert microseconds(client, b"BLPOP") < 400_000
    finally:
        cluster.stop()


def test_no_token_is_logged_and_a_lower_role_sees_only_keys(start_leader, connect, tmp_path):
    read, write = (tokens.create(tmp_path / "tokens", role) for role in ("read", "write"))
    served = start_leader(token_file=tmp_path / "tokens", slowlog_threshold_ms=0)
    reader, writer = connect(served), connect(served)
    assert reader("SLOWLOG", "GET").startswith(b"-NOAUTH")
    assert reader("AUTH", "secret1").startswith(b"-WRONGPASS")
    assert reader("AUTH", "secret2", read) == b"+OK"
    for words in (
        ("HELLO", 2, "AUTH", "secret3", write),
        ("HELLO", 2, "AUHT", "secret4"),
        ("SENTINEL", "SET", "mymaster", "auth-pass", "secret5"),
        ("CONFIG", "SET", "requirepass", "secret6"),
        ("ECHO", "x" * 120 + write),
        ("SET", "url", f"{'x' * 110}://{read}@host"),
        ("EVAL", f"return redis.pcall('auth', '{read}')", 0),
        ("CLIENT", "SETNAME", read),
        *[("MULTI",), ("AUTH", write), ("SET", "queued", "private"), ("EXEC",)],
        ("EVAL", "return 1", 1, "public", "private"),
    ):
        writer(*words)
    for conn in reader, writer:
        shown = conn("SLOWLOG", "GET", -1)
        assert [word for word in ("secret", read[:8], write[:8]) if word.encode() in shown] == []
        assert b"public" in shown
        assert b"SET queued" in shown
        assert (b"private" in shown) == (conn is writer)
    assert reader("SLOWLOG", "RESET").startswith(b"-NOPERM")
    assert writer("SLOWLOG", "RESET") == b"+OK"
    assert reader("CLIENT", "INFO").endswith(b" user=read resp=2 lib-name= lib-ver= token-name=file:1\n")
    assert writer("CLIENT", "INFO").endswith(b" token-name=file:2\n")


def test_tokens_of_every_kind_are_found_inside_longer_words(start_leader, connect, tmp_path):
    own, of_file = (tokens.create(tmp_path / "tokens", "admin") for _ in range(2))
    of_openssl = secrets.token_hex(32)
    with (tmp_path / "tokens").open("a") as file:
        file.write(f"read {hashlib.sha256(of_openssl.encode()).hexdigest()}\n")
    tokens.create_secret(secret_file := tmp_path / "secret")
    served = start_leader(token_file=tmp_path / "tokens", peer_secret_file=secret_file, slowlog_threshold_ms=0)
    created = served("POST", "/tokens", {"name": "shop", "role": "write"}, {"Authorization": f"Bearer {own}"})
    conn = connect(served)
    assert conn("AUTH", own) == b"+OK"
    of_operator = tokens.operator_token(tokens.read_secret(secret_file))
    for token in of_file, of_openssl, of_operator, created.checked().json_object["token"]:
        for key in "session_{}", "Bearer%20{}", "{}-old", "rt_{}abc", "a" * 127 + "{}0":
            conn("GET", key.format(token))
            assert b"(redacted)" in conn("SLOWLOG", "GET", 1), key
            conn("GET", key.format(token[::-1]))
            assert b"(redacted)" not in conn("SLOWLOG", "GET", 1), key


@pytest.mark.skipif(shutil.which("redis-cli") is None, reason="needs redis-cli")
def test_redis_cli_prints_it(logs_all):
    with closing(Raw(logs_all.resp.port)) as conn:
        conn("ECHO", "hello")
    command = ["redis-cli", "-p", str(logs_all.resp.port), "slowlog", "get", "1"]
    assert subprocess.check_output(command, text=True).split()[3:5] == ["ECHO", "hello"]
