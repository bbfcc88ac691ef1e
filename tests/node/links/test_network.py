"""The simulated network: delay distributions, loss, cuts, and changes at run time."""

import math
from itertools import pairwise
from typing import get_args

import msgspec
import pytest

from retinue.errors import InvalidValue, SettingsConflict
from retinue.node.links.network import LinkConditions, LinkPatch, Network, NetworkPatch
from retinue.plumbing.settings import Distribution

PEERS = ("follower1", "follower2")


def configure(network: Network, patch: dict[str, object]) -> None:
    network.configure(msgspec.convert(patch, NetworkPatch), PEERS)


def draws(network: Network, peer: str, count: int) -> list[float]:
    return [network.draw_delay_ms(peer) for _ in range(count)]


@pytest.mark.parametrize(
    ("conditions", "mean", "median"),
    [
        (LinkConditions("uniform", 50, 800), 425.0, 425.0),
        (LinkConditions("fixed", 0, 80), 80.0, 80.0),
        (LinkConditions("exponential", 10, 60), 60.0, 10 + 50 * math.log(2)),
        (LinkConditions("lognormal", 10, 110), 10 + 50 * math.exp(0.125), 60.0),
    ],
)
def test_mean_and_quantiles_follow_the_documented_distribution(
    conditions: LinkConditions, mean: float, median: float
) -> None:
    steps = 100_000
    assert conditions.quantile(0.5) == pytest.approx(median)
    average = sum(conditions.quantile((i + 0.5) / steps) for i in range(steps)) / steps
    assert average == pytest.approx(mean, rel=1e-3)
    values = [conditions.quantile(i / 100) for i in range(100)]
    assert all(low <= high for low, high in pairwise(values))
    assert conditions.delay_distribution == "fixed" or values[0] == conditions.min_delay_ms


@pytest.mark.parametrize("distribution", get_args(Distribution))
def test_draws_follow_the_distribution(distribution: Distribution) -> None:
    conditions = LinkConditions(distribution, 20, 1000)
    drawn = sorted(draws(Network(conditions, seed=7), "follower1", 2000))
    if distribution == "fixed":
        assert set(drawn) == {1000.0}
        return
    # Kolmogorov-Smirnov: the count of draws below each percentile is off by less than 1.63 / sqrt(n) at level 0.01.
    for percent in range(1, 100):
        below = sum(1 for value in drawn if value <= conditions.quantile(percent / 100))
        assert abs(below / 2000 - percent / 100) < 1.63 / math.sqrt(2000)


def test_the_draws_of_a_link_depend_on_seed_and_peer_only() -> None:
    conditions = LinkConditions("uniform", 0, 1000)
    alone = draws(Network(conditions, seed=3), "follower1", 20)
    mixed = Network(conditions, seed=3)
    with_traffic = []
    for _ in range(20):
        draws(mixed, "follower2", 3)
        with_traffic += draws(mixed, "follower1", 1)
    assert with_traffic == alone
    assert draws(Network(conditions, seed=4), "follower1", 20) != alone
    assert draws(Network(conditions, seed=3), "follower2", 20) != alone
    lossy = Network(LinkConditions("uniform", 0, 1000, loss=0.5), seed=3)
    losses = [lossy.lost("follower1") for _ in range(1000)]
    assert draws(lossy, "follower1", 20) == alone
    assert 400 < sum(losses) < 600


def test_without_a_seed_two_runs_differ() -> None:
    conditions = LinkConditions("uniform", 0, 1000)
    assert draws(Network(conditions), "follower1", 5) != draws(Network(conditions), "follower1", 5)


def test_the_default_network_is_quiet_and_draws_nothing() -> None:
    network = Network(seed=1)
    assert network.quiet
    assert network.draw_delay_ms("follower1") == 0.0
    assert not network.lost("follower1")
    assert not network.active("follower1")
    assert network.retransmit_ms == 1000


def test_settings_of_all_links_and_of_one() -> None:
    network = Network(seed=1)
    configure(network, {"max_delay_ms": 100, "links": {"follower1": {"max_ms": 40, "distribution": "fixed"}}})
    assert not network.quiet
    assert network.conditions("follower2") == LinkConditions("uniform", 0, 100)
    assert network.draw_delay_ms("follower1") == 40
    configure(network, {"min_delay_ms": 10, "loss": 0.25})
    assert network.conditions("follower1") == LinkConditions("fixed", 10, 40, 0.25)
    configure(network, {"links": {"follower1": None}})
    assert network.conditions("follower1") == LinkConditions("uniform", 10, 100, 0.25)
    copied = Network()
    configure(copied, network.settings())
    assert copied.settings() == network.settings()


