"""The deliberately wrong example server: the lab must find and name each of its bugs."""

from __future__ import annotations

import asyncio
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from retinue.checking.diagnosis import LAST_ARRIVAL, LOST_SENDS, RESURRECTED, TOO_FEW_REPLICAS
from retinue.cli import main
from retinue.cluster.ports import free_ports
from retinue.errors import EXIT_VIOLATION, ClusterError
from retinue.lab.experiments.contract import Run
from retinue.lab.experiments.faults import Faults, FaultsSettings
from retinue.lab.experiments.faults_report import TrialResult
from retinue.lab.targets.opening import Where, open_target

SERVER = Path(__file__).parents[2] / "examples" / "naive_server.py"
FOLLOWERS = 5
DELAY_MS = 300
LONG_DELAY_MS = 1000
"""A busy machine responds so late that, with shorter delays, every send has left by then and none is lost."""


class Naive:
    """A leader and its followers in one process. `where` has the options that point to it."""

    def __init__(self, process: subprocess.Popen[str], port: int) -> None:
        self.process = process
        self.url, *self.followers = (f"http://127.0.0.1:{port + number}" for number in range(FOLLOWERS + 1))
        self.where = [f"--url={self.url}", "--dialect=set", f"--followers={','.join(self.followers)}"]


@contextmanager
def naive_cluster(quorum: int, delay_ms: int = DELAY_MS) -> Iterator[Naive]:
    """Start the server on consecutive ports."""
    ports = free_ports(FOLLOWERS + 1)
    while ports[-1] != ports[0] + FOLLOWERS:
        ports = free_ports(FOLLOWERS + 1)
    environment = {"PORT": str(ports[0]), "WRITE_QUORUM": str(quorum), "MAX_DELAY_MS": str(delay_ms)}
    words = [sys.executable, str(SERVER)]
    with subprocess.Popen(words, env=os.environ | environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert "leader on port" in process.stdout.readline()
            yield Naive(process, ports[0])
        finally:
            process.kill()


def run_faults(cluster: Naive, out: Path, capsys: pytest.CaptureFixture[str], *options: str) -> Any:
    """The JSON output of `retinue lab faults` for the server."""
    capsys.readouterr()
    quick = ["--duration-s=1", "--quiet-s=1", "--probe-keys=30", f"--out={out}", "--json"]
    assert main(["lab", "faults", *cluster.where, *quick, *options]) == EXIT_VIOLATION
    return json.loads(capsys.readouterr().out)


@pytest.mark.slow
def test_the_quorum_experiment_finds_unequal_replicas_and_promises_nothing(tmp_path: Path) -> None:
    with naive_cluster(quorum=3) as cluster:
        load = ["--write-quorum=3", f"--max-delay-ms={DELAY_MS}", "--writes=20", f"--out={tmp_path / 'quorum'}"]
        assert main(["lab", "quorum", *cluster.where, *load]) == EXIT_VIOLATION
        [results] = (tmp_path / "quorum").glob("*/results.json")
        summary = json.loads(results.read_text())["summary"]
        assert summary["verdicts"]["replicas_equal"]["answer"] == "no"
        promised = re.search("surviv|one disk", json.dumps(summary))
        assert not promised, "it keeps everything in memory, and nothing was stopped"


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_command_finds_the_faults_and_names_what_was_lost(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with naive_cluster(quorum=3, delay_ms=LONG_DELAY_MS) as cluster:
        document = run_faults(cluster, tmp_path, capsys, "--probe-keys=48")
        assert {name: verdict["answer"] for name, verdict in document["summary"]["verdicts"].items()} == {
            "acknowledged_writes_kept": "yes",
            "linearizable": "yes",
            "replicas_equal": "no",
            "promises_kept": "no",
        }
        violations = document["summary"]["violations"]
        assert {violation.partition(": ")[0] for violation in violations} >= {LOST_SENDS, RESURRECTED, LAST_ARRIVAL}
        assert "still lacks" in violations[0]
        # Sends in flight when the quorum is met still arrive; on a busy machine enough of them to resemble quorum 5.
        apparent_quorum = r"written once, as if the quorum were [345]: the server stops sending once the quorum is met"
        assert re.search(apparent_quorum, violations[0]), violations

        [history] = Path(document["folder"]).glob("history-*.jsonl")
        assert main(["verify", *cluster.where, "--quiet=0.5", f"--history={history}"]) == EXIT_VIOLATION
    shown = capsys.readouterr().out
    assert "Violation: lost remaining sends: " in shown
    assert "Differences from leader (" in shown
    assert "None of the acknowledged writes" in shown


@pytest.mark.slow
def test_when_all_must_confirm_nothing_is_missing_but_order_still_is(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with naive_cluster(quorum=5) as cluster:
        violations = run_faults(cluster, tmp_path, capsys, "--quorum=5")["summary"]["violations"]
    assert [violation.partition(": ")[0] for violation in violations] == [TOO_FEW_REPLICAS, RESURRECTED, LAST_ARRIVAL]


def test_a_server_that_dies_half_way_is_an_error_but_no_violation() -> None:
    settings = FaultsSettings(duration_s=0.5, quiet_s=0.5, settle_s=5, probe_keys=20)

    async def measure(cluster: Naive, run: Run[TrialResult]) -> None:
        where = Where(url=cluster.url, followers=tuple(cluster.followers), dialect="set")
        async with open_target(where, settings) as target:
            await Faults().measure(target, settings, run)

    with naive_cluster(quorum=1) as cluster:
        run: Run[TrialResult] = Run(lambda share, _: cluster.process.kill() if share else None)
        with pytest.raises(ClusterError, match="Not all nodes could be compared: "):
            asyncio.run(measure(cluster, run))
    assert [result.committed > 0 for result in run.samples] == [True]
    assert Faults().report(settings, run.samples).summary.violations == []
