"""`retinue check` on running servers: its options, and its output for people and graders."""

import json
import re
from html.parser import HTMLParser
from pathlib import Path
from xml.etree import ElementTree

import pytest

from retinue.cli import main
from retinue.errors import EXIT_FAILED, EXIT_USAGE, EXIT_VIOLATION
from retinue.lab.grader import graders, page, screen
from retinue.lab.grader.probes.defects import DEFECTS
from retinue.lab.grader.probes.findings import Grid, Mark, ProbeOutcome, ProbeResult, Timeline
from retinue.lab.grader.result import Checked
from tests.lab.grader import variants
from tests.lab.grader.processes import running
from tests.lab.serving import serving

UNUSED = "http://127.0.0.1:1"
HOSTILE = '<script>alert(1)</script>"><img src=x>\x1b[2J\x00\x9b\u202e]]>'


class Tags(HTMLParser):
    def __init__(self, text):
        super().__init__()
        self.names = set()
        self.feed(text)

    def handle_starttag(self, tag, attrs):
        self.names.add(tag)


def is_text(text):
    return all(char.isprintable() or char == "\n" for char in text)


@pytest.mark.main
def test_a_running_server(tmp_path, capsys):
    variant = variants.draw(7, "follower takes writes").with_hostility("markup")
    files = {name: tmp_path / name for name in ("json", "junit")}
    with running(variant, 3, 100) as where:
        options = [f"--dialect={variant.dialect}", f"--out={tmp_path}", *(f"--{n}={f}" for n, f in files.items())]
        assert main(["check", *where, *options]) == EXIT_VIOLATION
    shown = capsys.readouterr()
    [line] = re.findall(r"(?m)^(?:FAIL|NOTE).*", shown.out)
    assert re.fullmatch(r"FAIL follower takes writes: a write sent to follower5 .*\. Usually: .*role\.", line)
    assert "discovering the API" in shown.err
    assert is_text(shown.out + shown.err)
    [project] = json.loads(files["json"].read_text())["projects"]
    assert project["faults"] == ["follower takes writes"]
    assert [probe["fault"] for probe in project["probes"]] == list(DEFECTS)
    suite = ElementTree.parse(files["junit"]).getroot()
    assert (suite.get("tests"), suite.get("failures"), suite.get("errors")) == (str(len(DEFECTS)), "1", "0")
    report = Path(project["report"]).read_text()
    assert DEFECTS["follower takes writes"].cure.replace("'", "&#39;") in report
    assert "curl -s" in report
    reason = re.search(r"probes in .* (\d+) skipped.*\n(\d+ of the \1 skipped probes say) .needs control", shown.out)
    assert reason[2] in report.partition("<section")[0]
    assert not Tags(report).names & {"script", "img"}


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault", [None, "lost sends", "old value wins", "sends one by one", "waits for all", "sends queue in a pool"]
)
def test_the_probes_that_need_no_control(fault, tmp_path, capsys):
    variant = variants.draw(11).with_fault(fault) if fault else variants.draw(11)
    with running(variant, 3, 800) as where:
        stated = ["--write-quorum=3", "--max-delay-ms=800", f"--dialect={variant.dialect}"]
        main(["check", *where, *stated, "--json", f"--out={tmp_path}"])
    [project] = json.loads(capsys.readouterr().out)["projects"]
    evidence = [probe["evidence"] for probe in project["probes"] if probe["fault"] in (fault, *project["faults"])]
    assert project["faults"] == ([fault] if fault else []), evidence


