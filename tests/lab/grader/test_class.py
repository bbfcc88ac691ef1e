"""Several projects: what a second run skips, each project's folder, grading, and the table.

No engine is at hand here, so a project that would have to be measured shows as not checked.
"""

import csv
import io
import json
import os
import re
from pathlib import Path
from xml.etree import ElementTree

import pytest

from retinue.cli import main
from retinue.errors import EXIT_FAILED, EXIT_UNDECIDED, EXIT_USAGE, EXIT_VIOLATION
from retinue.lab.grader import graders, handout, page, records, screen
from retinue.lab.grader.batch import CheckPlan, ClassCheck
from retinue.lab.grader.compose.stack import Options
from retinue.lab.grader.grading import Grading, grading_of
from retinue.lab.grader.probes.defects import DEFECTS
from retinue.lab.grader.probes.findings import Grid, Mark, ProbeOutcome, ProbeResult, Timeline
from retinue.lab.grader.result import Checked, DrawnPlot
from retinue.lab.results import ResultTable

ADVICE = "give --quorum-variable"


def measured(found=(), undecided=(), name="", **fields):
    pictures = [Grid("grid", ["a"], {"f1": [("1", "bad")]}), Timeline("timeline", {"f1": [Mark(5.0, "good")]})]
    findings = {fault: ProbeResult(fault, ProbeOutcome.OK, "fine") for fault in DEFECTS}
    findings |= {
        fault: ProbeResult(fault, ProbeOutcome.FOUND, "seen", pictures[n % 2]) for n, fault in enumerate(found)
    }
    findings |= {fault: ProbeResult(fault, ProbeOutcome.UNDECIDED, "unclear", advice=ADVICE) for fault in undecided}
    return Checked(name=name, compose_file="exercise/compose.yaml", findings=[*findings.values()], **fields)


def finish(name, checked, run="20260101T000000Z-check"):
    """Leave what a run leaves that has measured this project."""
    Path(name).mkdir(parents=True, exist_ok=True)
    Path(name, "server.py").write_text("pass")
    Path("results", run).mkdir(parents=True, exist_ok=True)
    batch = ClassCheck([], CheckPlan(Options(), None, False, Grading(), Path("results")), Path)
    records.save(Path("results", run), batch._fingerprint(Path(name)), checked)


