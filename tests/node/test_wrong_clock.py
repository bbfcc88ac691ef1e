"""A node whose wall clock is wrong ends no TTL early, through any interface, and forgets no request id."""

import threading
import time

import pytest

from retinue import Client
from retinue.errors import LockTimeout
from tests.server.resp.serving import Raw, encoded
from tests.serving import Host, Nodes
from tests.waiting import wait_until

pytestmark = pytest.mark.main

DAYS_S, TTL_S = 3 * 86_400, 3600


class Machines(Nodes):
    """Nodes that each have a thread, and on it a wall clock that is ahead by `errors_s`."""

    def __init__(self, folder, monkeypatch):
        super().__init__(None, folder, log_retention=1000)
        self.errors_s, self.hosts, self._names = {}, {}, {}
        real_ns = time.time_ns

        def time_ns():
            return real_ns() + self.errors_s.get(self._names.get(threading.current_thread()), 0) * 10**9

        monkeypatch.setattr(time, "time_ns", time_ns)
        monkeypatch.setattr(time, "time", lambda: time_ns() / 1e9)

    def start(self, *names, **changes):
        for name in names:
            self.host = self.hosts[name] = Host()
            self._names[self.host._thread] = name
            super().start(name, **changes)

    def stop(self, *names):
        for name in names or list(reversed(self.running)):
            del self.running[name]
            self.hosts.pop(name).close()

    def found(self, count, **settings):
        """Start a cluster that node 0 leads."""
        self.own[0] = {"followers": tuple(map(self.url, range(1, count))), "write_quorum": (count - 1) // 2} | settings
        self.start(*reversed(range(count)))
        self.wait_for(count - 1)

    def aged(self, name):
        """A node, after it has dropped the request ids and marked the history that it considers old."""
        node = self.node(name)

        async def age():
            node.memory._tick()
            node.driver.history.poll()

        self.hosts[name].run(age())
        return node

    def client(self, **options):
        return Client([self.url(name) for name in self.running], **options)

    def leader(self):
        wait_until(lambda: any(self.status(name)["writable"] for name in self.running))
        return max(self.running, key=lambda name: self.status(name)["writable"])

    def redis(self, *command):
        connection = Raw(self[self.leader()].resp.port)
        connection.send(encoded(*command))
        reply = connection.line()
        connection.close()
        return reply


@pytest.fixture
def machines(tmp_path, monkeypatch):
    made = Machines(tmp_path, monkeypatch)
    yield made
    made.stop()


def write_sessions(machines, prefix):
    """Begin a TTL in each way that the interfaces have, and return the keys."""
    ways = ("put", "batch", "incr", "update", "renew", "set", "expire", "expireat", "script")
    key = {way: f"{prefix}/{way}" for way in ways}
    with machines.client() as client:
        client.put(key["put"], 1, ttl=TTL_S)
        client.batch({key["batch"]: 1}, ttl=TTL_S)
        client.incr(key["incr"], ttl=TTL_S)
        client.update(key["update"], lambda _: 1, ttl=TTL_S)
        client.batch(dict.fromkeys((key["renew"], key["expire"], key["expireat"]), 1))
    machines.at_leader("PATCH", f"/kv/{key['renew']}?ttl={TTL_S}")
    assert machines.redis("SET", key["set"], 1, "EX", TTL_S) == b"+OK"
    assert machines.redis("EXPIRE", key["expire"], TTL_S) == b":1"
    assert machines.redis("EXPIREAT", key["expireat"], int(time.time()) + TTL_S) == b":1"
    assert machines.redis("EVAL", f"return redis.call('SETEX', KEYS[1], {TTL_S}, 1)", 1, key["script"]) == b"+OK"
    return list(key.values())


def check_sessions(machines, keys):
    """After the leader has deleted a key that is due, every node shows these keys, with an hour to live."""
    with machines.client() as client:
        client.put("brief", 1, ttl=0.01)
        for served in machines.running.values():
            wait_until(lambda node=served.node: node.replica.log.rows.ttl_count == len(keys))
        assert client.get("brief") is None
        listed = {item.key: item.expires_ms / 1000 - time.time() for item in client.scan()}
    assert {key: listed.get(key) for key in keys} == dict.fromkeys(keys, pytest.approx(TTL_S, abs=300))
    assert machines.redis("EXISTS", *keys) == b":%d" % len(keys)
    for served in machines.running.values():
        assert {served("GET", f"/kv/{key}?read=local").status for key in keys} == {200}


@pytest.mark.parametrize(("count", "wrong"), [(3, [0]), (5, [0, 1])])
def test_wrong_clocks_of_a_minority_expire_no_key_and_free_no_lock(machines, count, wrong):
    machines.found(count)
    keys = write_sessions(machines, "before")
    with machines.client() as holder, machines.client() as other, holder.lock("lock", ttl=TTL_S):
        for error_s in DAYS_S, -DAYS_S, 0:
            machines.errors_s = dict.fromkeys(wrong, error_s)
            keys += write_sessions(machines, error_s)
            check_sessions(machines, [*keys, "lock"])
            with pytest.raises(LockTimeout), other.lock("lock", timeout=0):
                pass


@pytest.mark.parametrize("error_s", [DAYS_S, -DAYS_S])
@pytest.mark.parametrize("quorum", [0, 1])
def test_a_cluster_that_restarts_with_one_wrong_clock_keeps_its_keys(machines, error_s, quorum):
    machines.found(3, write_quorum=quorum, failover_ms=60_000)
    keys = write_sessions(machines, "before")
    machines.stop()
    machines.errors_s[0] = error_s
    machines.start(2, 1, 0)
    machines.wait_for(2)
    wait_until(lambda: all(each.node.cluster_time.earliest_ms() for each in machines.running.values()))
    wait_until(lambda: abs(int(machines.redis("TTL", keys[0])[1:]) - TTL_S) < 300)
    check_sessions(machines, keys + write_sessions(machines, "after"))


def test_a_node_that_has_heard_no_other_clock_drops_neither_keys_nor_request_ids_nor_history(machines):
    machines.found(3)
    with machines.client() as client:
        client.put("session", 1, ttl=TTL_S, request_id="login")
    wait_until(lambda: machines.node(1).replica.log.kept.find("login"))
    machines.hosts[1].finish_saving(machines[1])
    machines.stop()
    machines.errors_s[1] = DAYS_S
    machines.start(1)
    node = machines.aged(1)
    assert machines[1]("GET", "/kv/session?read=local").status == 200
    assert (node.replica.log.kept.find("login") is not None, node.replica.compaction.aged) == (True, 0)


def test_a_request_id_has_its_day_although_the_leader_was_behind_and_is_ahead(machines):
    machines.found(3)
    machines.errors_s[0] = -DAYS_S
    with machines.client() as client:
        client.incr("paid", request_id="payment")
    machines.errors_s[0] = DAYS_S
    assert machines.aged(0).replica.log.kept.find("payment") is not None


@pytest.mark.parametrize("error_s", [DAYS_S, -DAYS_S])
def test_a_new_member_with_a_wrong_clock_takes_the_time_of_the_cluster_and_keeps_it_as_the_leader(machines, error_s):
    machines.found(1, write_quorum=0)
    keys = write_sessions(machines, "alone")
    machines.errors_s[1] = error_s
    for name in 1, 2:
        machines.start(name)
        assert machines.change("POST", "/members", {"url": machines.url(name)}).status == 200
        keys += write_sessions(machines, name)
        check_sessions(machines, keys)
    wait_until(lambda: machines.send("POST", "/promote", {}, number=1).status == 200)
    assert machines.change("DELETE", f"/members/{machines.node(0).name}", number=1).status == 200
    machines.stop(0)
    check_sessions(machines, keys + write_sessions(machines, "removed"))
