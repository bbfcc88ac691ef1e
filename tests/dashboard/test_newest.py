"""One rule decides which copy is newest: for the reports of a key, the list, the count of keys and the status."""

import pytest

from retinue import LocalCluster
from retinue.client.blocking import call
from retinue.dashboard.newest import may_miss_writes, newest_copy_of, newest_of, standing_of
from retinue.plumbing.ports import free_ports
from tests.dashboard.test_process import dashboard
from tests.waiting import wait_until


class Watched:
    """Three node processes that elect no leader by themselves, and their dashboard."""

    def __init__(self, nodes, port):
        self.nodes, self.url = nodes, f"http://127.0.0.1:{port}"

    def send(self, number, *request):
        return call(self.nodes.urls[number], *request)

    def put(self, number, key, value):
        self.send(number, "PUT", f"/kv/{key}", {"value": value}).checked()

    def get(self, path):
        return call(self.url, "GET", path).checked().json()

    def copies(self, key):
        reports = self.get(f"/replicas?key={key}")["nodes"]
        return [(each.get("standing"), (each.get("item") or {}).get("value")) for each in reports]

    def shows(self, key, *expected):
        wait_until(lambda: self.copies(key) == list(expected), f"{key} is {expected}", poll_s=0.05)

    def listed(self):
        items = {item["key"]: item["value"] for item in self.get("/previews")["items"]}
        assert self.get("/keyspace")["keys"][0] == len(items)
        return items

    def cut(self, number):
        others = [name for index, name in enumerate(("leader", "follower1", "follower2")) if index != number]
        self.send(number, "PATCH", "/config", {"cut": others}).checked()


@pytest.fixture
def watched():
    with (
        LocalCluster(3, write_quorum=1, failover_ms=0) as nodes,
        dashboard("--url", ",".join(nodes.urls), "--port", str(free_ports(1)[0])) as (port, _),
    ):
        started = Watched(nodes, port)
        started.put(0, "color", "blue")
        started.shows("color", *[("current", "blue")] * 3)
        yield started


def test_without_a_leader_a_deletion_and_a_new_key_win_over_a_node_that_is_cut_off(watched):
    watched.cut(1)
    watched.send(0, "DELETE", "/kv/color").checked()
    watched.put(0, "size", "large")
    watched.nodes.leader.kill()  # Probably before follower2 has learned that these writes are committed.
    watched.shows("color", (None, None), ("old", "blue"), ("current", None))
    watched.shows("size", (None, None), ("old", None), ("current", "large"))
    assert watched.listed() == {"size": "large"}
    assert watched.get("/status")["node"] == "follower2"
    assert watched.get("/value?key=size")["text"] == "large"
    assert watched.get("/value?key=color&node=follower1")["text"] == "blue"
    assert call(watched.url, "GET", "/value?key=color&node=nobody").status == 404


def test_a_leader_that_was_replaced_has_a_write_that_was_never_saved_even_when_nobody_leads(watched):
    watched.cut(0)
    assert watched.send(0, "PUT", "/kv/color?timeout_ms=50", {"value": "ghost"}).status == 504
    watched.send(1, "POST", "/promote", {}).checked()
    watched.shows("color", ("never_saved", "ghost"), ("current", "blue"), ("current", "blue"))
    watched.put(1, "color", "green")
    watched.nodes.nodes[1].kill()
    watched.shows("color", ("never_saved", "ghost"), (None, None), ("current", "green"))
    assert watched.send(0, "GET", "/status").json()["role"] == "leader"
    assert watched.listed() == {"color": "green"}
    assert watched.get("/status")["node"] == "follower2"


def test_the_nodes_that_a_forced_promotion_has_left_behind_have_another_history(watched):
    watched.cut(1)
    for color in "red", "green", "white":
        watched.put(0, "color", color)
    watched.shows("color", ("current", "white"), ("old", "blue"), ("current", "white"))
    wait_until(lambda: watched.get("/replicas?key=color")["nodes"][2]["committed"], "follower2 knows the commit")
    watched.send(1, "POST", "/promote", {"accept_loss": True}).checked()
    watched.shows("color", ("diverged", "white"), ("current", "blue"), ("diverged", "white"))
    assert watched.listed() == {"color": "blue"}


def test_without_a_leader_the_list_has_the_writes_of_all_logs_with_gaps(watched):
    def delay(near, far):
        links = {near: {"min_ms": 0, "max_ms": 0}, far: {"min_ms": 50_000, "max_ms": 50_000}}
        watched.send(0, "PATCH", "/config", {"links": links}).checked()

    watched.put(0, "gone", "soon")
    watched.shows("gone", *[("current", "soon")] * 3)
    delay("follower1", "follower2")
    watched.put(0, "color", "green")
    watched.put(0, "added", "first")
    watched.send(0, "DELETE", "/kv/gone").checked()
    delay("follower2", "follower1")
    watched.put(0, "size", "large")
    watched.nodes.leader.kill()
    watched.shows("size", (None, None), ("old", None), ("current", "large"))
    items = [(item["key"], item["value"]) for item in watched.get("/previews")["items"]]
    assert items == [("added", "first"), ("color", "green"), ("size", "large")]
    first = watched.get("/previews?limit=2")
    second = watched.get(f"/previews?limit=2&after={first['next']}")
    assert [[item["key"] for item in page["items"]] for page in (first, second)] == [["added", "color"], ["size"]]
    assert call(watched.url, "GET", "/previews?limit=0").status in (400, 422)


def report(trusted, version=None, **fields):
    """A report with the fields that the rule reads."""
    known = {"role": "follower", "epoch": 1, "quarantined": False, "link_problems": [], "last_version": trusted}
    return known | {"trusted": trusted, "item": version and {"version": version}, "uncommitted": None} | fields


@pytest.mark.parametrize(
    ("newest", "other", "standing"),
    [
        (report(9), report(5, 5), "old"),
        (report(9, 9), report(5, 5, role="leader", epoch=0), "old"),
        (report(9, 9, role="leader"), report(10, 10), "ahead"),
        (report(9, 9), report(2, epoch=2, epoch_starts=[[2, 10]]), "old"),
        (report(9, 9), report(9, 9, link_problems=["The link is down."]), "current"),
        (report(9, 9), report(20, 9, quarantined=True), "diverged"),
        (report(5, 5, epoch=2, epoch_starts=[[2, 5]]), report(9, 5), "diverged"),
        (report(9, 3), report(5, 6, uncommitted={"epoch": 1, "version": 6}), "never_saved"),
    ],
    ids=["deleted", "deposed", "sampled later", "catching up", "cut off", "quarantined", "given up", "replaced"],
)
def test_the_rule_finds_the_newest_node_and_the_standing_of_another(newest, other, standing):
    assert newest_of([other, newest]) is newest
    assert standing_of(other, newest, [other, newest]) == standing


def test_without_a_leader_a_write_in_a_gap_of_the_best_log_is_the_newest_copy():
    best_log = report(9, 3, last_version=14)
    holder = report(8, 12, last_version=12, uncommitted={"epoch": 1, "version": 12})
    reports = [best_log, holder]
    assert (newest_of(reports), newest_copy_of(reports)) == (best_log, holder)
    assert standing_of(best_log, holder, reports) == "old"


def test_a_saved_write_may_be_missed_only_if_more_nodes_than_the_quorum_are_silent():
    status = {"members": range(6), "write_quorum": 3}
    assert [may_miss_writes([report(9)] * count, status) for count in (2, 3)] == [True, False]