@pytest.fixture(autouse=True)
def in_a_class(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    finish("ann", measured(logs={"leader": "ann's \x1b[32mlog\x1b[0m\x1b[2J\n"}))
    finish("bob", measured(["lost sends", "versions restart"], logs={"leader": "bob's log"}))
    finish("cy", measured(undecided=["quorum ignored"]))


@pytest.fixture
def check(capsys):
    def run(*words):
        code = main(["check", *words, "--json"])
        return code, json.loads(capsys.readouterr().out)["projects"]

    return run


def rows_of(text):
    return list(csv.DictReader(io.StringIO(text.removeprefix("\ufeff"), newline="")))


def test_a_project_gets_a_folder_with_nothing_of_the_others(check, tmp_path):
    code, [ann, bob] = check(str(tmp_path / "ann"), "bob")
    assert (code, ann["reused"], bob["faults"]) == (EXIT_VIOLATION, True, ["lost sends"])
    folder = Path(ann["folder"])
    assert folder == Path(ann["report"]).parent / "projects" / "ann"
    files = {str(file.relative_to(folder)): file.read_text() for file in folder.rglob("*") if file.is_file()}
    assert sorted(files) == ["logs/leader.log", "report.html", "report.json"]
    assert files["logs/leader.log"] == "ann's log\\x1b[2J\n"
    assert not re.search(rf"bob|{re.escape(str(tmp_path))}|-check\b", " ".join(files.values()))
    assert 'href="projects/bob/report.html"' in Path(ann["report"]).read_text()


@pytest.mark.parametrize(
    ("change", "is_reused"),
    [
        (lambda: Path("ann/server.py").write_text("PASS"), False),
        (lambda: Path("ann/server.py").rename("ann/other.py"), False),
        (lambda: Path("ann/server.py").chmod(0o755), False),
        (lambda: Path("ann/.env").touch(), False),
        (lambda: Path("ann/link").symlink_to("nowhere"), False),
        (lambda: os.mkfifo("ann/pipe"), False),
        (lambda: os.utime("ann/server.py", (1, 1)), True),
        (lambda: Path("ann/.git").mkdir(), True),
    ],
)
def test_a_changed_project_is_measured_again(check, change, is_reused):
    change()
    code, [ann, cy] = check("ann", "cy")
    assert (ann["reused"], cy["reused"]) == (is_reused, True)
    if not is_reused:
        assert (code, ann["result"], ann["folder"]) == (EXIT_FAILED, "error", None)
        assert re.match("Not checked.*needs Docker", ann["error"])


@pytest.mark.parametrize("option", ["--leader=a", "--quorum-variable=Q", "--dialect=set", "--again", "--out=other"])
def test_other_options_need_a_new_measurement(option, capsys):
    assert main(["check", "ann", "cy", option]) == EXIT_USAGE
    assert "needs Docker" in capsys.readouterr().err


def test_the_latest_whole_measurement_counts(check):
    finish("ann", measured(["waits for all"], measured_at=2.0), "20250101T000000Z-check")
    finish("ann", measured(measured_at=3.0), "20270101T000000Z-check")
    [damaged] = Path("results/20270101T000000Z-check/.finished").iterdir()
    for text in (damaged.read_text()[:-9], "[]", '{"findings": [1]}'):
        damaged.write_text(text)
        assert check("ann", "cy", "--allow-unsafe", "--build-timeout=5")[1][0]["faults"] == ["waits for all"]


def test_a_copy_of_a_project_is_not_that_project(check):
    Path("dee").mkdir()
    Path("dee/server.py").write_text("pass")
    assert [each["reused"] for each in check("ann", "dee")[1]] == [True, False]


def test_a_star_may_name_the_results_and_other_files(check):
    Path("grades.csv").touch()
    projects = check(*sorted(path.name for path in Path().iterdir()))[1]
    assert [each["name"] for each in projects if each["reused"]] == ["ann", "bob", "cy"]
    assert (len(projects), Path(projects[0]["report"]).parts[0]) == (4, "results")


def test_a_measurement_is_kept_whole():
    table = ResultTable(title="quorums", columns=["quorum", "mean"], rows=[[1, 2.0], [2, None]])
    checked = measured(["lost sends", "waits for all"], ["leader counted"], "x", tables=[table], about={"a": "\udcff"})
    checked.plots = [DrawnPlot("latency", "caption", b"\x89PNG\xff")]
    records.save(Path("results/20260101T000000Z-check"), "key", checked)
    assert records.find(Path("results"), "key", "x") == checked


@pytest.mark.parametrize(
    ("paths", "names"),
    [
        (["a/ann", "b/bob/"], ["ann", "bob"]),
        (["ann/lab", "bob/lab", "cy/work"], ["ann-lab", "bob-lab", "cy-work"]),
        (["Ann", "ann", "./ann", "ann-2"], ["Ann", "ann-2", "ann-3", "ann-2-2"]),
        (
            ["ann/server.py", "Jürgen M_1", "..a\n:\udcff", "...", "x" * 300],
            ["ann", "Jürgen M_1", "a___", "project", "x" * 60],
        ),
    ],
)
def test_folder_names(paths, names):
    assert handout.folder_names([*map(Path, paths)]) == names


def test_the_graders_paths_are_removed(tmp_path):
    text = f"{tmp_path}/ann/app.py, {tmp_path}/ann. {tmp_path}/anna, {handout.__file__}, /tmp/x, /app/main.py"
    checked = records.with_texts(measured(error=text, logs={"build": text}), handout.path_remover(Path("ann")))
    assert checked.error == checked.logs["build"]
    assert checked.error == "./app.py, .. ../anna, retinue/lab/grader/handout.py, /tmp/x, /app/main.py"


# --- grading ---


@pytest.mark.parametrize(
    ("words", "code", "results"),
    [
        ([], EXIT_VIOLATION, "pass FAIL undecided"),
        (["--strict"], EXIT_VIOLATION, "pass FAIL undecided"),
        (["--ignore=Lost-Sends"], 0, "pass pass undecided"),
        (["--ignore=lost sends", "--strict"], EXIT_UNDECIDED, "pass pass undecided"),
        (["--ignore=lost sends, quorum_ignored", "--strict"], 0, "pass pass pass"),
        (["--ignore=lost sends", "--fail=versions restart"], EXIT_VIOLATION, "pass FAIL undecided"),
        (["--ignore=all", "--fail=waits for all", "--strict"], 0, "pass pass pass"),
        (["--ignore=lost sends", "--ignore=quorum ignored", "--fail=all"], EXIT_VIOLATION, "pass FAIL pass"),
    ],
)
def test_grading_needs_no_new_measurement(check, words, code, results):
    exit_code, projects = check("ann", "bob", "cy", *words, "--junit=junit.xml")
    assert (exit_code, [each["result"] for each in projects]) == (code, results.split())
    assert ElementTree.parse("junit.xml").getroot().get("failures") == str(results.count("FAIL"))
    [own] = json.loads(Path(projects[1]["folder"], "report.json").read_text())["projects"]
    assert own["faults"] == projects[1]["faults"]
    assert {p["fault"] for p in own["probes"] if (p["severity"], p["verdict"]) == ("FAIL", "found")} == {*own["faults"]}


def test_an_error_comes_before_undecided(check):
    assert check("cy", "missing", "--strict")[0] == EXIT_FAILED


def test_ignoring_that_writes_fail_gives_no_pass():
    checked = measured(["writes fail"], grading=grading_of([], ["writes fail"], True))
    checked.findings[1:] = [ProbeResult(each.fault, ProbeOutcome.SKIPPED, "no write") for each in checked.findings[1:]]
    assert (checked.result, checked.exit_code) == ("undecided", EXIT_UNDECIDED)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (
            ["--fail=lost send"],
            '--fail: "lost send" is no defect. Did you mean "lost sends"? Choose from: writes fail,',
        ),
        (["--ignore="], '--ignore: "" is no defect. Choose from'),
        (["--fail=lost sends", "--ignore=lost-sends"], '"lost sends" is in both'),
        (["--csv=no/such.csv"], "cannot be written"),
    ],
)
def test_bad_grading(words, message, capsys):
    assert main(["check", "ann", "bob", *words]) == EXIT_USAGE
    assert message in capsys.readouterr().err


