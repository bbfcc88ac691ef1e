"""Real nodes that are not the member that they take themselves for: they stop serving, or heal themselves."""

import shutil

import pytest
import redis
from msgspec import structs

from retinue.cli import main
from retinue.cluster.ports import free_ports
from retinue.core.events import SaveState
from retinue.core.origin import successor_id
from retinue.settings import Settings
from retinue.storage.store import Store
from tests.serving import Host, wait_until


class Machines:
    """Machines by letter. `a` is the first node; `b` and `c` are added to it."""

    def __init__(self, directory):
        self.host, self.directory, self.running = Host(), directory, {}
        self.ports = dict(zip("abcd", free_ports(4), strict=True))

    def __getitem__(self, name):
        return self.running[name]

    def url(self, name):
        return f"http://127.0.0.1:{self.ports[name]}"

    def start(self, names, role="follower"):
        for name in names:
            place = {"port": self.ports[name], "data_dir": self.directory / name}
            settings = Settings(role=role, followers=(), write_quorum=0, synchronous="OFF", **place)
            self.running[name] = self.host.start(settings)

    def stop(self, names):
        for name in names:
            self.host.stop(self.running.pop(name))

    def copy(self, name, to):
        shutil.rmtree(self.directory / to, ignore_errors=True)
        shutil.copytree(self.directory / name, self.directory / to)

    def status(self, name):
        return self[name]("GET", "/status").json()

    def at_leader(self, *request):
        def succeeds():
            leaders = [served for name, served in self.running.items() if self.status(name)["writable"]]
            return any(served(*request).status == 200 for served in leaders)

        wait_until(succeeds)

    def put(self, value):
        self.at_leader("PUT", "/kv/color", {"value": value})

    def wait_for(self, name, value):
        wait_until(lambda: self[name]("GET", "/kv/color").json().get("value") == value and self.status(name)["voter"])

    def assert_shut_out(self, name, verdict):
        served = self[name]
        wait_until(lambda: self.status(name)["shut_out"] == verdict and self.status(name)["role"] == "follower")
        reads = ("/health", "/readyz", "/leader", "/kv/color", "/kv", "/all", "/watch", "/writes/1")
        replies = [served("GET", path) for path in reads]
        replies += [served("PUT", "/kv/color", {"value": "lost"}), served("POST", "/promote", {"accept_loss": True})]
        assert {reply.status for reply in replies} == {503}
        assert replies[-1].json()["detail"] == self.status(name)["why_not_serving"]
        with redis.Redis(port=served.resp.port) as client:
            for command in ("GET color", "MGET color", "KEYS *", "SCAN 0", "DBSIZE", "SET color lost"):
                with pytest.raises(redis.ResponseError, match="It serves no data"):
                    client.execute_command(*command.split())
            assert client.sentinel_slaves("mymaster") == []


@pytest.fixture
def three(tmp_path):
    made = Machines(tmp_path)
    made.start("a", role="leader")
    made.start("bc")
    for name in "bc":
        made.at_leader("POST", "/members", {"url": made.url(name), "label": f"host-{name}", "write_quorum": "majority"})
    made.put("blue")
    for name in "bc":
        made.wait_for(name, "blue")
    yield made
    made.host.close()


def test_a_node_that_slept_through_its_removal_finds_out_and_remembers(three):
    three.stop("c")
    three.at_leader("DELETE", "/members/host-c")
    three.start("c")
    three.assert_shut_out("c", "removed")
    assert three["c"]("GET", "/backup?read=local").status == 503
    three.stop("abc")
    three.start("c")
    three.assert_shut_out("c", "removed")
    assert "Node host-c was removed" in three.status("c")["why_not_serving"]


def test_a_replaced_machine_is_shut_out_and_its_replacement_is_not(three):
    three.stop("c")
    three.start("d")
    three.at_leader("PUT", "/members/host-c", {"url": three.url("d")})
    three.start("c")
    three.assert_shut_out("c", "replaced")
    three.put("red")
    three.wait_for("d", "red")


def test_a_clone_of_the_leader_is_shut_out_and_serves_once_it_has_replaced_the_original(three):
    wait_until(lambda: three["c"]("POST", "/promote", {}).status == 200)
    three.stop("abc")
    three.copy("c", "d")
    three.start("cab")
    three.put("red")
    three.start("d")
    three.assert_shut_out("d", "clone")
    wait_until(lambda: three.status("d")["node_id"] != three.status("c")["node_id"])
    assert three.status("c")["shut_out"] is None
    three.stop("c")
    three.at_leader("PUT", "/members/host-c", {"url": three.url("d")})
    three.wait_for("d", "red")


def test_a_disk_on_a_new_machine_serves_while_the_original_is_gone(three):
    three.stop("c")
    three.copy("c", "d")
    three.start("d")
    three.wait_for("d", "blue")
    three.at_leader("PUT", "/members/host-c", {"url": three.url("d")})
    three.start("c")
    three.assert_shut_out("c", "clone")


def test_a_recovered_cluster_supersedes_the_old_one_and_is_not_disturbed(three):
    three.stop("abc")
    store = Store(three.directory / "c")
    hard = store.load().hard
    store.commit([SaveState(structs.replace(hard, cluster_id=successor_id(hard.cluster_id, 1000, "f" * 32)))])
    store.close()
    three.start("ac")
    three.assert_shut_out("a", "superseded")
    assert [three.status("c")[field] for field in ("shut_out", "cluster_conflict")] == [None, None]
    three.stop("ca")
    three.start("ab")
    for name in "ab":
        three.assert_shut_out(name, "superseded")


def test_a_wiped_first_node_stops_and_rejoins_by_its_own_advice(three):
    three.stop("abc")
    shutil.rmtree(three.directory / "a")
    three.start("a", role="leader")
    three.put("astray")
    three.start("bc")
    three.assert_shut_out("a", "second_cluster")
    three.stop("a")
    three.start("a", role="leader")
    three.assert_shut_out("a", "second_cluster")
    saved = three.directory / "saved"
    assert main(["backup", "--stale", str(saved), "--url", three.url("a")]) == 0
    assert "astray" in saved.read_text()
    three.stop("a")
    shutil.rmtree(three.directory / "a")
    three.start("a")
    three.wait_for("a", "blue")


def test_a_follower_on_a_snapshot_of_its_disk_heals_itself_and_says_so(three):
    three.stop("c")
    three.copy("c", "snapshot")
    three.start("c")
    three.at_leader("PUT", "/kv/color?w=all", {"value": "red"})
    three.stop("c")
    three.copy("snapshot", "c")
    three.start("c")
    three.wait_for("c", "red")
    assert "Node host-c had lost writes" in three.status("c")["healed"]


def test_without_a_majority_the_status_has_labels_and_survives_nothing(three, capsys):
    three.stop("b")
    shutil.rmtree(three.directory / "b")
    three.stop("a")
    three.start("b")
    wait_until(lambda: "has no vote: host-b" in (three.status("c")["no_leader"] or ""))
    assert main(["status", "--url", three.url("c")]) == 0
    shown = capsys.readouterr().out
    assert "host-c has no leader" in shown
    assert "failures survivable: none now" in shown
    assert "The link to host-b" not in shown
