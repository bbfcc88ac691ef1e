"""`retinue restore redis://HOST`, from real servers."""

import json
import re
import signal
import socket
import subprocess
import sys
import tracemalloc
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.parse import quote

import psutil
import pytest
import redis

from retinue import LocalCluster
from retinue.cli import main
from retinue.plumbing.processes import RETINUE
from retinue.plumbing.settings import RESP_PORT_OFFSET, Settings
from retinue.server.backup.format import BackupError
from retinue.server.backup.importing.connection import PERMISSIONS, connect
from retinue.server.backup.importing.keys import KeyReader
from retinue.server.backup.importing.obstacles import Obstacles
from retinue.server.backup.importing.pages import PIPELINE_BYTES
from retinue.server.backup.importing.source import RedisSource
from retinue.server.backup.importing.url import parse_url
from retinue.server.backup.restoring import has_data, restore_into
from retinue.server.resp.protocol.replies import array, bulk
from tests.cluster.home.test_starting import advice
from tests.server.backup.importing.scripted import scripted_connection
from tests.server.backup.test_interrupted import options  # noqa: F401
from tests.server.resp.psync import REDIS, VALKEY, everything, external_server, port_of
from tests.serving import ports_in_a_row
from tests.waiting import wait_until

# ruff: noqa: F811

PASSWORD = "s3cr3t/@:%?#é"


@pytest.fixture
def source(request, tmp_path_factory) -> Iterator[redis.Redis]:
    with external_server(
        getattr(request, "param", VALKEY), tmp_path_factory.mktemp("source"), databases="20"
    ) as client:
        yield client


def url_of(source: redis.Redis, credentials: str = "") -> str:
    return f"redis://{credentials}127.0.0.1:{port_of(source)}"


def imported(
    url: str,
    folder: Path,
    between: Callable[[], object] = lambda: None,
    *,
    ignores_changes=False,
    is_late=False,
    **settings,
) -> RedisSource:
    """Import without starting a node. `between` runs once, when the survey has read its first pipeline.

    If it `is_late`, it runs when the copy has read its first.
    """
    pending = [between]

    def progress(*_) -> None:
        if pending:
            pending.pop()()

    with connect(parse_url(url, {})) as connection:
        stages = {} if is_late else {"checking": progress}
        rows = RedisSource(connection, Settings(**settings), 1, stages.get, ignores_changes=ignores_changes)
        restore_into(folder, rows, nodes=1, write_quorum=0, progress=progress)
    return rows


@pytest.fixture
def warnings_of(tmp_path_factory, capsys) -> Callable[[str], list[str]]:
    """Imports a URL with the subcommand, but starts no node."""

    def run(url: str) -> list[str]:
        assert main(["restore", url, "--for-serve", "--data-dir", str(tmp_path_factory.mktemp("data")), "--json"]) == 0
        return json.loads(capsys.readouterr().out)["warnings"]

    return run


def fill(client: redis.Redis, count: int) -> None:
    words = [b"\xff%d" % number for number in range(count)]
    client.mset({"": "empty", b"\xff\0": b"\r\n\xfe", "k" * 5000: "", "count": count, **dict.fromkeys(words[:700], 1)})
    client.hset("hash", mapping=dict.fromkeys(words, b"v" * 700))
    client.sadd("set", *words, "")
    client.zadd("zset", {word: number / 3 for number, word in enumerate(words)} | {"top": "inf", "tiny": 5e-324})
    client.rpush("list", *words, *words)
    with client.pipeline() as pipeline:
        for number in range(1, count + 1):
            pipeline.xadd("stream", {"n": number}, id=f"7-{number}")
        pipeline.xadd("emptied", {"n": 1}, id="9-9").xdel("emptied", "9-9").execute()
    for key in ("count", "hash", "stream"):
        client.expire(key, 5000)


