"""With --clean-up, an experiment leaves the keys of a running cluster as they were."""

import asyncio
import re
import shlex

import pytest

from retinue.cli import main
from retinue.errors import EXIT_DONE, EXIT_USAGE
from retinue.lab.options import ExperimentSettings, NetworkConditions
from retinue.lab.targets import cleaning
from retinue.lab.targets.opening import Where, open_target
from tests.lab.serving import serving
from tests.waiting import until

EXPERIMENTS = {
    "quorum": "--writes=10 --max-delay-ms=10",
    "consistency": "--keys=3 --writes-per-key=2 --rounds=1 --moments=2 --max-delay-ms=10",
    "staleness": "--writes=10 --max-delay-ms=10",
    "throughput": "--clients=1 --duration-s=0.1 --fractions=0.5",
    "ordering": "--quorum=1 --rates=100 --duration-s=0.5 --max-delay-ms=10",
    "faults": "--quorum=1 --duration-s=0.5 --clients=2 --probe-keys=20 --max-delay-ms=10",
}


@pytest.fixture
def before(nodes):
    """The keys of a running cluster. One has a name that the lab uses by default."""
    nodes.start(1, 2, 0, batch_limit=4, resp=True)
    nodes.at_leader("PUT", "/kv/lab-key0", {"value": "mine"})
    return keys(nodes)


def keys(nodes):
    return nodes.send("GET", "/dump").checked().json()


def run(nodes, experiment):
    async def opened():
        async with open_target(Where(url=nodes.url(0), clean_up=True), ExperimentSettings()) as target:
            await experiment(target)

    asyncio.run(opened())


@pytest.mark.slow(unless=["quorum"])
@pytest.mark.parametrize("name", EXPERIMENTS)
def test_an_experiment_changes_no_key(nodes, before, name, tmp_path):
    command = ["lab", name, *EXPERIMENTS[name].split(), f"--url={nodes.url(0)}", f"--out={tmp_path}"]
    assert main([*command, "--clean-up"]) == EXIT_DONE
    assert keys(nodes) == before


def test_a_write_that_is_in_flight_at_an_interruption_is_deleted_too(nodes, before):
    async def experiment(target):
        await target.simulate(NetworkConditions(delay_distribution="fixed", max_delay_ms=500))
        write = asyncio.create_task(target.write(f"{target.key_prefix}late", "x"))
        await until(lambda: write.done() or nodes.send("GET", "/status").json()["pending_writes"])
        write.cancel()

    run(nodes, experiment)
    assert nodes.send("GET", "/status").json()["pending_writes"] == 0
    assert keys(nodes) == before


def test_keys_that_cannot_be_deleted_are_reported(nodes, before, monkeypatch, capsys):
    async def experiment(target):
        await target.write(f"{target.key_prefix}left", "x")
        nodes.stop(1, 2, 0)

    monkeypatch.setattr(cleaning, "TIMEOUT_S", 0.3)
    run(nodes, experiment)
    advised = re.search(r"`retinue (scan \S+)`", capsys.readouterr().err)[1]
    nodes.start(1, 2, 0)
    nodes.at_leader("PUT", "/kv/later?w=all", {"value": "x"})
    assert main([*shlex.split(advised), f"--url={nodes.url(0)}"]) == EXIT_DONE
    assert re.findall(r"left|lab-key0", capsys.readouterr().out) == ["left"]


def test_another_server_is_refused_before_anything_is_written(tmp_path, capsys):
    with serving({}) as url:
        assert main(["lab", "quorum", f"--url={url}", "--clean-up", f"--out={tmp_path}"]) == EXIT_USAGE
    assert "--clean-up" in capsys.readouterr().err
