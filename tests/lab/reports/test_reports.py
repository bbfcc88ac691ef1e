"""The run folder: files that round-trip, and a self-contained page."""

import base64
import csv
import io
import re
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import msgspec
import pytest

from retinue.errors import SettingsError
from retinue.lab import results
from retinue.lab.experiments.quorum import WRITE, QuorumSample, QuorumSettings
from retinue.lab.reports import folder, page, text
from retinue.lab.reports.figures import Panel, PlotSeries, new_figure, plot
from retinue.lab.results import NO, UNDECIDED, YES, Analysis, Plot, ResultTable, RunSummary, Verdict

EVIL = "</pre><script>alert(1)</script>\x1b[31m"
FINE = [Analysis("How was it?", "made", "It was fine.")]
SAMPLES = [
    QuorumSample(kind=WRITE, quorum=1, begun_ms=0.5, latency_ms=2.0, acked_by=["a", "b"], acked_ms=[1.0, 2.0]),
    QuorumSample(kind=WRITE, quorum=1, begun_ms=1.0, latency_ms=3.0, drawn_ms=1.5, detail='said "no", twice'),
]


def record(**changes: Any) -> folder.RunRecord:
    fields: dict[str, Any] = {
        "experiment": "quorum",
        "title": "A title",
        "question": "A question?",
        "command": "retinue lab quorum",
        "settings": msgspec.to_builtins(QuorumSettings(seed=1)),
        "seed": 1,
        "target": "6 nodes",
        "begun": folder.utc_now(),
        "ended": folder.utc_now(),
        "state": folder.COMPLETE,
        "samples": folder.as_table(QuorumSample, SAMPLES),
        "summary": RunSummary(tables=[], analyses=FINE),
        "versions": {"python": "3.11"},
        "host": {"cores": 2},
    }
    return folder.RunRecord(**(fields | changes))


class Page(HTMLParser):
    """Collects what a page refers to."""

    def __init__(self, content: str) -> None:
        super().__init__()
        self.tags: list[tuple[str, dict[str, str | None]]] = []
        self.feed(content)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append((tag, dict(attrs)))

    def all(self, tag: str) -> list[dict[str, str | None]]:
        return [attributes for name, attributes in self.tags if name == tag]


def test_a_record_is_read_as_it_was_written(tmp_path: Path) -> None:
    made = record()
    folder.write_record(tmp_path, made)
    read = folder.read_record(tmp_path)
    assert msgspec.to_builtins(read) == msgspec.json.decode(msgspec.json.encode(made))
    assert folder.from_table(QuorumSample, read.samples) == SAMPLES
    assert folder.settings_from(QuorumSettings, read.settings) == QuorumSettings(seed=1)
    assert sorted(file.name for file in tmp_path.iterdir()) == ["results.csv", "results.json"]


def test_the_csv_has_a_row_for_each_sample() -> None:
    rows = list(csv.DictReader(io.StringIO(folder.as_csv(record().samples).decode(), newline="")))
    assert [row["latency_ms"] for row in rows] == ["2.0", "3.0"]
    assert [row["acked_by"] for row in rows] == ["a b", ""]
    assert [row["drawn_ms"] for row in rows] == ["", "1.5"]
    assert rows[1]["detail"] == 'said "no", twice'


def test_no_run_gets_the_folder_of_another(tmp_path: Path) -> None:
    made = {folder.create(tmp_path / "results", "quorum") for _ in range(5)}
    assert len(made) == 5
    assert all(place.is_dir() and "-quorum" in place.name for place in made)


