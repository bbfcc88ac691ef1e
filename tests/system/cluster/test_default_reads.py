"""Default reads return the newest committed value: real processes, with TLS and tokens."""

import asyncio
import itertools
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from retinue import Client, LocalCluster
from retinue.cli import main
from retinue.client.blocking import call
from retinue.errors import KeyNotFound, RetinueError
from retinue.lab.histories.checks import AT_LEADER, check_history
from retinue.lab.histories.history import Level, Operation, OperationKind, OperationOutcome
from tests.plumbing.tls.encrypted import application_url
from tests.selection import IS_LONG
from tests.server.resp.serving import Raw, encoded
from tests.waiting import wait_until

pytestmark = pytest.mark.main


@pytest.fixture
def secured():
    with LocalCluster(3, tls=True, require_token=True, failover_ms=700) as cluster:
        yield cluster


def status_of(cluster, node, path):
    return call(node.url, "GET", path, token=cluster.token, ca=cluster.ca_file).status


def test_a_client_whose_first_node_lags_sees_the_writes_of_another(secured):
    lagging, writer = secured.followers[0], secured.client()
    lagging.hold_back()
    with Client([lagging.url, *secured.urls], token=secured.token, ca=secured.ca_file) as reader:
        for number in range(20):
            writer.put("count", number)
            assert reader.get("count").value == reader.scan().items[0].value == number
    assert lagging.client().get("count") is None


def test_no_interface_shows_a_key_that_the_successor_of_an_isolated_leader_has_deleted(secured):
    first = secured.leader
    reader, async_reader, own_copy = secured.client(), secured.async_client(), first.client()
    secured.client().put("session", "ada")
    # When the leader finds that it cannot write, it closes its connections. That may happen during any read below.
    reconnect = Retry(NoBackoff(), 1)
    with redis.from_url(first.redis_url, retry=reconnect) as direct, redis.from_url(secured.proxy_url) as proxied:
        assert reader.get("session").value == asyncio.run(async_reader.get("session")).value == "ada"
        assert direct.get("session") == proxied.get("session") == b"ada"
        secured.isolate(first)
        secured.wait_for_leader().client().delete("session")

        assert reader.get("session") is asyncio.run(async_reader.get("session")) is proxied.get("session") is None
        assert list(secured.client().scan()) == []
        assert main(["get", "session", "--url", application_url(secured).with_token()]) == KeyNotFound.exit_code
        for command in (["GET", "session"], ["MGET", "session"], ["KEYS", "*"], ["EXISTS", "session"]):
            with pytest.raises(redis.RedisError, match="may have old values"):
                direct.execute_command(*command)
    assert {status_of(secured, first, path) for path in ("/kv/session", "/kv")} == {503}
    assert {status_of(secured, first, path) for path in ("/get/session", "/read?key=session", "/all", "/dump")} == {200}
    assert own_copy.get("session").value == "ada"


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_the_subcommands_read_through_a_failover(secured, capsys, fault):
    url = application_url(secured).with_token()
    secured.client().put("color", "blue")
    getattr(secured.leader, fault)()
    assert main(["get", "color", "--url", url]) == main(["scan", "--url", url]) == 0
    assert capsys.readouterr().out.count("blue") == 2


def test_a_frozen_leader_does_not_serve_the_reads_that_have_waited_for_it():
    with LocalCluster(3, failover_ms=700) as cluster, ThreadPoolExecutor() as threads:
        first = cluster.leader
        cluster.client().put("session", "ada")
        with closing(Raw(first.redis_address[1])) as direct:
            assert direct("GET", "session") == b"$3\r\nada"
            first.pause()
            cluster.wait_for_leader().client().delete("session")
            direct.send(encoded("GET", "session"))
            over_http = threads.submit(status_of, cluster, first, "/kv/session")
            time.sleep(0.1)
            first.resume()
            assert direct.line() != b"$3"
            assert over_http.result() in (404, 503)


# --- histories ---


@contextmanager
def killed(cluster, leader):
    leader.kill()
    yield
    leader.start()


@contextmanager
def frozen(cluster, leader):
    os.kill(leader.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(leader.pid, signal.SIGCONT)


@contextmanager
def isolated(cluster, leader):
    cluster.isolate(leader)
    yield
    cluster.heal()


@contextmanager
def transferred(cluster, leader):
    call(cluster.followers[0].url, "POST", "/promote", {}, token=cluster.token, ca=cluster.ca_file).checked()
    yield


class Register:
    """One key, and the history of its reads and writes through the client and the proxy."""

    def __init__(self, cluster):
        self.history, self.ended = [], threading.Event()
        self._cluster, self._numbers = cluster, itertools.count()

    def use_client(self, name, *, writes):
        client = self._cluster.client()
        self._repeat(name, writes, client.put, lambda key: getattr(client.get(key), "value", None))

    def use_proxy(self, name, *, writes):
        with redis.from_url(self._cluster.proxy_url, decode_responses=True, socket_timeout=20) as proxied:
            self._repeat(name, writes, proxied.set, proxied.get)

    def _repeat(self, name, writes, put, get):
        while not self.ended.wait(0.005):
            fields = {"client": name, "key": "k", "invoked_ms": time.monotonic() * 1000}
            try:
                if writes:
                    fields |= {"kind": OperationKind.PUT, "value": str(next(self._numbers))}
                    put("k", fields["value"])
                else:
                    fields |= {"kind": OperationKind.READ, "level": Level.COMMITTED, "observed": get("k")}
            except RetinueError, redis.RedisError:
                if writes:
                    self.history.append(Operation(outcome=OperationOutcome.UNKNOWN, **fields))
            else:
                self.history.append(Operation(completed_ms=time.monotonic() * 1000, **fields))

    def wait_for_all(self, names):
        """Wait until each user has completed ten more operations."""
        start = len(self.history)
        wait_until(lambda: all(sum(op.client == name and op.ok for op in self.history[start:]) >= 10 for name in names))


@pytest.mark.timeout(900)
def test_default_reads_and_writes_are_linearizable_through_every_loss_of_a_leader(secured):
    register, faults = Register(secured), [isolated, transferred, frozen, killed] * (10 if IS_LONG else 1)
    users = {
        f"{use.__name__} {number}": (use, number == 0)
        for use in (register.use_client, register.use_proxy)
        for number in range(3)
    }
    assert secured.proxy_url
    with ThreadPoolExecutor(len(users)) as threads:
        running = [threads.submit(use, name, writes=writes) for name, (use, writes) in users.items()]
        try:
            for fault in faults:
                register.wait_for_all(users)
                with fault(secured, secured.wait_for_leader()):
                    register.wait_for_all([name for name, (_, writes) in users.items() if writes])
                secured.wait_for_replication()
            register.wait_for_all(users)
        finally:
            register.ended.set()
    for task in running:
        task.result()
    verdict = check_history(register.history, AT_LEADER)
    assert (verdict.linearizable, [str(each) for each in verdict.violations[:3]]) == (True, [])
    print(f"{len(register.history)} operations, {sum(op.is_read for op in register.history)} reads")
