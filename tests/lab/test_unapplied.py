"""An option that a target cannot apply is reported."""

import json
from pathlib import Path

import pytest

from retinue import LocalCluster, cli
from tests.lab.grader.processes import running
from tests.lab.grader.variants import draw
from tests.lab.plots import without_rendering

QUORUM = "quorum --writes=3 --warm-up=0 --quorums=1"


@pytest.fixture
def lab(tmp_path, capsys):
    def run(line, *more):
        assert cli.main(["lab", *line.split(), *more, "--json", f"--out={tmp_path}"]) == 0
        printed = capsys.readouterr()
        document = json.loads(printed.out)
        report = Path(document["folder"], "report.html").read_text()
        for option in document["not_applied"]:
            assert all(f"Not applied: {option}, because" in text for text in (printed.err, report))
        return " ".join(sorted(document["not_applied"]))

    return run


SIMULATED = {
    f"{QUORUM} --memory --distribution=fixed --min-delay-ms=5": "--memory --min-delay-ms",
    f"{QUORUM} --preset=classic --distances-ms=1,2": "",
    "ordering --rates=10 --delivery=in-order": "--delivery",
    "faults --schedules=1 --duration-s=0.5 --quiet-s=1 --probe-keys=3": "--probe-keys --quiet-s",
    "throughput --quick --clients=1 --duration-s=0.1 --pipeline=4 --fractions=1": "--fractions --pipeline",
}


@pytest.mark.slow
@pytest.mark.parametrize("line", SIMULATED)
def test_in_the_simulator(lab, line):
    assert lab(line, "--simulated") == SIMULATED[line]


@without_rendering()
def test_on_a_running_cluster(lab):
    with LocalCluster(nodes=3) as cluster:
        url = f"--url={cluster.leader.url}"
        line = f"{QUORUM} --max-delay-ms=5 --followers=4 --memory --write-quorum=2 --restart={{quorum}}"
        assert lab(line, url) == "--followers --memory --quorums --restart"
        assert lab("faults --schedules=2 --duration-s=0.5 --probe-keys=3 --quorum=2", url) == "--schedules"


@pytest.mark.slow
def test_on_another_server(lab):
    with running(draw(11), 1, 0) as where:
        line = "staleness --writes=3 --at-ms=0 --write-quorum=1 --session-reads=2 --no-memory --min-delay-ms=1"
        assert lab(line, *where, f"--dialect={draw(11).dialect}") == "--memory --min-delay-ms --session-reads"
