"""The simulated target: quorum latency on virtual time, reads, faults, and errors."""

import asyncio
import statistics
from typing import get_args

import pytest

from retinue.cluster.local.faults import Action
from retinue.core.events import Outcome
from retinue.errors import ClusterError, NoQuorum
from retinue.lab.histories.replicas import Cell
from retinue.lab.options import ExperimentSettings, NetworkConditions
from retinue.lab.schedules import REPAIRS
from retinue.lab.simulator.virtual_time import run_virtually
from retinue.lab.targets.contract import Seen, Written
from retinue.lab.targets.opening import Where, open_target
from retinue.lab.targets.simulated import BrokenSimulation, SimulatedTarget
from retinue.node.links.network import LinkConditions, Network
from retinue.plumbing.settings import Distribution
from tests.lab.simulating import FOLLOWERS, NO_DELAYS, on_target, write_all

SLOW = NetworkConditions(max_delay_ms=1000)
MAX_OVERHEAD_MS = 5.0


def written(writes: int, quorum: int, network: NetworkConditions = SLOW, seed: int = 1) -> list[Written]:
    """The results of this number of writes."""
    return on_target(lambda target: write_all(target, writes), network, seed=seed, write_quorum=quorum)


def mean_ms(results: list[Written]) -> float:
    return statistics.mean(result.latency_ms for result in results)


# --- quorum latency ---


@pytest.mark.slow(unless=["3"])
@pytest.mark.parametrize("quorum", range(1, FOLLOWERS + 1))
def test_a_write_takes_as_long_as_the_kth_smallest_delay(quorum: int) -> None:
    results = written(300, quorum)
    assert {result.outcome for result in results} == {Outcome.COMMITTED}
    for result in results:
        delays_ms = sorted((result.delays_ms or {}).values())
        assert len(delays_ms) == FOLLOWERS
        assert 0 <= result.latency_ms - delays_ms[quorum - 1] < MAX_OVERHEAD_MS
        acked_ms = [acknowledgement.ms for acknowledgement in result.acked_by]
        assert acked_ms == sorted(acked_ms)
        assert len(acked_ms) == quorum
        assert acked_ms[-1] < result.latency_ms


def test_without_delays_none_are_reported() -> None:
    results = written(50, 3, NO_DELAYS)
    assert {result.delays_ms for result in results} == {None}
    assert all(0 < result.latency_ms < MAX_OVERHEAD_MS for result in results)


@pytest.mark.parametrize("distribution", get_args(Distribution))
def test_delays_are_those_that_a_real_leader_draws_with_the_seed(distribution: Distribution) -> None:
    results = written(
        40, 2, NetworkConditions(delay_distribution=distribution, min_delay_ms=50, max_delay_ms=800), seed=7
    )
    real = Network(LinkConditions(distribution, 50, 800), seed=7)
    for result in sorted(results, key=lambda result: result.version):
        assert result.delays_ms is not None
        assert result.delays_ms == {follower: real.draw_delay_ms(follower) for follower in result.delays_ms}


# --- reads ---


def test_the_leader_shows_what_is_committed_and_followers_what_they_have() -> None:
    async def scenario(target: SimulatedTarget) -> None:
        writing = asyncio.create_task(target.write("key", "value"))
        await asyncio.sleep(0.05)  # at least one follower has it then, and the third not yet
        early = [(await target.read(node, "key")).cell for node in target.nodes]
        assert early[0] is None
        assert 0 < sum(cell is not None for cell in early) < 3
        assert (await target.read("leader", "key", level="strong")).cell is None
        written = await writing
        for level in ("committed", "strong"):
            assert (await target.read("leader", "key", level=level)).cell == Cell("value", written.version)

    on_target(scenario, NetworkConditions(min_delay_ms=30, max_delay_ms=300), seed=2)


def test_deletes_and_dumps() -> None:
    async def scenario(target: SimulatedTarget) -> None:
        for key in ("a", "b", "c"):
            await target.write(key, f"value of {key}")
        gone, absent = await target.write("b", None), await target.write("nothing", None)
        assert (gone.outcome, absent.outcome, absent.version) == (Outcome.COMMITTED, Outcome.COMMITTED, 0)
        await asyncio.sleep(1)
        dumps = [await target.dump(node) for node in target.nodes]
        assert {key: cell.value for key, cell in dumps[0].items()} == {"a": "value of a", "c": "value of c"}
        assert all(dump == dumps[0] for dump in dumps)

    on_target(scenario, NetworkConditions(max_delay_ms=200))


# --- faults ---


def test_without_a_quorum_writes_are_refused() -> None:
    async def scenario(target: SimulatedTarget) -> None:
        for node in target.nodes[1:4]:
            await target.do(Action.KILL, node)
        await asyncio.sleep(0.2)
        refused = await target.write("key", "value")
        assert refused.outcome is Outcome.NOT_WRITTEN
        assert "followers must acknowledge, and" in refused.detail
        assert (await target.read("leader", "key")).cell is None
        await target.do(Action.START, "follower1")
        await asyncio.sleep(0.5)
        assert (await target.write("key", "value")).outcome is Outcome.COMMITTED

    on_target(scenario)