def test_resetting_all_links_keeps_cuts() -> None:
    network = Network(seed=1)
    links = {"follower1": {"min_ms": 5, "max_ms": 9}, "follower2": {"loss": 0.5}}
    configure(network, {"max_delay_ms": 3, "links": links, "cut": ["follower2"]})
    configure(network, {"links": None})
    assert network.settings()["links"] == {}
    assert network.conditions("follower1") == network.conditions("follower2") == LinkConditions(max_delay_ms=3)
    assert network.cut("follower2")


def test_cut_and_heal() -> None:
    network = Network()
    configure(network, {"cut": ["follower1"]})
    assert (network.cut("follower1"), network.cut("follower2")) == (True, False)
    configure(network, {"links": {"follower2": {"cut": True}}})
    assert network.settings()["cut"] == ["follower1", "follower2"]
    configure(network, {"cut": ["follower2"]})
    assert (network.cut("follower1"), network.cut("follower2")) == (False, True)
    configure(network, {"links": {"follower2": {"cut": False}}})
    assert network.quiet


def test_setting_the_seed_restarts_the_draws() -> None:
    network = Network(LinkConditions("uniform", 0, 10), seed=5)
    first = draws(network, "follower1", 3)
    configure(network, {"seed": 5})
    assert draws(network, "follower1", 3) == first
    configure(network, {"seed": None})
    assert draws(network, "follower1", 3) != first


@pytest.mark.parametrize("distribution", get_args(Distribution))
def test_the_retransmission_timeout_exceeds_the_largest_delay(distribution: Distribution) -> None:
    network = Network(LinkConditions(distribution, 100, 2000), seed=11)
    assert network.retransmit_ms > max(draws(network, "follower1", 10_000))
    configure(network, {"links": {"follower2": {"max_ms": 9000}}})
    assert network.retransmit_ms > 9000


@pytest.mark.parametrize(
    ("patch", "message"),
    [
        ({"cut": ["follower9"]}, "no link with a member 'follower9': this node has links with follower1, follower2"),
        ({"links": {"follower9": {}}}, "no link with a member 'follower9'"),
    ],
)
def test_a_patch_with_an_unknown_link_is_refused_as_a_whole(patch: dict[str, object], message: str) -> None:
    network = Network(LinkConditions("uniform", 0, 100), seed=2)
    before = network.settings()
    with pytest.raises(InvalidValue, match=message):
        configure(network, {"loss": 0.5, **patch})
    assert network.settings() == before


@pytest.mark.parametrize(
    ("patch", "names"),
    [
        ({"min_delay_ms": 500}, "min_delay_ms=500 would be above max_delay_ms=100"),
        ({"min_delay_ms": 2.5, "max_delay_ms": 2}, "min_delay_ms=2.5 would be above max_delay_ms=2"),
        (
            {"links": {"follower2": {"min_ms": 101}}},
            "links.follower2.min_ms=101 would be above links.follower2.max_ms=100",
        ),
        ({"min_delay_ms": 50}, "links.follower1.min_ms=50 would be above links.follower1.max_ms=40"),
    ],
)
def test_values_that_exclude_each_other_are_a_conflict(patch: dict[str, object], names: str) -> None:
    network = Network(LinkConditions("uniform", 0, 100), seed=2)
    configure(network, {"links": {"follower1": {"max_ms": 40}}})
    before = network.settings()
    with pytest.raises(SettingsConflict, match=names):
        configure(network, {"loss": 0.5, **patch})
    assert network.settings() == before


def test_the_delays_of_another_node_are_adopted_and_nothing_else() -> None:
    leader, follower = Network(LinkConditions("fixed", 0, 100, loss=0.5), seed=1), Network(LinkConditions(loss=0.25))
    configure(leader, {"held_back": True})
    configure(leader, {"cut": ["follower1"], "links": {"follower2": {"min_ms": 7, "max_ms": 7, "loss": 1}}})
    follower.configure(NetworkPatch(links={"leader": LinkPatch(max_delay_ms=3, loss=0.75)}), ["leader"])
    follower.adopt(leader.delays)
    assert follower.shared == LinkConditions("fixed", 0, 100, loss=0.25)
    assert follower.settings("follower2") | {"seed": None} == {
        **msgspec.structs.asdict(follower.shared),
        "seed": None,
        "cut": [],
        "held_back": False,
        "links": {"leader": {"loss": 0.75}},
    }
    # The link with this node is not shown here, and counts again when another node leads.
    assert follower.delays == leader.delays
    assert follower.conditions("follower2").max_delay_ms == 7
    assert not follower.quiet