@pytest.mark.parametrize("source", [VALKEY, pytest.param(REDIS, marks=pytest.mark.slow)], indirect=True)
def test_a_read_only_user_imports_everything_and_leaves_no_password(source, options, monkeypatch, capsys) -> None:
    expected = {}
    for database, count in ((0, 2000), (1, 3), (15, 1)):
        with redis.Redis(port=port_of(source), db=database) as client:
            fill(client, count)
            expected[database] = everything(client)
    source.execute_command("ACL", "SETUSER", "reader", "on", f">{PASSWORD}", *PERMISSIONS.split())
    monkeypatch.setenv("REDISCLI_AUTH", PASSWORD)
    assert main(["restore", url_of(source, "reader@") + "/1", *options]) == 0
    printed = "".join(capsys.readouterr())
    assert f"{sum(map(len, expected.values()))} keys" in printed
    assert "all databases are imported" in printed
    assert "Verified against" in printed
    for database, contents in expected.items():
        with redis.Redis(port=int(options[3]) - RESP_PORT_OFFSET, db=database) as client:
            assert everything(client) == contents
            assert client.xadd("emptied", {"n": 1}, id="9-*") == b"9-10"
    assert source.acl_log() == []
    node = psutil.Process(json.loads(Path("data/cluster.json").read_bytes())["nodes"][0]["pid"])
    assert "s3cr3t" not in printed + str(node.environ())
    assert not [file for file in Path("data").rglob("*") if file.is_file() and b"s3cr3t" in file.read_bytes()]


def test_one_run_names_all_that_cannot_be_taken_and_the_advice_helps(source, tmp_path, options, capsys) -> None:
    source.xgroup_create("events", "workers", mkstream=True), source.xadd("events", {"n": 1})
    source.hset("session", "field", 1), source.hexpire("session", 500, "field")
    source.set("far", 1), source.move("far", 17), source.set("k" * 70_000, 1)
    source.set("big", bytes(2 << 20)), source.rpush("jobs", *range(9000), bytes(3 << 20))
    source.mset(dict.fromkeys(range(20), bytes(1 << 19)))
    with pytest.raises(BackupError) as refused:
        imported(url_of(source), tmp_path, value_limit_bytes=1 << 20, max_data_bytes=8 << 20)
    for named in ('"session"', '"far" (database 17)', 'kkk..."', '"big"', '"jobs"', "max_data_bytes"):
        assert named in refused.value.detail
    assert not has_data(tmp_path)
    assert not re.search(r"\b[A-Z]{3,}\b|delete|remove", refused.value.detail)  # It names no command for the source.

    advised = ["--skip-unsupported", "--value-limit-bytes=2MiB", "--max-data-bytes=20MiB"]
    assert all(option.partition("=")[0] in refused.value.detail for option in advised)
    changes = source.info()["rdb_changes_since_last_save"]
    assert main(["restore", url_of(source), *options, *advised, "--json"]) == 0
    result = json.loads(capsys.readouterr().out)
    assert (result["keys"], result["changed"], len(result["unsupported"])) == (23, [], 4)
    assert all(key in " ".join(result["warnings"]) for (key,) in result["unsupported"].values())
    with redis.Redis(port=int(options[3]) - RESP_PORT_OFFSET) as new:
        assert (new.dbsize(), new.exists("jobs"), new.strlen("big")) == (23, 0, 2 << 20)
        assert (new.xinfo_stream("events")["groups"], new.xlen("events"), new.hget("session", "field")) == (1, 1, b"1")
    assert source.info()["rdb_changes_since_last_save"] == changes


@pytest.mark.parametrize("change", ["SET a 2", "DEL a", "SET new 1", "EXPIRE a 500", "LMOVE list list LEFT RIGHT"])
def test_a_change_during_the_import_is_refused_unless_it_is_ignored(source, tmp_path, change) -> None:
    def run(**choice) -> RedisSource:
        source.flushall(), source.set("a", 1), source.rpush("list", 1, 2)
        return imported(url_of(source), tmp_path, lambda: source.execute_command(*change.split()), **choice)

    with pytest.raises(BackupError, match="--ignore-changes"):
        run()
    assert not has_data(tmp_path)
    assert f'"{change.split()[1]}" (database 0). They may be outdated' in run(ignores_changes=True).warnings[-1]


