"""Under random faults, every view of the page shows the leader, the states and the counts that the nodes report."""

import re
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from types import SimpleNamespace

import pytest
from playwright.sync_api import expect

from retinue.cluster.local.cluster import Cluster
from retinue.dashboard import process
from retinue.plumbing.ports import free_ports
from tests.browser.test_practice import begun, reading
from tests.dashboard.conftest import Live
from tests.dashboard.schedules import Schedule
from tests.dashboard.test_process import dashboard, start_apart

pytestmark = pytest.mark.timeout(600)

STEPS = 5
WORDS = {"up": "", "down": "down", "paused": "hangs", "cut": "cut off"}

FEW_FRAMES = "window.requestAnimationFrame = (draw) => setTimeout(() => draw(performance.now()), 200)"
"""Drawing sixty frames a second would take the CPU time that the nodes need."""

PICTURE = """() => [...document.querySelectorAll("#leader-card, #followers li")].map((node) => [
    node.querySelector("h2").textContent, node.querySelector(".state").textContent,
])"""
CARDS = """() => [...document.querySelectorAll("#replicas > li")].map((card) => [
    card.querySelector(".role").textContent, !card.querySelector(".crown").hidden,
])"""


def picture_agrees(reader, facts):
    shown = reader.page.evaluate(PICTURE)
    names = [re.sub(r"^old | leads$| ", "", heading) for heading, _ in shown]
    assert sorted(names) == sorted(facts.states)
    leading = [name for name, (heading, _) in zip(names, shown, strict=True) if re.search("^leader$|leads$", heading)]
    assert leading == [facts.leader] * bool(facts.leader)
    for name, (_, state) in zip(names, shown, strict=True):
        word, count = WORDS[facts.states[name]], facts.old.get(name)
        if name == facts.leader:
            assert state == word if word else state.endswith(("saved", "saved yet"))
        elif facts.leader is None:
            assert state == (word or "running")
        elif not word:
            assert state == {0: "same picture", 1: "1 key old"}.get(count, f"{count} keys old")
        else:
            assert state in (word, f"{word}, \N{LESS-THAN OR EQUAL TO}{count} old")
    expected = "Nobody leads" if facts.leader is None else "Each write waits" if facts.takes_writes else "is refused"
    assert expected in reader.text


def cards_agree(reader, schedule, facts):
    key = reader.page.locator("#value-key").inner_text()
    readable = [name for name, state in facts.states.items() if state in ("up", "cut")]
    values = [schedule.values(name).get(key, "no value") if name in readable else "unknown" for name in facts.states]
    assert reader.page.locator("#replicas .value").all_inner_texts() == values
    expected = [[WORDS[state], name == facts.leader] for name, state in facts.states.items()]
    assert reader.page.evaluate(CARDS) == expected
    led_by = f"led by: {facts.leader}" if facts.leader else "led by: nobody"
    assert led_by in reader.page.locator("#cluster-summary").inner_text()


@contextmanager
def slowly_reading(browser, address):
    with reading(browser, "about:blank") as reader:
        reader.page.add_init_script(FEW_FRAMES)
        reader.page.goto(address)
        yield reader


@pytest.mark.slow(unless=["1", "2"])
@pytest.mark.parametrize("seed", range(1, 9))
def test_free_play_and_its_data_agree_with_the_nodes(browser, seed):
    with dashboard() as (port, token), ExitStack() as stack:
        address = f"http://127.0.0.1:{port}/#token={token}"
        player = stack.enter_context(slowly_reading(browser, address))
        server = SimpleNamespace(cluster=None, record=SimpleNamespace(port=port, token=token))
        practice = stack.enter_context(begun(player, server, "Free play"))
        player.reads("Each write waits")
        practice("PUT", "/load", {"writes_per_second": 0}).checked()
        schedule = Schedule(practice, seed)
        data = stack.enter_context(slowly_reading(browser, f"{address}#data&key={schedule.next_key}"))
        schedule.play(STEPS, partial(picture_agrees, player), partial(cards_agree, data, schedule))


@pytest.fixture
def own(tmp_path):
    with Cluster(tmp_path, free_ports(5), {"write_quorum": "2"}) as cluster:
        with closing(Live(cluster, start_apart(cluster.data_dir))) as live:
            yield live
        assert process.stop(cluster.data_dir)


@pytest.mark.slow(unless=["3"])
@pytest.mark.parametrize("seed", range(1, 9))
def test_your_cluster_and_your_data_agree_with_the_nodes(browser, own, seed):
    address, schedule = own.record.address, Schedule(own, seed)
    with (
        slowly_reading(browser, f"{address}#cluster") as picture,
        slowly_reading(browser, f"{address}#data&key={schedule.next_key}") as data,
    ):
        schedule.play(STEPS, partial(picture_agrees, picture), partial(cards_agree, data, schedule))


def test_a_cluster_that_has_never_responded_gets_no_picture(browser):
    with (
        dashboard("--url", f"127.0.0.1:{free_ports(1)[0]}") as (port, token),
        slowly_reading(browser, f"http://127.0.0.1:{port}/#token={token}#cluster") as reader,
    ):
        expect(reader.page.locator("#cluster-summary")).to_contain_text("Cannot connect to")
        expect(reader.page.locator("#story")).to_be_hidden()


def test_a_leaders_own_page_is_out_of_date_while_the_leader_hangs_and_once_it_is_dead(browser, tmp_path):
    with (
        Cluster(tmp_path, free_ports(2), {"write_quorum": "1"}) as cluster,
        slowly_reading(browser, f"{cluster.url('leader')}/#cluster") as reader,
    ):
        states = reader.page.locator("#story .state")
        for harm in cluster.pause, cluster.kill:
            expect(states).to_have_text(["all saved", "same picture"])
            harm("leader")
            reader.reads("This picture is out of date.")
            expect(states).to_have_text(["unknown", "unknown"])
            expect(reader.page.locator("#when-says")).to_have_text("out of date")
            if cluster.paused("leader"):
                cluster.resume("leader")