def test_a_server_without_the_api_is_not_accused(capsys):
    with serving({"GET /": lambda *_: (200, "hello")}) as url:
        assert main(["check", f"--url={url}", f"--followers={url}"]) == EXIT_FAILED
    shown = capsys.readouterr()
    assert shown.out == ""
    assert re.search(r"Tried \d+ writes .* --dialect", shown.err)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ([], "Give either a project's folder"),
        (["x", f"--url={UNUSED}"], "Give either a project's folder"),
        (["x", "--write-quorum=2"], "--write-quorum is about a running server"),
        ([f"--url={UNUSED}"], "give the followers' addresses"),
        ([f"--url={UNUSED}", "--followers=5"], "give the followers' addresses"),
        ([f"--url={UNUSED}", f"--followers={UNUSED}", "--write-quorum=2"], "above the number of followers"),
        ([f"--url={UNUSED}", f"--followers={UNUSED}", "--plot"], "add --write-quorum"),
        ([f"--url={UNUSED}", f"--followers={UNUSED}", "--dialect=x"], "is not known"),
        (["x", "--junit=/no/such/file.xml"], "cannot be written"),
    ],
)
def test_bad_options(words, message, capsys):
    assert main(["check", *words]) == EXIT_USAGE
    assert message in capsys.readouterr().err


@pytest.mark.parametrize("option", ["--json", "--junit", "--csv"])
def test_an_output_replaces_only_an_earlier_one(option, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("PATH", str(tmp_path))
    file = tmp_path / "grades"
    file.write_text("project,result,grade\nann,pass,10\n")
    assert main(["check", str(tmp_path), f"{option}={file}"]) == EXIT_USAGE
    assert "name another file, or delete it first" in capsys.readouterr().err
    assert file.read_text().endswith("ann,pass,10\n")

    as_text = {"--json": graders.as_json, "--junit": graders.as_junit, "--csv": graders.as_csv}[option]
    for earlier in "", as_text([]), as_text([Checked(name="ann")]):
        file.write_bytes(earlier.encode())
        main(["check", str(tmp_path), f"{option}={file}"])
        assert "needs Docker" in capsys.readouterr().err


@pytest.mark.slow
def test_plot_draws_both_analyses(tmp_path):
    variant = variants.draw(7)
    with running(variant, 3, 100) as where:
        options = [f"--dialect={variant.dialect}", "--write-quorum=3", "--max-delay-ms=100", f"--out={tmp_path}"]
        assert main(["check", *where, *options, "--plot"]) == 0
    assert {file.name for file in tmp_path.rglob("*.png")} == {"latency.png", "replicas.png"}


def test_without_docker_there_is_another_way(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("PATH", str(tmp_path))
    assert main(["check", "--json", str(tmp_path)]) == EXIT_USAGE
    assert re.search("needs Docker.*give --url and --followers", json.loads(capsys.readouterr().out)["detail"])


def test_foreign_text_stays_text(tmp_path, capsys):
    pictures = [
        Grid(HOSTILE, [HOSTILE], {HOSTILE: [(HOSTILE, "bad")]}),
        Timeline(HOSTILE, {HOSTILE: [Mark(5, "good")]}),
    ]
    findings = [
        ProbeResult(name, ProbeOutcome.FOUND, HOSTILE, picture, [HOSTILE])
        for name, picture in zip(DEFECTS, pictures, strict=False)
    ]
    results = [
        Checked(name=HOSTILE, about={"API": HOSTILE}, findings=findings),
        Checked(name=HOSTILE, error=HOSTILE, error_code=EXIT_FAILED),
    ]
    screen.print_wrapped(screen.screen_of(results[0]))
    report = page.write_report(tmp_path, results).read_text()
    texts = [capsys.readouterr().out, *screen.table_of(results), graders.as_json(results), graders.as_junit(results)]
    assert all(map(is_text, [*texts, report]))
    assert Tags(report).names >= {"svg", "table"}
    assert not Tags(report).names & {"script", "img"}
    assert json.loads(graders.as_json(results))["projects"][1]["error"] == HOSTILE
    assert [suite.get("errors") for suite in ElementTree.fromstring(graders.as_junit(results))] == ["0", "1"]


def test_every_fault_has_a_switch():
    assert {*DEFECTS} == {*variants.FAULTS}
    assert {name for name, fault in DEFECTS.items() if not fault.is_demanded} == {*variants.NOTES}