@pytest.mark.parametrize("fault", [Action.PAUSE, Action.ISOLATE])
@pytest.mark.parametrize("nodes", [("follower1", "follower2", "follower3"), ("leader",)], ids=["quorum", "leader"])
def test_a_write_that_is_held_up_is_unknown_and_commits_later(fault: Action, nodes: tuple[str, ...]) -> None:
    async def scenario(target: SimulatedTarget) -> None:
        for node in (*nodes, *nodes):  # the second time changes nothing
            await target.do(fault, node)
        unknown = await target.write("key", "value", request_id="mine")
        assert unknown.outcome is Outcome.UNKNOWN
        assert 4000 <= unknown.latency_ms < 5500
        for node in (*nodes, *nodes):
            await target.do(REPAIRS[fault], node)
        await asyncio.sleep(3)
        seen = await target.read("leader", "key")
        assert seen.cell is not None
        again = await target.write("key", "value", request_id="mine")
        assert (again.outcome, again.version) == (Outcome.COMMITTED, seen.cell.version)

    on_target(scenario)


def test_a_client_can_set_a_shorter_timeout() -> None:
    async def scenario(target: SimulatedTarget) -> Written:
        await target.do(Action.PAUSE, "leader")
        return await target.write("key", "value", timeout_ms=200)

    result = on_target(scenario)
    assert result.outcome is Outcome.UNKNOWN
    assert 200 <= result.latency_ms < 1500


def test_what_was_acknowledged_survives_the_leader() -> None:
    async def scenario(target: SimulatedTarget) -> None:
        before = {f"key{number}": await target.write(f"key{number}", "value") for number in range(10)}
        waiting = [asyncio.create_task(target.write(f"late{number}", "value")) for number in range(5)]
        await asyncio.sleep(0.01)
        await target.do(Action.KILL, "leader")
        died = await asyncio.gather(*waiting)
        assert {result.outcome for result in died} == {Outcome.UNKNOWN}
        assert max(result.latency_ms for result in died) < 20
        assert (await target.write("key", "value")).outcome is Outcome.NOT_WRITTEN
        assert await target.leader() is None
        await target.do(Action.PROMOTE, "follower2")
        assert await target.leader() == "follower2"
        assert (await target.write("key after", "value")).outcome is Outcome.COMMITTED
        shown = await target.dump("follower2")
        assert {result.outcome for result in before.values()} == {Outcome.COMMITTED}
        assert {key: shown[key].version for key in before} == {key: result.version for key, result in before.items()}
        await target.do(Action.START, "leader")
        await asyncio.sleep(5)
        dumps = [await target.dump(node) for node in target.nodes]
        assert all(dump == dumps[0] for dump in dumps)

    on_target(scenario, NetworkConditions(min_delay_ms=50, max_delay_ms=300))


def test_writes_follow_a_leader_that_another_client_has_promoted() -> None:
    async def scenario(target: SimulatedTarget) -> None:
        await target.do(Action.ISOLATE, "leader")
        await target.do(Action.PROMOTE, "follower1")
        assert (await target.write("key", "new")).outcome is Outcome.COMMITTED
        await target.do(Action.HEAL, "leader")
        await asyncio.sleep(3)
        assert not (await target.read("leader", "key", level="strong")).responded
        await target.do(Action.PROMOTE, "leader")
        assert (await target.write("key", "newer")).outcome is Outcome.COMMITTED

    on_target(scenario)


# --- errors ---


def test_reads_never_raise() -> None:
    async def scenario(target: SimulatedTarget) -> list[Seen]:
        await target.do(Action.KILL, "follower5")
        return [
            await target.read("follower1", "key", level="strong"),
            await target.read("follower1", "key", level="committed"),
            await target.read("follower1", "key", session="1.999"),
            await target.read("follower5", "key"),
        ]

    results = on_target(scenario)
    assert not any(result.responded for result in results)
    words = ["follower", "follower", "", "not run"]
    for result, word in zip(results, words, strict=True):
        assert word in result.detail
        assert result.detail.endswith(".")


def test_requests_to_a_node_that_is_down_fail() -> None:
    async def scenario(target: SimulatedTarget) -> None:
        await target.do(Action.KILL, "follower5")
        for request in (
            target.dump("follower5"),
            *(target.do(do, "follower5") for do in (Action.PAUSE, Action.PROMOTE)),
        ):
            with pytest.raises(ClusterError):
                await request

    on_target(scenario)


def test_a_change_that_finds_no_leader_is_refused() -> None:
    async def scenario(target: SimulatedTarget) -> None:
        await target.do(Action.ISOLATE, "follower1")
        await target.do(Action.PROMOTE, "follower1")

    with pytest.raises(NoQuorum):
        on_target(scenario)


def test_a_simulated_target_has_the_network_of_the_settings() -> None:
    async def run() -> tuple[str, NetworkConditions | None]:
        async with open_target(Where(simulated=True), ExperimentSettings(followers=2, max_delay_ms=7.0)) as target:
            return target.description, target.conditions

    assert run_virtually(run()) == ("3 simulated nodes on virtual time", NetworkConditions(max_delay_ms=7.0))


def test_it_needs_the_loop_of_virtual_time() -> None:
    async def main() -> None:
        async with SimulatedTarget(5, 1, NO_DELAYS):
            pass

    with pytest.raises(RuntimeError, match="run_virtually"):
        asyncio.run(main())


def test_a_violated_guarantee_is_raised() -> None:
    async def scenario(target: SimulatedTarget) -> None:
        target._cluster.oracle.report("trust is final", "follower1 went back")

    with pytest.raises(BrokenSimulation, match="trust is final"):
        on_target(scenario)