def test_an_unwritable_folder_is_reported_before_the_run(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.touch()
    for place in (file, file / "below", Path("/proc/nowhere")):
        with pytest.raises(SettingsError, match=f"--out={place}"):
            folder.create(place, "quorum")


def test_a_file_that_cannot_be_written_leaves_nothing_behind(tmp_path: Path) -> None:
    (tmp_path / "taken").mkdir()
    with pytest.raises(SettingsError, match="cannot be written"):
        folder.write_file(tmp_path, "taken", b"content")
    assert [file.name for file in tmp_path.iterdir()] == ["taken"]


def test_folders_without_a_run_give_clear_errors(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="lab list"):
        folder.read_record(tmp_path)
    (tmp_path / "results.json").write_text('{"experiment": "quorum"')
    with pytest.raises(SettingsError, match="not the result of a run"):
        folder.read_record(tmp_path)
    folder.write_record(tmp_path, record(format=99))
    with pytest.raises(SettingsError, match="format 99"):
        folder.read_record(tmp_path)


def test_samples_and_settings_of_another_version_give_clear_errors() -> None:
    with pytest.raises(SettingsError, match="samples are of another version"):
        folder.from_table(QuorumSample, folder.Samples(["kind"], [[3]]))
    with pytest.raises(SettingsError, match="settings are of another version"):
        folder.settings_from(QuorumSettings, {"writes": "many"})


def report(folder: Path, summary: RunSummary, **changes: Any) -> str:
    page.write_report(folder, record(summary=summary, **changes), [Plot("made", EVIL, new_figure(3, 2))])
    return (folder / "report.html").read_text()


def test_the_page_needs_nothing_but_itself(tmp_path: Path) -> None:
    found = Page(report(tmp_path, RunSummary(tables=[results.table("T", [{"a": 1}])], analyses=FINE)))
    assert [tag for tag in ("script", "iframe", "object", "form", "base", "a") if found.all(tag)] == []
    [policy] = [meta["content"] for meta in found.all("meta") if meta.get("http-equiv") == "Content-Security-Policy"]
    assert str(policy).startswith("default-src 'none'; img-src data:; style-src 'unsafe-inline'")
    [image] = found.all("img")
    content = base64.b64decode(str(image["src"]).removeprefix("data:image/png;base64,"))
    assert content == (tmp_path / "made.png").read_bytes()
    assert not any("open" in details for details in found.all("details")), "it opens with the plot"


def test_text_from_a_server_is_escaped(tmp_path: Path) -> None:
    table = ResultTable(title=EVIL, columns=[EVIL], rows=[[EVIL]], notes=[EVIL])
    evil = {"title": EVIL, "target": EVIL, "command": EVIL, "note": EVIL, "state": folder.FAILED, "host": {EVIL: EVIL}}
    html = report(tmp_path, RunSummary(tables=[table], workload=EVIL, violations=[EVIL]), **evil)
    assert Page(html).all("script") == []
    assert "\x1b" not in text.format_cells(table)[0][0]


def test_an_analysis_is_escaped_and_needs_no_plot(tmp_path: Path) -> None:
    found = Page(report(tmp_path, RunSummary(tables=[], analyses=[Analysis(EVIL, "absent", EVIL)])))
    assert (len(found.all("h2")), found.all("script")) == (1, [])


def test_an_empty_list_is_shown_as_what_it_means(tmp_path: Path) -> None:
    html = report(tmp_path, RunSummary(tables=[]))
    assert re.search(">distances_ms</td><td[^>]*>none<", html)
    assert re.search(">quorums</td><td[^>]*>default<", html)


def test_alerts_come_before_the_plot(tmp_path: Path) -> None:
    verdicts = {f"it_is_{answer}": Verdict(answer, f"Seen {answer}.") for answer in (YES, NO, UNDECIDED)}
    summary = RunSummary(tables=[], analyses=FINE, verdicts=verdicts, violations=["Key x was lost."])
    html = report(tmp_path, summary, state=folder.INTERRUPTED, note="interrupted after 3 % of the run.")
    above = html[: html.index("<img")]
    for message in ("3 % of the run", "Key x was lost.", "Seen no.", "Seen undecided."):
        assert message in above
    assert "Seen yes." not in above
    assert "Seen yes." in html


def test_numbers_of_a_column_have_as_many_decimals_as_its_largest_needs() -> None:
    table = ResultTable(
        title="T",
        columns=["a", "b (ms)", "c", "d"],
        rows=[[1, 2.345, 1234567.5, "x"], [12345, None, 1.0, None], [0, 0.1, 0.0, "y"]],
    )
    assert text.format_cells(table) == [
        ["1", "2.3", "1,234,568", "x"],
        ["12,345", "-", "1", "-"],
        ["0", "0.1", "0", "y"],
    ]
    assert text.lines_of(table) == [
        "T",
        "       a       b          c  d",
        "       1  2.3 ms  1,234,568  x",
        "  12,345       -          1  -",
        "       0  0.1 ms          0  y",
    ]


def test_a_run_prints_one_screen_of_80_columns_and_splits_no_number() -> None:
    columns = ["quorum", *(f"figure {number} (ms)" for number in range(20))]
    table = ResultTable(title="T", columns=columns, rows=[[quorum, *[1234.5] * 20] for quorum in range(99)])
    verdicts = {f"number_{number}": Verdict(NO, "Because of much. " * 20) for number in range(9)}
    summary = RunSummary(tables=[table], conclusion="It is so. " * 30, verdicts=verdicts, violations=["Lost. " * 40])
    lines = text.brief(summary, ["Report: here"], "interrupted")
    assert len(lines) <= 23
    assert max(map(len, lines)) <= 80
    assert set(lines[2].split()) == {"0", "1,234", "ms"}
    assert any(line.startswith("Violation") for line in lines)
    assert lines[-1] == "Report: here"


@pytest.mark.parametrize("count", [1, 2, 3, 4, 9])
@pytest.mark.parametrize("words", [1, 25, 40, 1000])
def test_a_printed_violation_ends_with_its_cause(count: int, words: int) -> None:
    table = ResultTable(title="T", columns=["quorum"], rows=[[quorum] for quorum in range(9)])
    violations = [f"fault {number}: {'evidence ' * words}: cause-{number}." for number in range(count)]
    lines = text.brief(RunSummary(tables=[table], violations=violations), ["Seed", "Report"])
    printed = " ".join(lines)
    shown = printed.count("Violation: ")
    assert shown >= min(count, 2)
    assert all(f"cause-{number}." in printed for number in range(shown))
    assert ("more findings" in printed) == (shown < count)
    assert len(lines) <= (18 if words == 1 else 23)
    assert max(map(len, lines)) <= 80


def test_theory_shows_where_only_one_quorum_was_measured() -> None:
    made_plot = plot("latency", "", Panel("", "quorum", "ms", [PlotSeries("mean", [(3, 114)], [(3, 104)])]))
    theory, _ = made_plot.figure.axes[0].lines
    assert theory.get_marker() == "_"


def test_a_long_title_wraps() -> None:
    subject, setup = "Write latency by write quorum:", "5 followers, random delay 0 to 200 ms, links in order"
    table = ResultTable(title=f"{subject} {setup}", columns=["quorum"], rows=[[1]])
    assert text.lines_of(table, 80)[:2] == [subject, setup]


def test_a_long_heading_and_a_large_legend_stay_inside_the_plot() -> None:
    heading = "Write latency by write quorum, lognormal delay from 0 ms, about twice the median 1000 ms, links in order"
    series = [PlotSeries(f"quorum {quorum}", [(quorum, 1000)]) for quorum in range(1, 13)]
    figure = plot("latency", "", Panel(heading, "quorum", "ms", series)).figure
    figure.draw_without_rendering()
    assert all(figure.bbox_inches.contains(*corner) for corner in figure.get_tightbbox().corners())


def test_the_workload_names_no_more_keys_or_clients_than_writes() -> None:
    assert "3 writes to 3 keys, 3 at a time, with 2 clients reading" in QuorumSettings(writes=3, readers=2).workload