@pytest.mark.parametrize("changes", [["SET a 2"], ["SAVE", "SET a 2"]])
def test_a_write_behind_the_copy_is_refused_unless_it_is_ignored(source, tmp_path, changes) -> None:
    def write() -> None:
        for change in changes:
            source.execute_command(*change.split())

    for _ in range(5):
        source.set("a", 1)
    with pytest.raises(BackupError, match=r"took writes during the import.*--ignore-changes"):
        imported(url_of(source), tmp_path, write, is_late=True)
    assert not has_data(tmp_path)
    (warning,) = imported(url_of(source), tmp_path, write, is_late=True, ignores_changes=True).warnings
    assert "took writes during the import" in warning


def test_a_save_during_the_import_is_no_change(source, tmp_path) -> None:
    source.set("a", 1)
    assert imported(url_of(source), tmp_path, source.save, is_late=True).warnings == []


def test_a_write_that_makes_a_quiet_server_save_fails_the_import(source, tmp_path) -> None:
    source.set("a", 1), source.save()
    with pytest.raises(BackupError, match="took writes during the import"):
        imported(url_of(source), tmp_path, lambda: (source.set("late", 1), source.save()), is_late=True)


def test_a_replica_may_see_keys_expire_but_needs_its_primary(source, tmp_path) -> None:
    source.set("stays", 1), source.config_set("repl-diskless-sync-delay", 0)
    with external_server(VALKEY, tmp_path) as replica:
        replica.replicaof("127.0.0.1", port_of(source))
        wait_until(lambda: replica.exists("stays"))
        source.set("goes", 1, px=1000)
        wait_until(lambda: replica.dbsize() == 2 or not source.exists("goes"))
        done = imported(
            url_of(replica), tmp_path / "a", lambda: wait_until(lambda: replica.dbsize() == 1), is_late=True
        )
        assert done.warnings == []
        source.shutdown(nosave=True)
        wait_until(lambda: replica.info()["master_link_status"] == "down")
        with pytest.raises(BackupError, match=r"without a link to its primary.*--ignore-changes"):
            imported(url_of(replica), tmp_path / "b")
        (warning,) = imported(url_of(replica), tmp_path / "b", ignores_changes=True).warnings
        assert "without a link to its primary" in warning


@pytest.mark.parametrize("source", [VALKEY, pytest.param(REDIS, marks=pytest.mark.slow)], indirect=True)
def test_the_warnings_name_what_the_application_will_miss_and_nothing_else(source, warnings_of) -> None:
    fill(source, 3), source.set("word", "HYLLA"), source.save(), source.config_set("maxmemory-policy", "allkeys-lru")
    source.execute_command("ACL", "SETUSER", "reader", "on", ">word", "~*", "+@read", "+select")
    (unknown,) = warnings_of(url_of(source, "reader:word@"))
    assert "INFO commandstats" in unknown
    assert warnings_of(url_of(source)) == []  # The statistics now have the commands of an import.

    source.pfadd("visitors", 1), source.config_resetstat(), source.config_set("maxmemory", "1gb")
    source.setbit("seen", 7, 1), source.eval("redis.call('SORT', 'none')", 0), source.client_tracking_off()
    commands, values, eviction = warnings_of(url_of(source))
    assert ": CLIENT TRACKING, SETBIT, SORT." in commands
    assert ': "visitors" (database 0).' in values
    assert "allkeys-lru" in eviction


def test_an_application_that_comes_from_retinue_misses_nothing(warnings_of) -> None:
    with LocalCluster(nodes=1) as old:
        assert warnings_of(old.redis_url) == []


