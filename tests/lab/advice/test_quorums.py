"""Quorum advice from given probe results, and invalid addresses. The engines have their own tests."""

import functools
import http.server
import socket
import threading
from pathlib import Path

import msgspec
import pytest

from retinue import cli
from retinue.lab.advice import probes
from retinue.lab.advice.probes import NEVER_MS, Probed, every_quorum, literal
from retinue.lab.advice.quorums import advice_from, summary_of, table_of
from retinue.lab.advice.report import write_report
from retinue.lab.reports.text import lines_of

PROBED = Probed(
    cluster="a store",
    choices=every_quorum([[1.0] * 20, [*range(2, 22)], [*range(30, 48), NEVER_MS, NEVER_MS]]),
    replicas=["near", "far"],
    settings=(("Wait for {quorum}:", "quorum = {quorum}"),),
    note="For light load.",
    write_quorum=1,
)


def test_a_quorum_that_replicas_did_not_confirm_in_time_has_no_figure() -> None:
    advice = advice_from(PROBED, 2)
    assert [(row.p50_ms, row.p95_ms) for row in advice.quorums] == [(1, 1), (11, 20), (39, None)]
    assert [(row.survives_losses, row.goes_on_without) for row in advice.quorums] == [(0, 2), (1, 1), (2, 0)]
    assert not advice.settings
    assert "Settings withheld: Probes with quorum 2 timed out after 2 s, so writes would stall too." in summary_of(
        advice
    )
    lines = lines_of(table_of(advice))
    assert "1 (now)" in lines[3]
    assert "-" in lines[4]


def test_the_default_setting_is_for_a_majority_of_the_nodes() -> None:
    advice = advice_from(PROBED)
    assert advice.quorum == 1  # two of three nodes have the write
    assert [(setting.purpose, setting.line) for setting in advice.settings] == [("Wait for 1:", "quorum = 1")]


def test_the_configured_quorum_is_lowered_only_on_request_and_with_a_warning():
    probed = msgspec.structs.replace(PROBED, choices=every_quorum([[1.0], [2.0], [3.0]]), configured=2)
    assert advice_from(probed).settings[0].line == "quorum = 2"
    assert advice_from(probed).warnings == ["With quorum 2, writes stop as soon as one more replica is down."]
    assert advice_from(probed, 1).warnings == ["As requested, this lowers the quorum from 2 to 1."]
    too_few = advice_from(msgspec.structs.replace(probed, configured=3))
    assert not too_few.settings
    assert "configured quorum is 3, with only 2 replicas" in too_few.withheld


def test_a_replica_that_never_acknowledges_is_not_a_spare():
    probed = msgspec.structs.replace(PROBED, choices=every_quorum([[1.0], [2.0], [NEVER_MS]]))
    assert [row.goes_on_without for row in advice_from(probed).quorums] == [1, 0, 0]
    assert summary_of(advice_from(probed))[5].startswith("Warning: far is not responding")
    assert "not responding" not in " ".join(advice_from(PROBED).warnings), "a few timeouts are not enough"


def test_names_are_escaped_in_lines_plots_and_pages(tmp_path):
    names = ["$POD_NAME_$ZONE", "<b>{quorum}\x1b"]
    settings = (("Wait:", f"{{quorum}} of {literal(names[1])}"),)
    advice = advice_from(msgspec.structs.replace(PROBED, replicas=names, settings=settings, warnings=names))
    assert advice.settings[0].line == f"1 of {names[1]}"
    page = write_report(tmp_path, advice).read_text()
    assert "Warning: $POD_NAME_$ZONE" in page
    assert "<b>{quorum}" not in page


def test_no_round_of_probes_starts_after_the_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    assert [*probes.rounds(3)] == [0, 1, 2]
    monkeypatch.setattr(probes, "LONGEST_S", 0.0)
    assert [*probes.rounds(3)] == [0]


@pytest.mark.parametrize("url", ["127.0.0.1:6379", "mongodb://127.0.0.1", "redis://", "redis://127.0.0.1:99999"])
def test_an_address_of_another_kind_is_refused(url: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["lab", "advice", "--url", url, "--out", str(tmp_path)]) == 2
    assert f"--url={url} is not allowed" in capsys.readouterr().err
    assert not [*tmp_path.iterdir()]


def test_an_unreachable_server_gives_a_one_line_error(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["lab", "advice", "--url", "redis://127.0.0.1:1", "--json", "--out", str(tmp_path)]) == 1
    printed = capsys.readouterr()
    message = "No server speaks the Redis protocol at 127.0.0.1:1 (Connection refused): start it"
    assert message in printed.out + printed.err


@pytest.mark.parametrize(
    ("scheme", "message"),
    [("redis", "The server at 127.0.0.1 does not respond"), ("postgresql", "Cannot connect to PostgreSQL")],
)
def test_a_server_that_never_responds_times_out(
    scheme: str, message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"retinue.lab.advice.probes.{scheme}.RESPONSE_TIMEOUT_S", 1.0)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"{scheme}://127.0.0.1:{silent.getsockname()[1]}"
        assert cli.main(["lab", "advice", "--url", url, "--out", str(tmp_path)]) == 1
    assert message in capsys.readouterr().err


def test_an_http_server_of_another_kind_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    files = functools.partial(http.server.SimpleHTTPRequestHandler, directory=tmp_path)
    with http.server.HTTPServer(("127.0.0.1", 0), files) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        assert cli.main(["lab", "advice", "--url", url, "--out", str(tmp_path)]) == 1
        assert f"The server at {url} is neither a retinue node nor an etcd" in capsys.readouterr().err
        assert cli.main(["lab", "advice", "--url", url.replace("http", "redis"), "--out", str(tmp_path)]) == 1
        assert "The server does not speak the Redis protocol." in capsys.readouterr().err
        server.shutdown()


def test_postgresql_is_reached_through_its_unix_socket(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["lab", "advice", "--url", "postgresql:///shop?host=/nowhere", "--out", str(tmp_path)]) == 1
    assert "/nowhere/.s.PGSQL." in capsys.readouterr().err
