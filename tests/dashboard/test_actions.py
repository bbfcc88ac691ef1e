"""What the page does to the nodes, and what it is told of it."""

from __future__ import annotations

from contextlib import suppress

from retinue.cluster.local import Cluster
from retinue.dashboard.actions import ACTS, DONE
from retinue.errors import Unreachable
from tests.dashboard.conftest import Live
from tests.dashboard.watching import Event, states
from tests.waiting import wait_until


def test_each_act_is_seen_at_once(mended: Live) -> None:
    all_up = dict.fromkeys(mended.cluster.names, "up")
    pid = mended.cluster.pid("follower1")

    def act(name: str, state: str) -> Event:
        mended.act("follower1", name)
        # The leader notices it too, and that is not told again.
        assert page.until(lambda note: "follower1" in note["text"], "note")["text"] == f"follower1 {DONE[name]}"
        return page.until(lambda tick: states(tick) == all_up | {"follower1": state})

    with mended.watching() as page:
        page.until(lambda tick: sum(node["counts"] for node in tick["nodes"]) == 3)  # the leader tells, and has all
        assert not act("pause", "paused")["nodes"][1]["counts"]
        assert act("resume", "up")["nodes"][1]["pid"] == pid
        act("cut", "cut")
        act("heal", "up")
        assert act("kill", "down")["nodes"][1]["pid"] is None
        again = mended("POST", "/nodes/follower1/kill")
        assert (again.status, again.told["detail"]) == (409, "follower1 does not run: start it first.")
        assert act("start", "up")["nodes"][1]["pid"] == mended.cluster.pid("follower1") != pid
    assert set(DONE) == set(ACTS)


def test_a_node_that_is_renewed_keeps_its_old_data_aside(mended: Live) -> None:
    mended("PUT", "/kv/kept", {"value": "blue"}).checked()
    place = mended.cluster.node_dir("follower2")
    (place / "mark").touch()
    mended.act("follower2", "renew")
    (aside,) = place.parent.glob("follower2.aside-*")
    assert (aside / "mark").exists()
    assert (aside / "retinue.db").exists()
    assert not (place / "mark").exists()
    wait_until(lambda: has(mended.cluster, "follower2", "kept"), "it has copied everything")


def has(cluster: Cluster, name: str, key: str) -> bool:
    with suppress(Unreachable):
        return cluster.request(name, "GET", f"/kv/{key}?read=local").status == 200
    return False


def test_unknown_nodes_and_acts_change_nothing(live: Live) -> None:
    pids = [live.cluster.pid(name) for name in live.cluster.names]
    for path in ("/nodes/leader/burn", "/nodes/nobody/kill", f"/nodes/{pids[0]}/kill"):
        assert live("POST", path).status == 404
    for path in ("/nodes/..%2Fleader/kill", "/nodes/leader", "/nothing"):
        assert live("POST", path).status == 405
    assert live("POST", "/nodes/leader/kill", b"{").status == 400
    assert live("GET", "/nodes/leader/kill").status == 404
    assert live("POST", "/nodes/leader/start").status == 200, "it runs already"
    assert [live.cluster.pid(name) for name in live.cluster.names] == pids


def test_the_page_outlives_its_leader_and_names_the_next(mended: Live) -> None:
    with mended.watching() as page:
        first = page.until(lambda tick: tick["leader"] == "leader")
        mended("PUT", "/load", {"writes_per_second": 200}).checked()
        page.until(lambda tick: tick["tally"]["acknowledged"] > first["tally"]["acknowledged"] + 200)
        mended.act("leader", "kill")
        hello = page.until(lambda hello: hello["url"] != mended.cluster.url("leader"), "hello")
        assert hello["page"] == f"http://127.0.0.1:{mended.record.port}"
        second = page.until(lambda tick: tick["leader"] != "leader")
        assert second["epoch"] > first["epoch"]
        assert second["tally"]["acknowledged"] > first["tally"]["acknowledged"] + 200
        later = page.until(lambda tick: tick["tally"]["acknowledged"] > second["tally"]["acknowledged"] + 200)
        assert later["tally"]["lost"] == first["tally"]["lost"], "what was acknowledged is there"


def test_without_a_leader_writes_are_refused_in_the_words_of_the_nodes(mended: Live) -> None:
    with mended.watching() as page:
        before = page.until(lambda tick: tick["leader"] == "leader")["tally"]["refused"]
        for name in ("follower1", "follower2", "leader"):
            mended.act(name, "kill")
        refused = mended("PUT", "/kv/canvas/0,0", {"value": 1})
        assert (refused.status, refused.told["outcome"]) == (503, "not_written")
        page.until(lambda tick: tick["tally"]["refused"] == before + 1)
        wait_until(lambda: "Start" in str(mended("GET", "/status").told.get("no_leader")), "a node says whom to start")
        wait_until(lambda: "Start" in mended("PUT", "/kv/canvas/0,0", {"value": 1}).told["detail"], "so do refusals")