def test_a_key_that_expires_meanwhile_is_no_change(source, tmp_path) -> None:
    source.set("stays", 1), source.set("goes", 1, px=400)
    done = imported(url_of(source), tmp_path, lambda: wait_until(lambda: not source.exists("goes")))
    assert (done.keys, done.warnings) == (1, [])


def test_a_source_that_dies_leaves_nothing(source, tmp_path) -> None:
    source.set("a", 1)
    with pytest.raises(BackupError, match="Nothing was imported"):
        imported(url_of(source), tmp_path, psutil.Process(source.info()["process_id"]).kill)
    assert not has_data(tmp_path)


def test_a_user_needs_only_the_commands_of_an_old_server_and_all_keys(source, tmp_path) -> None:
    fill(source, 30), source.move("hash", 3)
    rules = "on ~count +@read +select -pexpiretime -memory"
    source.execute_command("ACL", "SETUSER", "reader", f">{PASSWORD}", *rules.split())
    url = url_of(source, f"reader:{quote(PASSWORD, safe='')}@")
    with pytest.raises(BackupError, match=r"connect as a user with the permissions `~\*"):
        imported(url, tmp_path)
    source.execute_command("ACL", "SETUSER", "reader", "~*")
    assert imported(url, tmp_path).keys == source.dbsize() + 1


def test_small_collections_are_pipelined_without_memory_usage_or_info(source, tmp_path) -> None:
    script = """for key = 1, 300 do for n = 1, 10 do
        local word = string.rep('w', 70) .. n
        redis.call('RPUSH', 'l' .. key, word); redis.call('HSET', 'h' .. key, n, word)
        redis.call('SADD', 's' .. key, word); redis.call('ZADD', 'z' .. key, n, word)
        redis.call('XADD', 'x' .. key, '*', n, word)
    end end"""
    source.eval(script, 0)
    source.execute_command("ACL", "SETUSER", "reader", "on", ">word", "~*", "+@read", "+select", "-memory")
    assert imported(url_of(source, "reader:word@"), tmp_path).keys == 1500
    assert source.info()["total_reads_processed"] < 600  # One round trip for each key of one type would take as many.


def elements_read_in_bounded_memory(source: redis.Redis) -> int:
    with connect(parse_url(url_of(source), {})) as connection:
        tracemalloc.start()
        try:
            count = sum(len(page) for _, pages in KeyReader(connection, 1 << 20, Obstacles()).read() for page in pages)
            assert tracemalloc.get_traced_memory()[1] < 2 * PIPELINE_BYTES
        finally:
            tracemalloc.stop()
    return count


