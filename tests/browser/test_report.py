"""What the reports show on a phone, and in print."""

import pytest
from playwright.sync_api import expect

from retinue.lab.experiments.quorum import AT_ONCE, SETTLED, Quorum, QuorumSettings
from retinue.lab.grader import page as check_page
from retinue.lab.grader.probes.findings import Grid, Mark, ProbeOutcome, ProbeResult, Timeline
from retinue.lab.grader.result import Checked
from retinue.lab.reports.figures import DPI
from retinue.lab.reports.page import write_report
from tests.lab.experiments.test_quorum import CLASSIC, replica, write
from tests.lab.experiments.test_quorum_race import put
from tests.lab.reports.test_reports import record


def test_a_phone_shows_the_workload_the_answers_and_a_whole_short_table(tmp_path, open_page):
    samples = [write(1, 1200.0), write(1, 5000.0, outcome="unknown"), replica(1, AT_ONCE), replica(1, SETTLED)]
    summary, plots = Quorum().report(QuorumSettings(), samples)
    write_report(tmp_path, record(summary=summary), plots)
    page = open_page((tmp_path / "report.html").as_uri(), width=390, height=844).page
    expect(page.get_by_text("100 writes to 10 keys, 10 at a time")).to_be_in_viewport()
    expect(page.locator("h2 + p strong")).to_contain_text(["1,200.0 ms at quorum 1, but 1 of 2 writes failed.", "Yes"])
    expect(page.locator("img:visible")).to_have_count(2)
    expect(page.locator("figcaption:visible")).to_have_count(0)
    latencies = [f"1200 ({theory})" for theory in (167, 129, 451, 602)]
    expect(page.locator("td:visible")).to_have_text(["1", *latencies, "0", "1"])
    assert page.locator(".wide:visible").evaluate("table => table.scrollWidth <= table.clientWidth")
    assert page.evaluate("document.documentElement.scrollWidth") <= 390


A4_TEXT_PIXELS = 642
"""The width of A4 inside margins of 2 cm. Letter is wider."""
NINE_POINTS_PIXELS = 12
PLOT_LABEL_PIXELS = 10 * DPI / 72

MEASURE_PRINT = """() => {
  const shown = [...document.body.querySelectorAll("*")].filter((element) => element.getClientRects().length);
  const hasText = (element) => [...element.childNodes].some((node) => node.nodeType === 3 && node.data.trim());
  const scale = (element) => element.getScreenCTM?.().a ?? 1;
  return {
    smallest: Math.min(...shown.filter(hasText).map((e) => parseFloat(getComputedStyle(e).fontSize) * scale(e))),
    plotScale: Math.min(1, ...[...document.images].map((image) => image.width / image.naturalWidth)),
    right: Math.max(document.documentElement.scrollWidth, ...shown.map((e) => e.getBoundingClientRect().right)),
    clipped: shown.filter((e) => e.matches("pre, .wide") && e.scrollWidth > e.clientWidth).map((e) => e.innerText),
  };
}"""


def printed(open_page, file):
    page = open_page(file.as_uri(), width=A4_TEXT_PIXELS).page
    page.emulate_media(media="print")
    measured = page.evaluate(MEASURE_PRINT)
    assert measured["smallest"] >= NINE_POINTS_PIXELS
    assert measured["plotScale"] * PLOT_LABEL_PIXELS >= NINE_POINTS_PIXELS
    assert measured["right"] <= A4_TEXT_PIXELS, "the browser would shrink all pages, or cut this off"
    assert measured["clipped"] == []
    return page


def test_the_printed_report_of_perf_is_whole_and_has_nine_points(tmp_path, open_page):
    writes = [put(1, [100, 9000, 1, 1, 1]), put(2, [700, 200, 1, 1, 1])]
    summary, plots = Quorum().report(CLASSIC, [*writes, replica(1, AT_ONCE), replica(1, SETTLED)])
    long_url = "http://" + "leader." * 30
    write_report(tmp_path, record(summary=summary, target=long_url, command=f"retinue lab --url {long_url}"), plots)
    page = printed(open_page, tmp_path / "report.html")
    assert set(summary.tables[0].columns) <= set(page.locator("th:visible").all_inner_texts())
    expect(page.locator("img:visible")).to_have_count(4)
    table, replicas = page.get_by_text("Write latency by write quorum, in ms"), page.locator("h2").nth(1)
    assert table.bounding_box()["y"] < replicas.bounding_box()["y"], "the latencies stand with their analysis"


def test_a_phone_shows_the_names_in_a_grid_on_one_line(tmp_path, open_page):
    grid = Grid("Keys.", [f"key {number}" for number in range(1, 13)], {"follower1": [("none", "bad")] * 12})
    findings = [ProbeResult("lost sends", ProbeOutcome.FOUND, "it lost them", grid, ["curl"])]
    file = check_page.write_report(tmp_path, [Checked(name="ann", findings=findings)])
    page = open_page(file.as_uri(), width=340, height=844).page
    heights = page.locator(".grid tr").evaluate_all("rows => rows.map((row) => row.offsetHeight)")
    assert max(heights) < 1.2 * min(heights)
    assert page.evaluate("document.documentElement.scrollWidth") <= 340


@pytest.mark.parametrize("projects", [1, 3])
def test_the_printed_report_of_check_is_whole_and_has_nine_points(tmp_path, open_page, projects):
    node = "semi-synchronous-replication-follower-1"
    grid = Grid("Keys.", [f"key {number}" for number in range(12)], {node: [("none", "bad")] * 12})
    timeline = Timeline("Sends.", {node: [Mark(900.0, "good")]})
    command = "curl -s " + "http://127.0.0.1:8101/get/" * 9
    findings = [
        ProbeResult(name, ProbeOutcome.FOUND, f"it got {command}", picture, [command])
        for name, picture in (("lost sends", grid), ("sends one by one", timeline))
    ]
    results = [Checked(name="submissions/" + "team_" * 20, findings=findings)] * projects
    page = printed(open_page, check_page.write_report(tmp_path, results))
    expect(page.locator("td.bad")).to_have_count(12 * projects)
    expect(page.locator("td.bad").first).to_have_css("color", "rgb(184, 58, 0)")
