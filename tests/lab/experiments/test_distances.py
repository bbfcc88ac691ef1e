"""Near and far followers: experiments with a fixed delay for each."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from retinue import cli
from retinue.cluster.local.cluster import Cluster
from retinue.lab.experiments.quorum import WRITE, Quorum, QuorumSample, QuorumSettings
from retinue.lab.options import Delivery, NetworkConditions
from retinue.lab.targets.retinue import local_cluster
from tests.lab.plots import without_rendering
from tests.lab.simulating import rows_of, run_simulated
from tests.waiting import in_loop

SETTINGS = QuorumSettings(seed=1, max_delay_ms=0.0, distances_ms=(90.0, 2.0, 40.0, 1.0, 20.0), writes=40)


@pytest.mark.parametrize("delivery", [Delivery.INDEPENDENT, Delivery.IN_ORDER])
def test_a_write_takes_the_kth_smallest_distance(delivery: Delivery) -> None:
    settings = msgspec.structs.replace(SETTINGS, delivery=delivery)
    summary = Quorum().report(settings, run_simulated(Quorum(), settings)).summary
    rows = rows_of(summary)
    assert [row["expected (ms)"] for row in rows] == pytest.approx([1, 2, 20, 40, 90])
    assert all(0 < row["mean (ms)"] - row["expected (ms)"] < 2 for row in rows)
    assert "distances 90, 2, 40, 1, 20 ms" in summary.tables[0].title
    assert {name: verdict.answer for name, verdict in summary.verdicts.items()} == {
        "writes_acknowledged": "yes",
        "latency_as_theory": "yes",
        "replicas_equal": "yes",
    }


@pytest.mark.parametrize(
    ("latencies_ms", "answer"),
    [((2.5, 91.0), "yes"), ((9.0, 91.0), "undecided"), ((2.5,), "undecided"), ((2.5, 99.0), "no")],
)
def test_a_distance_too_short_to_measure_refutes_nothing(latencies_ms: tuple[float, ...], answer: str) -> None:
    samples = [
        QuorumSample(kind=WRITE, quorum=quorum, begun_ms=0.0, latency_ms=ms, outcome="committed")
        for quorum, ms in zip((1, 5), latencies_ms, strict=False)
        for _ in range(10)
    ]
    assert Quorum().report(SETTINGS, samples).summary.verdicts["latency_as_theory"].answer == answer


@without_rendering()
@pytest.mark.parametrize(("option", "clients"), [("", 1), ("--concurrency=3", 3)])
def test_distances_override_the_delays_and_concurrency_of_a_preset(tmp_path: Path, option: str, clients: int) -> None:
    words = f"quorum --simulated --preset=band --distances-ms=1,20 --writes=5 --out={tmp_path} {option}"
    assert cli.main(["lab", *words.split()]) == 0
    (folder,) = tmp_path.iterdir()
    settings = json.loads((folder / "results.json").read_text())["settings"]
    assert (settings["followers"], settings["distances_ms"]) == (2, [1, 20])
    assert (settings["min_delay_ms"], settings["max_delay_ms"], settings["concurrency"]) == (0, 0, clients)


@in_loop
async def test_nodes_of_a_started_cluster_keep_their_distances(tmp_path: Path) -> None:
    settings = QuorumSettings(followers=2, memory=True, max_delay_ms=0.0, distances_ms=(3.0, 30.0))
    async with local_cluster(settings, tmp_path) as target:
        assert target.conditions == settings.conditions
        assert (await target.write("k", "v")).delays_ms == {"follower1": 3.0, "follower2": 30.0}
        await target.simulate(NetworkConditions(max_delay_ms=5.0))
        assert max(((await target.write("k", "v")).delays_ms or {}).values()) < 5


# --- a cluster that runs ---


@pytest.fixture
def far(cluster: Cluster) -> Iterator[Cluster]:
    """The first follower is 30 ms away, the second one 5 ms."""
    links = {"follower1": {"min_ms": 30, "max_ms": 30}, "follower2": {"max_ms": 5, "distribution": "fixed"}}
    cluster.request("leader", "PATCH", "/config", {"links": links}).checked()
    yield cluster
    cluster.request("leader", "PATCH", "/config", {"links": dict.fromkeys(links)}).checked()


def run(cluster: Cluster, out: Path, words: str) -> int:
    name, *options = words.split()
    return cli.main(["lab", name, "--url", cluster.url("leader"), "--out", str(out), *options])


@pytest.mark.slow(unless=["others"])
@pytest.mark.parametrize(
    ("options", "distances_ms", "max_delay_ms"),
    [("", [30, 5], 0), ("--distances-ms=1,7", [1, 7], 0), ("--max-delay-ms=9", [], 9)],
    ids=["as they are", "others", "random delays"],
)
def test_the_distances_of_a_running_cluster_are_measured_and_stay(
    far: Cluster, tmp_path: Path, options: str, distances_ms: list[float], max_delay_ms: float
) -> None:
    before = [far.request(name, "GET", "/config").json() for name in far.names]
    assert run(far, tmp_path, f"quorum --quorums=2 --writes=5 --warm-up=1 {options}") == 0
    (folder,) = tmp_path.iterdir()
    record: dict[str, Any] = json.loads((folder / "results.json").read_text())
    assert (record["settings"]["distances_ms"], record["settings"]["max_delay_ms"]) == (distances_ms, max_delay_ms)
    assert record["settings"]["concurrency"] == (1 if distances_ms else 10)
    column = record["samples"]["columns"].index("drawn_ms")
    drawn_ms = {row[column] for row in record["samples"]["rows"]} - {None}
    assert drawn_ms == {max(distances_ms)} if distances_ms else max(drawn_ms) <= max_delay_ms
    assert [far.request(name, "GET", "/config").json() for name in far.names] == before


@without_rendering()
def test_where_theory_does_not_cover_the_links_others_have_to_be_chosen(
    far: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(far, tmp_path, "staleness") == 2
    assert "choose some with --max-delay-ms" in capsys.readouterr().err
    far.request("leader", "PATCH", "/config", {"links": {"follower1": {"min_ms": 0}}}).checked()
    assert run(far, tmp_path, "quorum") == 2
    assert "random delays that differ from follower to follower" in capsys.readouterr().err
    assert run(far, tmp_path, "quorum --quorums=1 --writes=5 --warm-up=1 --max-delay-ms=3") == 0