@pytest.mark.parametrize("rule", ["+memory", "-memory"])
@pytest.mark.parametrize(("small", "large", "elements"), [(0, 300, 1), (1500, 1, 300)])
def test_large_elements_behind_small_ones_are_read_in_bounded_memory(source, small, large, elements, rule) -> None:
    source.execute_command("ACL", "SETUSER", "default", rule)
    source.eval("for key = 1, ARGV[1] do redis.call('RPUSH', key, 1, 2, 3, 4) end", 0, small + large)
    for key in range(1, large + 1):
        source.rpush(key, *[bytes(PIPELINE_BYTES // 32)] * elements)
    assert elements_read_in_bounded_memory(source) == 4 * (small + large) + large * elements


@pytest.mark.parametrize(
    ("rule", "lists", "small", "large"), [("+memory", 8, 41, 20), ("-memory", 1, 41, 100), ("-memory", 1, 255, 100)]
)
def test_a_long_run_of_small_elements_does_not_lead_to_a_huge_reply(source, rule, lists, small, large) -> None:
    source.execute_command("ACL", "SETUSER", "default", rule)
    for key in range(lists):
        source.rpush(key, *range(small), *[bytes(PIPELINE_BYTES // 32)] * large)
    assert elements_read_in_bounded_memory(source) == lists * (small + large)


def test_a_replica_with_a_private_ca_and_client_certificates(source, certificate, tmp_path) -> None:
    file, key, port = certificate[0], certificate[0].with_name("key.pem"), ports_in_a_row(1)
    tls = {"tls-port": str(port), "tls-cert-file": str(file), "tls-key-file": str(key), "tls-ca-cert-file": str(file)}
    fill(source, 3)
    with external_server(VALKEY, tmp_path, **tls) as replica:
        replica.replicaof("127.0.0.1", port_of(source))
        wait_until(lambda: replica.info()["master_link_status"] == "up")
        url = f"rediss://127.0.0.1:{port}?"
        for option, value in (("ssl_ca_certs", file), ("ssl_certfile", f"{file}&ssl_keyfile={key}")):
            with pytest.raises(BackupError, match=option):
                imported(url, tmp_path / "data")
            url += f"&{option}={value}"
        assert imported(url, tmp_path / "data").keys == source.dbsize()


@pytest.fixture
def cluster_nodes(tmp_path) -> Iterator[tuple[redis.Redis, redis.Redis]]:
    """Two servers of one cluster. The first has all slots."""
    port = ports_in_a_row(2)
    first, second = ({"cluster-enabled": "yes", "cluster-port": str(each)} for each in (port, port + 1))
    with external_server(VALKEY, tmp_path, **first) as shard, external_server(VALKEY, tmp_path, **second) as other:
        shard.cluster("ADDSLOTSRANGE", 0, 16383)
        shard.cluster("MEET", "127.0.0.1", port_of(other), port + 1)
        wait_until(lambda: all(node.cluster("INFO")["cluster_state"] == "ok" for node in (shard, other)))
        yield shard, other


def test_a_cluster_is_imported_only_from_a_node_that_serves_every_slot(cluster_nodes, tmp_path) -> None:
    shard, other = cluster_nodes
    shard.set("a", 1), shard.rpush("b", 1)
    with pytest.raises(BackupError, match=f"leaves keys to 127.0.0.1:{port_of(shard)}"):
        imported(url_of(other), tmp_path / "data")
    shard.execute_command("ACL", "SETUSER", "reader", "on", ">word", *PERMISSIONS.split())
    assert imported(url_of(shard, "reader:word@"), tmp_path / "whole").keys == 2
    for step, rule in (("MIGRATING", "+info"), ("NODE", "-info")):
        shard.cluster("SETSLOT", 77, step, other.cluster("MYID"))
        shard.execute_command("ACL", "SETUSER", "reader", rule)
        with pytest.raises(BackupError, match="cluster mode"):
            imported(url_of(shard, "reader:word@"), tmp_path / "data")


@pytest.mark.slow
def test_the_replica_of_a_single_shard_is_imported(cluster_nodes, tmp_path, warnings_of) -> None:
    shard, replica = cluster_nodes
    shard.set("a", 1), replica.cluster("REPLICATE", shard.cluster("MYID"))
    wait_until(lambda: replica.info()["master_link_status"] == "up")
    assert imported(url_of(replica), tmp_path / "data").keys == 1
    statistics, client = warnings_of(url_of(replica))
    assert "is a replica" in statistics
    assert "cluster mode" in client


@pytest.mark.parametrize(
    "reply",
    [
        pytest.param(b"HTTP/1.1 400 Bad Request\r\n\r\n", id="http"),
        pytest.param(b"\x15\x03\x03\x00\x02\x02\x32", id="tls"),
        pytest.param(b"$%d\r\n" % (1 << 64), id="length"),
        pytest.param(b"*%d\r\n" % (1 << 62), id="count"),
        pytest.param(b"*1\r\n" * 5000 + b":1\r\n", id="depth"),
        pytest.param(b"%1\r\n*0\r\n:1\r\n", id="array-as-key"),
    ],
)
def test_a_reply_of_another_protocol_or_with_an_absurd_size_is_an_error(reply) -> None:
    with pytest.raises(BackupError, match="does not speak the Redis protocol"):
        scripted_connection(reply).attempt(b"PING")


def test_a_reply_that_ends_before_its_length_is_an_error() -> None:
    with pytest.raises(BackupError, match="closed the connection"):
        scripted_connection(b"$%d\r\nab\r\n" % (1 << 62)).attempt(b"PING")


def test_a_long_reply_is_read_up_to_its_end() -> None:
    value = bytes(range(256)) * 70_000
    reply = array([bulk(value), bulk(b"next")])
    assert scripted_connection(reply[:9], reply[9:-1], reply[-1:]).attempt(b"PING") == [value, b"next"]


def test_a_silent_server_is_a_timeout(monkeypatch) -> None:
    monkeypatch.setattr("retinue.server.backup.importing.connection.REPLY_TIMEOUT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = parse_url(f"redis://127.0.0.1:{silent.getsockname()[1]}", {})
        with connect(url) as connection, pytest.raises(BackupError, match=r"\(timeout\)"):
            connection.attempt(b"PING")


def test_a_node_a_client_and_the_command_line_start_without_hiredis() -> None:
    program = (
        "import sys, retinue.server.process; from retinue import AsyncClient, Client, cli; cli.build_parser(); "
        "sys.exit('hiredis' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


def test_no_error_has_the_password(source, options, capsys) -> None:
    source.config_set("requirepass", "other")
    starts = ["redis://", "redis://:", "redis://u:", "redis:/:", "http://:", "u:", "redis://u:[", "redis://u:1?"]
    urls = [f"{start}{word}@127.0.0.1:{port_of(source)}" for start in starts for word in ("s3cr3t", PASSWORD)]
    for url in (*urls, url_of(source) + "?password=s3cr3t", "redis://u:s3cr3t"):
        assert main(["restore", url, *options, "--json"])
    assert main(["backup", "--check", urls[0]])
    assert main(["restore", url_of(source), *options])
    printed = "".join(capsys.readouterr())
    assert "s3cr3t" not in printed
    assert "put its password into REDISCLI_AUTH" in printed


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_import_can_be_repeated(source, options, number, capsys) -> None:
    source.mset(dict.fromkeys(range(20_000), 1))
    with subprocess.Popen([*RETINUE, "restore", url_of(source), *options]) as command:
        wait_until(lambda: source.info("commandstats").get("cmdstat_get", {}).get("calls", 0) > 22_000)
        command.send_signal(number)
    assert not has_data(Path("data/leader"))
    assert main(["restore", url_of(source), *options]) == 0
    assert "20000 keys" in capsys.readouterr().out


@pytest.mark.slow
def test_an_import_into_a_home(source, machines) -> None:
    source.set("color", "blue")
    given = machines.options("a")
    machines.run("a", "restore", url_of(source), *given)
    machines.kill("a")
    refusal = machines.run("a", "restore", url_of(source), *given, code=2)
    assert main([*advice(refusal, "retinue init")[1:], "--background"]) == 0
    assert "blue" in machines.run("a", "get", "color")


@pytest.mark.slow
def test_a_home_takes_the_limits_that_its_import_needs_and_passes_them_on(source, machines) -> None:
    source.set("big", bytes(21 << 20))
    command = ["restore", url_of(source)]
    assert "--value-limit-bytes" in machines.refused("a", *command)
    assert "--value-limit-bytes=1GiB" in machines.refused("a", *command, "--value-limit-bytes=1GiB", code=2)
    command.append("--value-limit-bytes=21MiB")
    assert "--max-data-bytes" in machines.refused("a", *command, "--max-data-bytes=20MiB")
    assert "1 key" in machines.create("a", *command, "--max-data-bytes=1GiB")
    machines.create("b", "join", machines.invite("a"))
    for home in map(machines.home, "ab"):
        settings = home.settings(home.identity())
        assert (settings.value_limit_bytes, settings.max_data_bytes) == (21 << 20, 1 << 30)
