"""What the report of `./run.sh perf` shows before anything is unfolded."""

from playwright.sync_api import expect

from retinue.lab.experiments.quorum import AT_ONCE, SETTLED, Quorum, QuorumSettings
from retinue.lab.reports.page import write_report
from tests.lab.experiments.test_quorum import replica, write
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
    expect(page.locator("td:visible")).to_have_text(["1", *["1,200"] * 4, "1"])
    assert page.locator(".wide:visible").evaluate("table => table.scrollWidth <= table.clientWidth")
    assert page.evaluate("document.documentElement.scrollWidth") <= 390
