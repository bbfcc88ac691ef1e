"""The example server: the lab and the check name each of its defects, and each switch cures one."""

import asyncio
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import IO, Any

import pytest

from retinue.cli import main
from retinue.errors import EXIT_VIOLATION, ClusterError
from retinue.lab.experiments.contract import Run
from retinue.lab.experiments.faults import Faults, FaultsSettings
from retinue.lab.experiments.faults_report import TrialResult
from retinue.lab.histories.diagnosis import LAST_ARRIVAL, LOST_SENDS, RESURRECTED, TOO_FEW_REPLICAS
from retinue.lab.targets.opening import Where, open_target
from retinue.plumbing.ports import free_ports
from tests.manual import ROOT, marked_part, shell_examples, shows
from tests.test_docs_commands import Terminal
from tests.waiting import wait_until

SERVER = ROOT / "examples" / "naive_server.py"
FOLLOWERS = 5
DELAY_MS = 300
LONG_DELAY_MS = 1000
"""A busy machine responds so late that, with shorter delays, every send has left by then and none is lost."""
CURES = {
    "KEEP_SENDING": "lost sends",
    "VERSIONS": "old value wins",
    "TOMBSTONES": "delete comes back",
    "READ_ONLY_FOLLOWERS": "follower takes writes",
}


class Naive:
    """A leader and its followers in one process. `where` has the options that point to it."""

    def __init__(self, process: subprocess.Popen[str], port: int) -> None:
        self.process = process
        self.url, *self.followers = (f"http://127.0.0.1:{port + number}" for number in range(FOLLOWERS + 1))
        self.where = [f"--url={self.url}", "--dialect=set", f"--followers={','.join(self.followers)}"]


@contextmanager
def naive_cluster(
    quorum: int, delay_ms: int = DELAY_MS, cures: Collection[str] = (), log: IO[str] | None = None
) -> Iterator[Naive]:
    """Start the server on consecutive ports, with these switches on."""
    ports = free_ports(FOLLOWERS + 1)
    while ports[-1] != ports[0] + FOLLOWERS:
        ports = free_ports(FOLLOWERS + 1)
    environment = {"PORT": str(ports[0]), "WRITE_QUORUM": str(quorum), "MAX_DELAY_MS": str(delay_ms)}
    environment |= dict.fromkeys(cures, "on")
    words = [sys.executable, str(SERVER)]
    with subprocess.Popen(
        words, env=os.environ | environment, stdout=subprocess.PIPE, stderr=log, text=True
    ) as process:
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


def request(url: str, method: str, path: str, **body: object) -> tuple[int, Any]:
    """The status and the JSON of a node's response."""
    with closing(HTTPConnection(url.removeprefix("http://"), timeout=60)) as connection:
        connection.request(method, path, json.dumps(body) if body else None)
        response = connection.getresponse()
        return response.status, json.load(response)


def data_of(url: str) -> Any:
    return request(url, "GET", "/all")[1]


@pytest.mark.parametrize("cures", [(), ("VERSIONS",), ("TOMBSTONES",), ("VERSIONS", "TOMBSTONES")], ids=str)
def test_versions_and_tombstones_each_stop_their_own_late_copies(cures: tuple[str, ...], tmp_path: Path) -> None:
    with (tmp_path / "log").open("w") as log, naive_cluster(quorum=3, cures=cures, log=log) as cluster:
        follower = cluster.followers[0]
        for change in (
            {"key": "overwritten", "version": 2, "value": "new"},
            {"key": "overwritten", "version": 1, "value": "old"},
            {"key": "deleted", "version": 2},
            {"key": "deleted", "version": 1, "value": "old"},
            {"key": "recreated", "version": 2, "value": "new"},
            {"key": "recreated", "version": 1},
        ):
            assert request(follower, "POST", "/replicate", **change)[0] == 200
        data = data_of(follower)
    expected = {"overwritten": "new", "recreated": "new"} if "VERSIONS" in cures else {"overwritten": "old"}
    assert data == expected | ({} if "TOMBSTONES" in cures else {"deleted": "old"})
    port = follower.rpartition(":")[2]
    assert (tmp_path / "log").read_text().splitlines() == [
        f"{port}: {key} version 1 arrived after 2: {'ignored' if cure in cures else 'applied'}"
        for key, cure in (("overwritten", "VERSIONS"), ("deleted", "TOMBSTONES"), ("recreated", "VERSIONS"))
    ]


