"""Unknown and refused commands: in the log, in `GET /status`, in `retinue doctor` and in the manual."""

import hashlib
import json
import re

import pytest
import redis

from retinue import LocalCluster, tokens
from retinue.cli import main
from retinue.server.resp.commands import SUBCOMMANDS
from retinue.server.resp.unknown_commands import MAX_NAMES
from tests.manual import marked_part
from tests.plumbing.tls.encrypted import application_url
from tests.server.resp.psync import VALKEY, external_server, port_of
from tests.waiting import wait_until


def listed(served, headers=None):
    return served("GET", "/status", None, headers or {}).checked().json_object["unknown_commands"]


def logged(caplog):
    return re.findall(r"the unknown command (.*);", caplog.text)


def test_each_name_is_recorded_once_escaped_and_without_arguments(start_leader, connect, caplog):
    requests = [
        (("pfadd", "private"), "PFADD"),
        (("PfAdd",), None),
        (("FUNCTION", "LOAD", "private"), "FUNCTION"),
        (("config", "set", "requirepass", "private"), "CONFIG SET"),
        (("SENTINEL", "FAILOVER", "private"), "SENTINEL FAILOVER"),
        (("SENTINEL", "MASTERS", "private"), None),
        (("SENTINEL", "MASTER"), None),
        (("GET",), None),
        (("EVAL", "redis.pcall('bitfield', 'private')", 0), "BITFIELD"),
        (("EVAL", "redis.call('memory', 'stats', 'private')", 0), "MEMORY STATS"),
        (("EVAL", "redis.call('multi')", 0), None),
        ((b"\x1b[m\r\n<b>\\ \xff",), r"\x1b\x5bM\x0d\x0a\x3cB\x3e\x5c\x20\xff"),
        (("",), "(empty)"),
        (("private" * 10_000,), "(redacted)"),
        (("MULTI",), None),
        (("JSON.SET", "private"), "JSON.SET"),
        (("CLIENT", "TRACKING", "ON"), "CLIENT TRACKING"),
        (("EXEC",), None),
    ]
    conn = connect(served := start_leader())
    for words, _ in requests * 2:
        conn(*words)
    assert listed(served) == logged(caplog) == [name for _, name in requests if name]
    assert "private" not in caplog.text.lower()


def test_a_command_that_a_step_may_not_have_is_named_and_recorded_once(start_leader, connect, caplog):
    conn = connect(served := start_leader())
    for name in ("INFO", "FLUSHDB", "PUBSUB CHANNELS") * 2:
        words = name.lower().split()
        reply = conn("EVAL", "return redis.pcall(unpack(ARGV))", 0, *words)
        assert reply.decode() == f"-ERR This Redis command is not allowed from script ('{name}')"
        assert conn("MULTI") == b"+OK"
        assert conn(*words).decode() == f"-ERR {name} is not possible inside MULTI"
        assert conn("EXEC").startswith(b"-EXECABORT")
    uses = [
        f"{name} in a {step}" for name in ("INFO", "FLUSHDB", "PUBSUB CHANNELS") for step in ("script", "transaction")
    ]
    assert served("GET", "/status").checked().json_object["refused_commands"] == uses
    assert re.findall(r"sent (.*), where it is refused", caplog.text) == uses
    assert listed(served) == logged(caplog) == []


def test_the_number_of_names_is_bounded(start_leader, connect, caplog):
    conn = connect(served := start_leader())
    names = [f"NO{number}" for number in range(MAX_NAMES + 3)]
    for name in names:
        assert conn(name).startswith(b"-ERR unknown command")
    assert logged(caplog) == names[:MAX_NAMES]
    assert listed(served) == [*names[:MAX_NAMES], "(more)"]
    assert caplog.text.count("further names") == 1


def test_names_need_a_token_and_never_show_one(start_leader, connect, tmp_path, caplog):
    read, write = (tokens.create(tmp_path / "tokens", role) for role in ("read", "write"))
    with (tmp_path / "tokens").open("a") as file:
        file.write(f"admin {hashlib.sha256(b'short').hexdigest()}\n")
    conn = connect(served := start_leader(token_file=tmp_path / "tokens"))
    for words in ("PFADD",), ("CONFIG", "SET"), ("SENTINEL", "SET"):
        assert conn(*words).startswith(b"-NOAUTH")
    assert conn("AUTH", read) == b"+OK"
    for secret in read, f"AUTH {write}", write[:-1], "short":
        conn(secret)
        conn("CLIENT", secret)
    assert served("GET", "/status").status == 401
    assert listed(served, {"Authorization": f"Bearer {read}"}) == logged(caplog) == ["(redacted)", "CLIENT (redacted)"]


def test_the_doctor_lists_the_names_of_all_members_and_keeps_its_verdict(capsys):
    def doctor(*options):
        return main(["doctor", "--url", url, *options]), capsys.readouterr().out

    with (
        LocalCluster(3, tls=True, require_token=True, resp=True) as cluster,
        redis.from_url(cluster.proxy_url) as proxied,
        redis.from_url(cluster.followers[0].redis_url) as follower,
    ):
        url = application_url(cluster).with_token()
        wait_until(lambda: doctor()[0] == 0)
        healthy = doctor()[1]
        assert proxied.ping()
        assert doctor() == (0, healthy)
        for client, name in (proxied, "PFADD"), (proxied, "CONFIG SET"), (follower, "PFADD"), (follower, "SORT"):
            with pytest.raises(redis.ResponseError, match="unknown"):
                client.execute_command(name)
        with pytest.raises(redis.ResponseError, match="INFO"):
            proxied.pipeline().info().execute()
        with pytest.raises(redis.ResponseError, match="FLUSHDB"):
            follower.eval("redis.call('flushdb')", 0)
        note = (
            "note   Clients have sent Redis commands that retinue lacks: CONFIG SET, PFADD, SORT.\n"
            "note   Clients have sent Redis commands where retinue refuses them: "
            "FLUSHDB in a script, INFO in a transaction.\n"
        )
        assert doctor() == (0, healthy + note)
        document = json.loads(doctor("--json")[1])
        assert (document["ok"], document["findings"]) == (True, [])
        assert document["unknown_commands"] == ["CONFIG SET", "PFADD", "SORT"]
        assert document["refused_commands"] == ["FLUSHDB in a script", "INFO in a transaction"]


def test_the_manual_lists_exactly_the_commands_that_only_valkey_has(alone, tmp_path):
    def commands(port):
        with redis.Redis(port=port, decode_responses=True) as client:
            return {name for name in client.command_list() if "|" not in name or name.split("|")[0] in SUBCOMMANDS}

    with external_server(VALKEY, tmp_path) as valkey:
        missing = commands(port_of(valkey)) - commands(alone.resp.port)
    in_manual = re.findall(r"`(.+?)`", marked_part("docs/reference/redis.md", "missing"))
    assert sorted(in_manual) == sorted(name.upper().replace("|", " ") for name in missing)
