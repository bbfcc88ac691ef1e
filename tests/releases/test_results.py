"""Results of the laboratory, saved by each release, are reported, listed and compared by today's code."""

import json
import tarfile
from pathlib import Path

import pytest

from retinue import cli
from retinue.lab.experiments.key_figures import key_figures
from retinue.lab.experiments.legacy import restore
from retinue.lab.reports.folder import read_record
from tests.releases.recorded import FORMAT_3, HERE, RELEASES, unpack


def runs_of(release: str) -> list[tuple[str, str]]:
    with tarfile.open(HERE / release / "results.tar.xz") as archive:
        return [(release, name.partition("/")[0]) for name in archive.getnames()]


RUNS = [run for release in RELEASES for run in runs_of(release)]
DRAWN = [(FORMAT_3, "faults"), (FORMAT_3, "throughput")]
ADDED_SETTINGS = {
    "quorum-naive": {"other_server": True},
    "faults-naive": {"other_server": True, "delay_known": False, "delivery": "unknown"},
}
"""What the migration adds to runs on another server, where the first releases did not save it."""


@pytest.mark.parametrize(("release", "name"), RUNS)
def test_the_samples_give_the_figures_and_verdicts_that_the_release_found(release, name, tmp_path: Path) -> None:
    folder = unpack(release, "results", tmp_path) / name
    saved, record = json.loads((folder / "results.json").read_text())["summary"], read_record(folder)
    experiment, settings, samples = restore(record)
    summary = experiment.report(settings, samples).summary
    assert len(summary.violations) == len(saved["violations"])
    for question, verdict in saved.get("verdicts", {}).items():
        assert summary.verdicts[question].answer == verdict["answer"]
    if "key_figures" in saved:
        assert key_figures(record.experiment, settings, samples) == pytest.approx(saved["key_figures"])


@pytest.mark.parametrize(
    ("release", "name"), [run if run in DRAWN else pytest.param(*run, marks=pytest.mark.slow) for run in RUNS]
)
def test_a_report_is_made_again_and_keeps_the_samples(release: str, name: str, tmp_path: Path) -> None:
    file = unpack(release, "results", tmp_path) / name / "results.json"
    before = json.loads(file.read_text())
    assert cli.main(["lab", "report", str(file.parent)]) == (7 if before["summary"]["violations"] else 0)
    after = json.loads(file.read_text())
    assert after["samples"] == before["samples"]
    assert after["settings"] == ADDED_SETTINGS.get(name, {}) | before["settings"]
    assert after.keys() >= before.keys()
    assert after["summary"].keys() >= before["summary"].keys() - {"reading"}
    assert after["summary"]["analyses"], "they have the sentences that `reading` had"
    assert after["summary"]["key_figures"]
    assert "<img" in (file.parent / "report.html").read_text()


def test_runs_of_two_releases_are_listed_and_compared(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    first, last = (unpack(release, "results", tmp_path / release) for release in (FORMAT_3, "e345ee1"))
    assert cli.main(["lab", "list", "--out", str(first), "--json"]) == 0
    assert "cannot be read" not in {run["state"] for run in json.loads(capsys.readouterr().out)["runs"]}
    runs = [str(folder / "consistency") for folder in (first, last)]
    assert cli.main(["lab", "compare", *runs, "--out", str(tmp_path), "--json"]) == 0
    assert "missing A" in json.loads(capsys.readouterr().out)["tables"][0]["columns"]
