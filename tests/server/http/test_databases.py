"""The parameter `db`, the clients' argument, and the option `--db`."""

import json
import pickle
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from retinue import AsyncClient, Client, cli
from retinue.errors import ConditionFailed, KeyNotFound, RequestIdReused, SettingsError
from tests.server.resp.serving import Raw
from tests.serving import Cluster, event_stream
from tests.waiting import wait_until


def test_each_operation_stays_in_its_database(start_leader, host):
    served = start_leader()
    url = f"127.0.0.1:{served.http.port}"
    with Client(url) as zero, Client(url, db=1) as one, closing(Raw(served.resp.port)) as conn:
        since = zero.put("a", "zero", ttl=99, request_id="id").version
        first = one.put("a", "one", if_absent=True)
        with pytest.raises(RequestIdReused):
            one.put("a", "zero", ttl=99, request_id="id")
        with pytest.raises(ConditionFailed, match="key 'a'"):
            one.put("a", "x", if_version=since)
        one.renew("a", 99, if_version=first.version), one.batch({"b": 1, "c": 2}), one.delete("b")
        with pytest.raises(KeyNotFound, match="'b'"):
            one.delete("b")
        conn("SET", b"\xff", 1)
        name = served.node.names.databases[1].name_of(b"a")
        zero.put(name, "other"), zero.put("\xe9", 1)
        assert (zero.get(name).value, one.get("a", read="strong").value) == ("other", "one")
        assert [item.key for item in zero.scan()] == ["a", name, "\xe9"] == [*served("GET", "/dump").json()]
        assert [item.key for item in zero.scan(after=name)] == ["\xe9"]
        assert [item.key for item in one.scan()] == ["a", "c"] == [*served("GET", "/dump?db=1").json()]
        for client, key in (zero, name), (one, "a"):
            with closing(client.watch(since=since)) as watch:
                assert next(watch).key == key
        assert served("GET", f"/writes/{first.version}?db=1").json()["keys"] == ["a"]
        with pickle.loads(pickle.dumps(one)) as copy, copy.lock("lock"):
            assert (zero.get("lock"), bool(one.get("lock"))) == (None, True)

    async def read():
        async with AsyncClient(url, db=1) as client:
            return await client.get("a")

    assert host.run(read()).value == "one"


def test_a_wrong_database_is_never_ignored(alone):
    for path in "/kv/a?db=16", "/kv?db=-1", "/kv/a?db=", "/watch?db=all", "/backup?db=1":
        assert alone("GET", path).status == 400
    with pytest.raises(SettingsError, match="from 0 to 15"):
        Client("127.0.0.1:1", db=16)


def test_a_follower_serves_requests_from_before_the_flag_and_verify_compares_all(host, capsys):
    cluster = Cluster(host, forward_writes=True)
    try:
        follower = cluster.followers[0]
        with event_stream(follower, "/watch?db=3", {}) as events, ThreadPoolExecutor() as pool:
            events.block()
            read = pool.submit(follower, "GET", f"/kv/a?db=3&read=local&min_version={cluster.leader.last_version + 2}")
            wait_until(lambda: follower.http.app.metrics.in_flight == 2)
            assert cluster.followers[1]("PUT", "/kv/a?db=3", {"value": "v"}).status == 200
            assert read.result().json()["value"] == json.loads(events.block()["data"])["value"] == "v"
        url = ["--url", f"http://127.0.0.1:{cluster.leader.http.port}"]
        for words in "put b w --db 3", "put z 0", "delete a --db 3", "get b --db 3":
            assert cli.main([*words.split(), *url]) == 0
        capsys.readouterr()
        assert cli.main(["scan", "--db", "3", *url]) == cli.main(["verify", *url]) == 0
        assert capsys.readouterr().out == "b\tw\nAll 3 nodes agree on 2 keys.\n"
    finally:
        cluster.stop()