@pytest.mark.parametrize(("cures", "status", "data"), [((), 200, {"a": "1"}), (("READ_ONLY_FOLLOWERS",), 403, {})])
def test_a_read_only_follower_refuses_clients(cures: tuple[str, ...], status: int, data: dict[str, str]) -> None:
    with naive_cluster(quorum=3, cures=cures) as cluster:
        follower = cluster.followers[0]
        assert request(follower, "DELETE", "/delete/a")[0] == status
        assert request(follower, "POST", "/set", key="a", value="1")[0] == status
        assert data_of(follower) == data


def test_sends_after_the_response_are_dropped_without_their_cure(tmp_path: Path) -> None:
    path = tmp_path / "log"
    with path.open("w") as log, naive_cluster(quorum=0, delay_ms=LONG_DELAY_MS, log=log) as cluster:
        for key in "abc":
            request(cluster.url, "POST", "/set", key=key, value="1")
        wait_until(lambda: "\n" in path.read_text(), "a dropped send")
        dropped = re.match(r"(\d+): (\w) version 1 was never sent", path.read_text())
        assert dropped
        assert dropped[2] not in data_of(f"http://127.0.0.1:{dropped[1]}")


def test_sends_after_the_response_arrive_with_their_cure() -> None:
    with naive_cluster(quorum=0, cures=["KEEP_SENDING"]) as cluster:
        request(cluster.url, "POST", "/set", key="a", value="1")
        wait_until(lambda: all(data_of(url) == {"a": "1"} for url in cluster.followers), "every copy")


def test_with_all_cures_the_replicas_agree_after_concurrent_puts_and_deletes() -> None:
    def change(number: int) -> int:
        if number % 3 == 0:
            return request(cluster.url, "DELETE", f"/delete/key%20{number % 4}")[0]
        return request(cluster.url, "POST", "/set", key=f"key {number % 4}", value=number)[0]

    with naive_cluster(quorum=FOLLOWERS, cures=CURES) as cluster, ThreadPoolExecutor(24) as pool:
        assert set(pool.map(change, range(24))) == {200}
        assert [data_of(url) for url in cluster.followers] == [data_of(cluster.url)] * FOLLOWERS
        request(cluster.url, "POST", "/set", key="key 0", value="last")
        assert request(cluster.followers[0], "GET", "/get/key%200") == (200, {"value": "last"})
        request(cluster.url, "DELETE", "/delete/key%200")
        assert "key 0" not in data_of(cluster.followers[0])


def test_a_write_that_misses_its_quorum_fails() -> None:
    with naive_cluster(quorum=FOLLOWERS + 1, delay_ms=0, cures=CURES) as cluster:
        assert request(cluster.url, "POST", "/set", key="a")[0] == 400
        assert request(cluster.url, "POST", "/set", key="a", value="1")[0] == 503


def test_a_misspelt_switch_is_an_error() -> None:
    environment = os.environ | {"VERSIONS": "yes"}
    done = subprocess.run([sys.executable, SERVER], env=environment, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (1, "VERSIONS must be on or off, not 'yes'\n")


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("off", [tuple(CURES), *((cure,) for cure in CURES), ()], ids=str)
def test_the_check_finds_exactly_the_defects_whose_cures_are_off(
    off: tuple[str, ...], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with naive_cluster(quorum=3, delay_ms=LONG_DELAY_MS, cures=CURES.keys() - off) as cluster:
        settings = ["--write-quorum=3", f"--max-delay-ms={LONG_DELAY_MS}", f"--out={tmp_path}"]
        exit_code = main(["check", *cluster.where, *settings])
    shown = capsys.readouterr().out
    assert set(re.findall(r"(?m)^FAIL ([\w ]+):", shown)) == {CURES[cure] for cure in off}, shown
    assert exit_code == (EXIT_VIOLATION if off else 0), shown


@pytest.mark.parametrize("shell", ["bash", "zsh"])
def test_the_guide_shows_the_race_and_its_fix(shell: str, tmp_path: Path) -> None:
    if not (shutil.which(shell) and shutil.which("curl")):
        pytest.skip(f"needs {shell} and curl")
    (race, applied), (fix, ignored) = shell_examples(marked_part("docs/teach.md", "race"))
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    terminal = Terminal(tmp_path)
    terminal.shell = shell
    output = terminal.run(f"exec 2>&1\n{race}echo fixed\n{fix}", exit_code=128 + signal.SIGTERM)
    before, after = output.split("fixed\n")
    raced, fixed = (re.findall(r'"shade (\d+)"', part) for part in (before, after))
    assert len(raced) == len(fixed) == FOLLOWERS + 1, output
    assert len(set(raced)) > 1, output
    assert len(set(fixed)) == 1, output
    assert shows(before, applied)
    assert shows(after, ignored)
