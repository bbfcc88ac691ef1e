"""The counts of commands, errors and refusals, in Prometheus's format and in `INFO`."""

import socket
from contextlib import ExitStack

from prometheus_client.parser import text_string_to_metric_families

from retinue import tokens
from retinue.server.http.connections import RESERVE_CONNECTIONS
from tests.server.resp.serving import encoded
from tests.waiting import wait_until


def counts(served, name, **options):
    """The samples of a metric with one label that are not 0."""
    families = text_string_to_metric_families(served("GET", "/metrics", **options).body.decode())
    samples = [sample for family in families for sample in family.samples if sample.name == f"retinue_{name}"]
    assert samples
    return {",".join(sample.labels.values()): sample.value for sample in samples if sample.value}


def test_commands_and_errors_are_counted_on_every_route(start_leader, connect, open_client):
    served = start_leader()
    conn = connect(served)
    script = "SET a x; GET a; INCR n; INCR a; LPUSH a x; LLEN a; NOTHING; MULTI; LLEN a; SET b 1; EXEC"
    for line in script.split("; "):
        conn(*line.split())
    conn.send(encoded("SET", "k", "v") * 5)
    assert conn.read(25) == b"+OK\r\n" * 5
    for code in "MINE", "-", " ", "\\255":
        assert conn("EVAL", f"return {{err='{code}'}}", 0).startswith(b"-")
    assert conn("EVAL", "return -1", 0) == b":-1"
    calls = {"set": 7, "get": 1, "incr": 2, "lpush": 1, "llen": 2, "unknown": 1, "multi": 1, "exec": 1, "eval": 5}
    assert counts(served, "resp_commands_total") == calls
    assert counts(served, "resp_errors_total") == {"ERR": 2, "WRONGTYPE": 3, "OTHER": 4}
    assert counts(served, "resp_refusals_total") == {}
    assert counts(served, "max_connections") == {"": 1000}

    client = open_client(served)
    info = client.info()
    assert info["errorstat_WRONGTYPE"] == {"count": 3}
    assert info["total_error_replies"] == sum(counts(served, "resp_errors_total").values())


def test_refusals_at_the_data_limit(start_leader, connect):
    served = start_leader(max_data_bytes=1 << 20)
    conn = connect(served)
    replies = [conn("SET", number, "x" * 100_000) for number in range(20)]
    conn.send(b"".join(encoded("SET", f"small{number}", "x" * 900) for number in range(200)))
    replies += [conn.reply() for _ in range(200)]
    refused = sum(reply.startswith(b"-OOM") for reply in replies)
    assert refused > 20
    assert served("PUT", "/kv/k", {"value": "x" * 10_000}).status == 507
    assert counts(served, "resp_refusals_total") == {"data_limit": refused}
    assert counts(served, "http_refusals_total") == {"data_limit": 1}


def test_refusals_on_a_follower_do_not_include_probes(new_cluster, connect):
    follower = new_cluster.followers[0]
    conn = connect(follower)
    conn.send(encoded("SET", "k", "v") * 3)
    assert [conn.reply()[:9] for _ in range(3)] == [b"-READONLY"] * 3
    assert follower("PUT", "/kv/k", {"value": 1}).status == 403
    assert follower("GET", "/leader").status == 503
    assert counts(follower, "resp_refusals_total") == {"not_leader": 3}
    assert counts(follower, "http_refusals_total") == {"not_leader": 1}


def test_refusals_of_tokens(start_leader, connect, tmp_path):
    token = tokens.create(tmp_path / "tokens", "read")
    served, headers = start_leader(token_file=tmp_path / "tokens"), {"Authorization": f"Bearer {token}"}
    conn = connect(served)
    for words in ("GET", "k"), ("AUTH", "wrong"), ("AUTH", token), ("SET", "k", "v"):
        conn(*words)
    assert served("GET", "/kv/k").status == 401
    assert served("PUT", "/kv/k", {"value": 1}, headers=headers).status == 403
    assert counts(served, "resp_refusals_total", headers=headers) == {"authentication": 2, "permission": 1}
    assert counts(served, "http_refusals_total", headers=headers) == {"authentication": 1, "permission": 1}


def test_refusals_at_the_connection_limit(start_leader, connect):
    served = start_leader(max_connections=1, header_timeout_s=60)
    assert connect(served)("PING") == b"+PONG"
    assert connect(served).line() == b"-ERR max number of clients reached"
    assert counts(served, "resp_refusals_total") == {"connection_limit": 1}
    with ExitStack() as stack:
        for _ in range(RESERVE_CONNECTIONS + 1):
            stack.enter_context(socket.create_connection(("127.0.0.1", served.http.port)))
        wait_until(lambda: counts(served, "http_refusals_total") == {"connection_limit": 1})
        assert counts(served, "http_connections") == {"": 1 + RESERVE_CONNECTIONS}
    wait_until(lambda: counts(served, "http_connections") == {"": 1})
    assert served.client.send_raw(b"GET /kv/k HTTP/1.1\r\nHost: localhost\r\n\r\n").startswith(b"HTTP/1.1 429")
    assert counts(served, "http_refusals_total") == {"connection_limit": 2}
