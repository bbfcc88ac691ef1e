"""The report of quorum advice: its answer and its plot."""

from pathlib import Path
from typing import Any

import msgspec
import pytest

from retinue.lab.advice.probes import NEVER_MS, Choice, every_quorum
from retinue.lab.advice.quorums import advice_from
from retinue.lab.advice.report import answer_of, plot_of, write_report
from tests.lab.advice.test_quorums import PROBED
from tests.lab.plots import assert_readable

FIGURES = "it survives 1 loss, and half of the probes took at most 11 ms"
BY_SIZE = [Choice(1, 3, [11.0]), Choice(2, 5, [])]


@pytest.mark.parametrize(
    ("changes", "answer"),
    [
        ({}, f"Keep quorum 1: {FIGURES} (Wait for 1: “quorum = 1”)."),
        ({"write_quorum": None}, f"Use quorum 1: {FIGURES} (Wait for 1: “quorum = 1”)."),
        (
            {"settings": (), "withheld": "Why."},
            f"No setting is suggested for quorum 1, for the reason above; {FIGURES}.",
        ),
        ({"configured": 2}, "No setting is suggested: probes timed out at quorum 2, so writes would stall too."),
        ({"configured": 3}, "No setting is suggested: the configured quorum 3 needs more than the 2 replicas found."),
        ({"choices": BY_SIZE}, f"The quorum cannot be set, and is 1 with 3 members: {FIGURES}."),
    ],
)
def test_the_answer_names_a_setting_only_if_it_is_safe(changes: dict[str, Any], answer: str) -> None:
    assert answer_of(advice_from(msgspec.structs.replace(PROBED, **changes))) == answer


def test_the_page_opens_with_the_answer_and_shows_the_settings(tmp_path: Path) -> None:
    advice = advice_from(PROBED)
    html = write_report(tmp_path, advice).read_text()
    assert answer_of(advice) in html[: html.index("<img")]
    assert "<details open><summary>How to change it" in html


def test_the_reason_for_a_quorum_follows_the_answer(tmp_path: Path) -> None:
    advice = advice_from(msgspec.structs.replace(PROBED, settings=[*PROBED.settings] * 2))
    html = write_report(tmp_path, advice).read_text()
    assert f"<p>{advice.reason}" in html
    assert "all the lines to copy.</p>" in html


def test_the_plot_labels_each_quorum_with_its_fault_tolerance_and_latency() -> None:
    plot = plot_of(advice_from(msgspec.structs.replace(PROBED, write_quorum=0)))
    assert [text.get_text() for text in plot.figure.axes[0].texts] == [
        "Quorum 0 (now): survives no loss",
        "waits for no replica",
        "half within 1 ms, 95 % within 1 ms",
        "Quorum 1 (suggested): survives 1 loss",
        "waits for near",
        "half within 11 ms, 95 % within 20 ms",
        "Quorum 2: survives 2 losses",
        "waits for far too",
        "half within 39 ms, but some not within 2 s",
    ]
    assert_readable(plot)


def test_long_names_stay_inside_the_plot() -> None:
    host = "redis-replicas-0.redis-headless.production.svc.cluster.local:6379"
    probed = msgspec.structs.replace(PROBED, cluster=f"Redis 7.0.15 at {host}", replicas=[host, host])
    assert_readable(plot_of(advice_from(probed)))


def test_a_plot_without_bars_explains_none() -> None:
    probed = msgspec.structs.replace(PROBED, choices=every_quorum([[NEVER_MS]] * 3))
    assert plot_of(advice_from(probed)).caption == "Most probes timed out."
