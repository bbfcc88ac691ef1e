"""The benchmark of all features: each row runs, wrong results fail, the worst come first, and a seed repeats."""

import json
import re
import shutil
import signal
import subprocess
import sys

import psutil
import pytest

from bench import features
from bench.harness.running import CHECKOUT
from bench.harness.sources import WORKING_TREE
from bench.survey.catalog import ROWS
from bench.survey.clocks import Sample
from bench.survey.data import Data
from bench.survey.messages import Case
from bench.survey.rounds import PEER, RowFailed, measure, running_side
from bench.survey.row import BATCH, KEYS, SPREAD
from bench.survey.table import lines_of, table, worst_first
from retinue.errors import EXIT_FAILED
from retinue.plumbing.processes import alive
from tests.waiting import wait_until

COMMAND = sys.executable, CHECKOUT / "bench" / "features.py"
ONCE = "--scale", "0", "--rounds", "1", "--seconds", "0"
STARTS_PROGRAMS = "command|job"

# It makes another version of the package, which lacks one call and has a fault in another.
CHANGES = "\nClient.incr = None\nClient.get_many = lambda self, keys: []\n"

pytestmark = pytest.mark.skipif(
    sys.platform != "linux" or not shutil.which("cc"), reason="the benchmarks need Linux and a C compiler"
)


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "only",
    [
        pytest.param(f"^(?!{STARTS_PROGRAMS})", id="calls"),
        pytest.param(f"^({STARTS_PROGRAMS})", id="programs", marks=pytest.mark.slow),
    ],
)
def test_each_row_has_the_results_of_its_peer(only, tmp_path):
    printed = subprocess.check_output([*COMMAND, *ONCE, "--only", only, "--json", tmp_path / "all.json"], text=True)
    saved = json.loads((tmp_path / "all.json").read_text())
    assert f"seed {saved['seed']}\n" in printed
    assert sorted((line["row"], line["cpu_of"]) for line in saved["lines"]) == sorted(
        (name, figure) for name, row in ROWS.items() if re.search(only, name) for figure in row.figures
    )
    ratios = [float(ratio) for ratio in re.findall(r" (\d+\.\d\d) \(", printed)]
    assert len(ratios) == len(saved["lines"])
    assert ratios == sorted(ratios, reverse=True)


def test_another_source_may_lack_a_feature_but_a_wrong_result_fails_its_row(tmp_path):
    source = shutil.copytree(CHECKOUT / "src", tmp_path / "src")
    with (source / "retinue/client/blocking.py").open("a") as file:
        file.write(CHANGES)
    with (
        running_side(PEER, CHECKOUT / "src", tmp_path, {}) as peer,
        running_side("other", source, tmp_path, {}) as other,
    ):

        def measured_sides(name):
            return [*measure([peer, other], Case(name, size=10, seed=1), rounds=1, seconds=0)[0]]

        assert measured_sides("client: incr") == [PEER]
        with pytest.raises(RowFailed, match=r"The results differ.\nother: \[\[\]\]"):
            measured_sides("client: get_many")
        assert measured_sides("client: get") == [PEER, "other"]


def line(name, *rounds):
    """A line of a row whose rounds took the peer, this checkout and perhaps a commit these times."""
    sides = PEER, WORKING_TREE, "old"
    samples = [{side: Sample(1, server=time_s) for side, time_s in zip(sides, each, strict=False)} for each in rounds]
    return lines_of(ROWS[name], 10, samples)[0]


def test_lines_are_ordered_by_the_median_ratio_within_a_round():
    get, incr = line("redis: GET", (1, 2, 8), (10, 20, 80), (1, 90, 8)), line("redis: INCR", (1, 3, 4))
    set_ = line("redis: SET", (2, 10))
    assert worst_first([get, set_, incr]) == [set_, incr, get]
    assert worst_first([incr, set_, get], "old") == [get, incr]
    *_, then, change = table([set_, incr], ["old"]).columns
    assert ([*then.cells], [*change.cells]) == (["-", "4.00"], ["-", "0.75 (0.75-0.75)"])


def test_the_seed_determines_sizes_and_keys():
    def drawn(seed):
        return KEYS.draw(seed, scale=1), [operation.name for operation in Data(seed, 1000).draw(5)]

    assert drawn(1) == drawn(1)
    assert all(first != second for first, second in zip(drawn(1), drawn(2), strict=True))


def test_a_size_is_near_its_scaled_nominal_size_and_within_its_limit():
    for seed in range(100):
        small, large = KEYS.draw(seed, scale=10)
        assert 100 / SPREAD <= small <= 100 * SPREAD
        assert 1_000_000 / SPREAD <= large <= 1_000_000 * SPREAD
        assert KEYS.draw(seed, scale=0) == [small]
        assert BATCH.draw(seed, scale=10)[1] == 1000


@pytest.mark.parametrize(("only", "message"), [("(", "not a regular expression"), ("no such row", "redis: GET")])
def test_a_useless_pattern_is_refused(only, message, capsys):
    with pytest.raises(SystemExit, match="2"):
        features.main(["--only", only])
    assert message in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_stops_all_processes(number):
    command = [*COMMAND, "HEAD", "--only", "verify", "--rounds", "1000"]
    with psutil.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as running:
        try:
            wait_until(lambda: len(running.children(recursive=True)) > 14, "all servers start", timeout_s=90)
            started = running.children(recursive=True)
        finally:
            running.send_signal(number)
        _, printed = running.communicate(timeout=60)
    assert running.returncode == EXIT_FAILED
    assert printed.endswith("Interrupted; all processes were stopped.\n")
    wait_until(lambda: not any(map(alive, started)), "all processes have ended")
