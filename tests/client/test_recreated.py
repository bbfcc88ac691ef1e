"""A client that outlives its cluster: same address, new data, and versions that start over."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from retinue import Client
from retinue.errors import ConditionFailed, Conflict, LockLost
from tests.serving import Host, StartLeader, lone_leader


class Recreatable:
    def __init__(self, host: Host) -> None:
        self.host = host
        self.served = lone_leader(host)
        self.url = self.served.http.url

    def recreate(self, *writes: tuple[str, object]) -> None:
        self.host.stop(self.served)
        self.served = lone_leader(self.host, port=self.served.http.port)
        for key, value in writes:
            self.served("PUT", f"/kv/{key}", {"value": value}).checked()


@pytest.fixture
def node(host: Host) -> Iterator[Recreatable]:
    started = Recreatable(host)
    yield started
    host.stop(started.served)


def test_reads_and_writes_continue_in_the_new_cluster(node: Recreatable, caplog: pytest.LogCaptureFixture) -> None:
    with Client(node.url, retry=False) as client:
        for operation, expected in (
            (lambda: client.get("k").value, "new"),
            (lambda: [item.value for item in client.scan()], ["new"]),
            (lambda: client.put("k", "own") and client.get("k").value, "own"),
        ):
            for _ in range(5):
                client.put("k", "old")
            node.recreate(("k", "new"))
            assert operation() == expected
    assert caplog.text.count("The cluster was recreated") == 3


def test_a_version_of_the_old_cluster_fails_as_a_condition(node: Recreatable) -> None:
    with Client(node.url) as client:
        version = client.put("k", "old").version
        node.recreate(("k", "new"))
        with pytest.raises(ConditionFailed) as failed:
            client.put("k", "overwritten", if_version=version)
        assert failed.value.fields["current"] == version
        assert client.put("k", "newer", if_version=client.get("k").version).committed


def test_only_absence_carries_over_as_a_condition(node: Recreatable) -> None:
    with Client(node.url) as client:
        version = client.put("k", "old").version
        node.recreate(("k", "new"))
        with pytest.raises(ConditionFailed, match="'k'"):
            client.batch({"other": 1}, if_versions={"other": 0, "k": version})
        version = client.get("k").version
        node.recreate()
        with pytest.raises(ConditionFailed):
            client.put("k", "revived", if_version=version)
        for claim in lambda: client.put("k", 1, if_version=0), lambda: client.batch({"k": 1}, if_versions={"k": 0}):
            node.recreate()
            assert claim().committed


@pytest.mark.parametrize("further_writes", [0, 10], ids=["behind the watch", "ahead of the watch"])
def test_a_watch_lists_the_new_cluster(node: Recreatable, further_writes: int) -> None:
    with Client(node.url) as client, closing(client.watch("a/")) as changes:
        version = client.put("a/same-version", "old").version
        client.put("a/gone", 1)
        assert [next(changes).key for _ in range(2)] == ["a/same-version", "a/gone"]
        with closing(client.watch("a/", since=version)) as only_changes:
            assert next(only_changes).key == "a/gone"
            node.recreate(("a/same-version", "new"), *[("b", 1)] * further_writes)
            client.put("a/z", 1)
            with pytest.raises(Conflict, match="recreated"):
                next(only_changes)
        received = [next(changes) for _ in range(3)]
        assert [(change.key, change.value) for change in received] == [
            ("a/gone", None),
            ("a/same-version", "new"),
            ("a/z", 1),
        ]
        client.put("a/z", 2)
        assert next(changes).value == 2


def test_a_leftover_node_of_the_old_cluster_is_skipped(node: Recreatable, start_leader: StartLeader) -> None:
    leftover = start_leader()
    leftover("PUT", "/kv/k", {"value": "old"})
    with Client(f"{leftover.http.url},{node.url}") as client:
        assert client.get("k").value == "old"
        # Both nodes are leaders here, so the test chooses which one gets the write.
        client._router._leader = client._router.named[1]
        client.put("k", "new")
        assert client.get("k").value == "new"


def test_a_lock_of_the_old_cluster_is_lost_and_leaves_the_new_holder_alone(node: Recreatable) -> None:
    with Client(node.url) as client:
        lock = client.lock("job", 600)
        lock.acquire()
        node.recreate(("job", "another holder"))
        assert client.get("job").version == lock.fencing_token
        with pytest.raises(LockLost, match="recreated"):
            lock.release()
        assert client.get("job").value == "another holder"
