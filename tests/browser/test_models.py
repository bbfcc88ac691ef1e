"""The page's JavaScript models against their Python counterparts: latency theory and the event schemas."""

from typing import get_args

import msgspec
import pytest
from playwright.sync_api import Page

from retinue.lab.theory import delay_dist, latency_dist
from retinue.plumbing.settings import Distribution
from retinue.server.feed.events import LiveEvent, TickEvent, WriteEvent

FOLLOWERS = 5
PROBABILITIES = [0.01, 0.5, 0.99]
TIMES_MS = [0, 30, 150, 299, 301, 700, 2000]

THEORY = """async ([config, followers, probabilities, times]) => {
    const { answered, lawOf, quantile } = await import("./theory.js");
    const links = Array.from({ length: followers }, (_, i) => lawOf(config, `follower${i + 1}`));
    return links.map((_, i) => ({
        quantiles: probabilities.map((p) => quantile(links, i + 1, p)),
        cdf: times.map((t) => answered(links, i + 1, t)),
    }));
}"""

# Runs on virtual time, through load, a config change, faults, a forced promotion and a lost write.
SIMULATION = """async () => {
    const simulation = new (await import("./simulation.js")).Simulation();
    const events = [];
    simulation.connect((event, data) => events.push(JSON.stringify({ event, ...data })));
    simulation.close();
    const step = (ms, ...request) => {
        simulation.request(...request);
        simulation.time.advance(ms);
    };
    step(2000, "PUT", "/load", { writes_per_second: 1000 });
    for (const action of ["pause", "resume", "cut", "heal"]) step(500, "POST", `/nodes/follower2/${action}`);
    step(2000, "PUT", "/load", { writes_per_second: 0 });
    const links = { follower1: { min_ms: 5, max_ms: 20 } };
    step(200, "PATCH", "/config", { write_quorum: 1, min_delay_ms: 800, links });
    step(100, "PUT", "/kv/canvas/0,0", { value: 3 });
    for (const name of ["leader", "follower1"]) step(100, "POST", `/nodes/${name}/kill`);
    step(3000, "POST", "/nodes/follower3/promote", { accept_loss: true });
    for (const name of ["leader", "follower1"]) step(3000, "POST", `/nodes/${name}/start`);
    return events;
}"""


def test_theory_matches_the_lab_for_every_delay_distribution(scripts: Page) -> None:
    for distribution in get_args(Distribution):
        for min_ms, max_ms in ((20, 300), (300, 300)):
            config = {"delay_distribution": distribution, "min_delay_ms": min_ms, "max_delay_ms": max_ms}
            by_quorum = scripts.evaluate(THEORY, [config, FOLLOWERS, PROBABILITIES, TIMES_MS])
            assert len(by_quorum) == FOLLOWERS
            for quorum, actual in enumerate(by_quorum, 1):
                expected = latency_dist(delay_dist(distribution, min_ms, max_ms), quorum, FOLLOWERS)
                assert actual["quantiles"] == pytest.approx(expected.icdf(PROBABILITIES), rel=1e-4), (config, quorum)
                assert actual["cdf"] == pytest.approx(expected.cdf(TIMES_MS), abs=1e-6), (config, quorum)


def test_simulated_events_match_the_schemas_of_a_node(scripts: Page) -> None:
    encoded = scripts.evaluate(SIMULATION)
    events = [msgspec.json.decode(text, type=LiveEvent) for text in encoded]
    assert {type(event) for event in events} == set(get_args(LiveEvent))
    ticks = [event for event in events if isinstance(event, TickEvent)]
    assert {node.state for tick in ticks for node in tick.nodes} >= {"up", "paused", "cut", "down"}
    assert ticks[-1].tally.lost == 1
    assert {event.outcome for event in events if isinstance(event, WriteEvent)} >= {"pending", "committed"}
