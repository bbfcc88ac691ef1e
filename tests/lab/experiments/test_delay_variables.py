"""`./run.sh perf` takes its delays from options, from the variables of `start`, or from its preset."""

import json
import shlex
from pathlib import Path

import pytest

from retinue import cli, tokens
from retinue.client.blocking import call
from retinue.cluster.local.cluster import Cluster
from retinue.lab.experiments.delay_variables import read_delays
from retinue.plumbing.ports import free_ports
from tests.lab.plots import without_rendering

PERF = "retinue lab quorum --preset=classic --writes=3 --warm-up=0 --quorums=1"


def environment(variables):
    return dict(each.split("=") for each in variables.split())


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    def run(variables, command, exit_code=0):
        with monkeypatch.context() as patch, without_rendering():
            for name, value in environment(variables).items():
                patch.setenv(name, value)
            assert cli.main([*shlex.split(command)[1:], f"--out={tmp_path}"]) == exit_code
        return capsys.readouterr()

    return run


def record_of(printed):
    return json.loads(Path(printed.out.split()[-1]).with_name("results.json").read_text())


@pytest.mark.parametrize(
    ("variables", "given", "options", "source"),
    [
        ("MIN_DELAY= MAX_DELAY= PORT=none", {}, "", "the default MIN_DELAY and the default MAX_DELAY"),
        ("MIN_DELAY=50", {}, "--min-delay-ms=50", "the variable MIN_DELAY and the default MAX_DELAY"),
        (
            "RETINUE_MAX_DELAY_MS=0",
            {},
            "--max-delay-ms=0",
            "the default MIN_DELAY and the variable RETINUE_MAX_DELAY_MS",
        ),
        (
            "MIN_DELAY=2s MAX_DELAY=x",
            {"max_delay_ms": 3000.0},
            "--min-delay-ms=2000",
            "the variable MIN_DELAY and --max-delay-ms",
        ),
        (
            "MIN_DELAY=1 MAX_DELAY=7200s",
            {"min_delay_ms": 0.0},
            "--max-delay-ms=3600000",
            "--min-delay-ms and the variable MAX_DELAY",
        ),
        ("DISTANCES=1,2.5", {}, "--distances-ms=1,2.5", "the variable DISTANCES"),
        ("DISTANCES=1,2", {"max_delay_ms": 5.0}, "", "the default MIN_DELAY and --max-delay-ms"),
        ("MAX_DELAY=5", {"distances_ms": (1.0, 2.0)}, "", "--distances-ms"),
    ],
)
def test_options_win_over_variables_and_those_over_the_default(variables, given, options, source):
    delays = read_delays("classic", given, environment(variables))
    assert (delays.options, delays.source) == (options.split(), source)


def test_another_preset_keeps_its_delays():
    delays = read_delays("band", {}, {"MAX_DELAY": "5"})
    assert (delays.values, delays.source) == ({}, "--preset band")


def test_a_run_without_a_preset_reads_no_variable(run):
    printed = run("MAX_DELAY=x", PERF.replace("--preset=classic", "--simulated"))
    assert record_of(printed)["settings"]["max_delay_ms"] == 1000


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ("MAX_DELAY=soon", "MAX_DELAY=soon is not allowed"),
        ("MAX_DELAY=1 MAX_DELAY_MS=2", "MAX_DELAY=1 and MAX_DELAY_MS=2 conflict"),
        ("MIN_DELAY=9 MAX_DELAY=5", "MIN_DELAY=9 is above MAX_DELAY=5"),
        ("MIN_DELAY=2s", "MIN_DELAY=2000 is above the default MAX_DELAY=1000"),
        ("DISTANCES=1,2 MAX_DELAY=5", "DISTANCES and MAX_DELAY are mutually exclusive"),
    ],
)
def test_an_error_names_the_variable(run, variables, message):
    assert message in run(variables, f"{PERF} --simulated", exit_code=2).err


@pytest.mark.slow(unless=["delays"])
@pytest.mark.parametrize(
    ("variables", "delays"),
    [
        ("MIN_DELAY=50 MAX_DELAY=0.8s RETINUE_DELAY_DISTRIBUTION=exp", "exponential delay from 50 ms, mean 800 ms"),
        ("DISTANCES=1,20", "2 followers, distances 1, 20 ms"),
    ],
    ids=["delays", "distances"],
)
def test_the_recorded_command_repeats_the_run_without_the_variables(run, variables, delays):
    printed = run(variables, f"{PERF} --simulated")
    assert all(text in printed.out for text in (delays, *environment(variables)))
    first = record_of(printed)
    again = record_of(run("", first["command"]))
    assert (again["settings"], again["samples"]) == (first["settings"], first["samples"])


def test_a_running_cluster_has_the_delays_only_for_the_run(run, cluster):
    url = cluster.url("leader")
    record = record_of(run("MIN_DELAY=20 MAX_DELAY=30", f"{PERF} --url={url}"))
    assert (record["delay_source"], record["not_applied"]) == ("the variable MIN_DELAY and the variable MAX_DELAY", {})
    drawn = record["samples"]["columns"].index("drawn_ms")
    assert 20 <= record["samples"]["rows"][0][drawn] <= 30
    assert call(url, "GET", "/config").json_object["max_delay_ms"] == 0


def test_a_cluster_that_refuses_the_delays_is_measured_with_its_own(run, tmp_path):
    token = tokens.create(tmp_path / "tokens", "write")
    settings = {"memory": "true", "max_delay_ms": "5", "token_file": str(tmp_path / "tokens")}
    with Cluster(tmp_path / "nodes", free_ports(2), settings) as cluster:
        where = f"--url={cluster.url('leader')} --followers={cluster.url('follower1')}"
        record = record_of(run(f"MAX_DELAY=30 RETINUE_TOKEN={token}", f"{PERF} {where}"))
    assert (record["settings"]["max_delay_ms"], list(record["not_applied"])) == (5, ["--max-delay-ms"])
    assert record["delay_source"] == "the running cluster"