# --- output ---


def test_the_table_shows_what_is_undecided(capsys):
    main(["check", "ann", "bob", "cy", "--csv=copy.csv"])
    shown = capsys.readouterr().out
    assert re.search(rf"(?m)^ +cy +undecided +0 +1 +whether {DEFECTS['quorum ignored'].expected}$", shown)
    assert f"Undecided in cy: {ADVICE}." in shown
    table = Path(re.search("Table: (.*)", shown)[1]).read_bytes()
    assert table == Path("copy.csv").read_bytes()
    _, bob, cy = rows_of(table.decode())
    assert (bob["faults"], bob["notes"], bob[DEFECTS["lost sends"].expected]) == (
        "lost sends",
        "versions restart",
        "FAIL",
    )
    assert (cy["result"], cy["undecided"], cy["folder"]) == ("undecided", "quorum ignored", "cy")


@pytest.mark.parametrize(
    ("text", "cell"),
    [
        *((text, f"'{text}") for text in ("=1+1", "+1", "-1", "@SUM(A1)", " =1", "\uff1d1")),
        ("a;=1", "a;'=1"),
        ("\t=1\x1b\udcff", "\\t=1\\x1b\\udcff"),
        ('Jürgen "J", a-b', 'Jürgen "J", a-b'),
    ],
)
def test_text_stays_text_in_a_spreadsheet(text, cell):
    table = graders.as_csv([Checked(name=text, error=text)])
    [row] = rows_of(table)
    assert (row["project"], row["error"], table.encode()[:3]) == (cell, cell, b"\xef\xbb\xbf")


def test_every_output_has_the_file_the_quote_the_cure_and_the_advice(tmp_path):
    checked = measured(["waits for all", "versions restart"], ["quorum ignored"], "x")
    fault = DEFECTS["waits for all"]
    terminal, html = "\n".join(screen.screen_of(checked)), page.write_report(tmp_path, [checked]).read_text()
    for text in (terminal, html, graders.as_json([checked])):
        for phrase in ("exercise/compose.yaml", fault.quote, fault.cure, ADVICE, DEFECTS["quorum ignored"].expected):
            assert phrase in text
    assert "writes fail" not in html
    checked.grading = grading_of(["versions restart"], [], False)
    assert re.search(r"FAIL versions restart.*\n +The exercise allows it", "\n".join(screen.screen_of(checked)))
