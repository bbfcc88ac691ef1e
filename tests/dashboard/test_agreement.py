"""The dashboard's routes agree with the nodes on who leads, on each node's state, and on what each follower lacks."""

from contextlib import closing
from functools import partial

import pytest

from retinue.dashboard.newest import leader_of
from retinue.plumbing.ports import free_ports
from tests.dashboard.schedules import Schedule
from tests.dashboard.test_process import dashboard
from tests.dashboard.watching import Watching, states

pytestmark = pytest.mark.timeout(600)


def lacking(bits):
    return 128 - int(bits, 16).bit_count()


def events_agree(live, facts):
    with live.watching() as page:
        tick = page.until(lambda tick: True)
    assert (tick["leader"], states(tick)) == (facts.leader, facts.states)
    if facts.leader is None:
        assert (tick["trouble"], tick.get("holds")) == ("no_leader", None)
        return
    assert tick["trouble"] == (None if facts.takes_writes else "too_few_followers")
    assert tick["config"]["write_quorum"] == facts.write_quorum
    old = {name: lacking(bits) for name, bits in tick["holds"].items()}
    assert old.items() <= facts.old.items()
    assert {node["name"] for node in tick["nodes"] if node["counts"]} <= old.keys()


def data_agrees(live, facts):
    reports = live("GET", "/replicas").json_object["nodes"]
    assert {report["node"]: report["state"] for report in reports} == facts.states
    assert [report["node"] for report in reports if report["leads"]] == [facts.leader] * bool(facts.leader)
    if facts.leader:
        assert live("GET", "/status").json_object["summary"]["leader"] == facts.leader


def views_of(live):
    return partial(events_agree, live), partial(data_agrees, live)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(10, 30))
def test_the_routes_agree_with_the_nodes_under_random_faults(practice, seed):
    Schedule(practice, seed).play(12, *views_of(practice))


def test_a_leader_that_returns_to_too_few_nodes_does_not_lead(practice):
    schedule = Schedule(practice, 0)
    for name, action in ("follower5", "pause"), ("follower4", "pause"), ("follower3", "cut"):
        schedule.do(name, action)
    leader = schedule.settle().leader or "leader"
    for action in "kill", "start":
        schedule.do(leader, action)
    assert schedule.check(*views_of(practice)).leader is None


def test_a_deposed_leader_is_not_shown_again_when_its_successor_dies(practice):
    schedule = Schedule(practice, 0)
    for name, action in ("follower5", "kill"), ("leader", "cut"):
        schedule.do(name, action)
    with practice.watching() as page:
        tick = page.until(lambda tick: tick["leader"] not in ("leader", None) and tick["trouble"] is None)
    assert tick["holds"].keys().isdisjoint({"leader", "follower5"}), "the new leader has not seen their data"
    schedule.do(schedule.settle().leader, "kill")
    assert schedule.check(*views_of(practice)).leader is None


def test_a_dashboard_without_the_leaders_address_names_it_and_shows_no_picture(live):
    with dashboard("--url", live.cluster.url("follower1")) as (port, token), closing(Watching(port, token)) as page:
        tick = page.until(lambda tick: tick["leader"] == "leader")
    assert (tick["trouble"], tick.get("keys")) == ("no_events", None)
    assert states(tick) == dict.fromkeys(live.cluster.names, "unknown") | {"follower1": "up"}


def test_an_address_without_a_node_is_not_taken_for_a_member(live):
    urls = [f"127.0.0.1:{free_ports(1)[0]}", *map(live.cluster.url, reversed(live.cluster.names))]
    with dashboard("--url", ",".join(urls)) as (port, token), closing(Watching(port, token)) as page:
        page.until(lambda tick: "keys" in tick and states(tick) == dict.fromkeys(live.cluster.names, "up"))


def status(node, epoch, role="follower", hears=None):
    return {"node": node, "epoch": epoch, "role": role, "summary": {"leader": hears}}


@pytest.mark.parametrize(
    ("statuses", "leader"),
    [
        ([], None),
        ([status("a", 1, "leader", "a"), status("b", 1)], "a"),
        ([status("a", 1, "leader", "a"), status("b", 2)], None),
        ([status("a", 1, "candidate"), status("b", 1, hears="a")], None),
        ([status("a", 1, "leader", "a"), status("b", 2, hears="c")], "c"),
        ([status("a", 1, hears="c"), status("b", 2)], None),
    ],
    ids=["no response", "too few followers", "deposed", "restarted", "silent", "named in an earlier epoch"],
)
def test_the_rule_finds_the_leader(statuses, leader):
    assert leader_of(statuses) == leader
