"""Which settings `retinue config` prints, on a terminal and into a pipe."""

import json
import sys

import pytest

from retinue import cli

CHANGES = ["min_delay_ms=5", "max_delay_ms=1s"]


@pytest.fixture
def printed(start_leader, capsys, monkeypatch):
    url = start_leader().http.url

    def run(*arguments, terminal):
        monkeypatch.setattr(sys.stdout, "isatty", lambda: terminal)
        assert cli.main(["config", *arguments, "--url", url]) == 0
        return capsys.readouterr().out

    return run


def test_a_terminal_shows_only_the_changed_settings(printed):
    lines = map(str.split, printed(*CHANGES, terminal=True).splitlines())
    assert {name: float(value) for name, value in lines} == {"min_delay_ms": 5, "max_delay_ms": 1000}


def test_a_pipe_json_and_a_call_without_changes_get_all_settings(printed):
    assert "write_quorum" in printed(*CHANGES, terminal=False)
    assert "write_quorum" in json.loads(printed(*CHANGES, "--json", terminal=True))
    assert "write_quorum" in printed(terminal=True)
