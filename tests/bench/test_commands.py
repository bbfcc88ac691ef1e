"""The commands of `bench/`: the index lists each, each starts, and none that a release has named is gone."""

import re
import runpy
import sys

import pytest

from bench.harness.running import CHECKOUT

BENCH = CHECKOUT / "bench"
COMMANDS = sorted(file.name for file in BENCH.glob("[!_]*.py"))
NAMED_BY_A_RELEASE = {
    "clients.py": "--rounds",
    "data_view.py": "",
    "delays.py": "--pause-ms",
    "elements.py": "",
    "expiry.py": "",
    "http_cost.py": "--port --source",
    "instructions.py": "--client",
    "jobs.py": "--beside --json --plot --systems",
    "large_steps.py": "",
    "local_cluster.py": "--rounds",
    "memory.py": "--keys",
    "overload.py": "",
    "parts.py": "",
    "peers.py": "--goals --json --markdown --plot --rounds --seconds --value-bytes",
    "scaling.py": "--only --rounds --seconds",
    "scrub.py": "",
    "size.py": "--keys",
    "viewers.py": "--rounds --seconds",
}


def test_the_index_lists_every_command():
    index = (BENCH / "README.md").read_text(encoding="utf-8")
    assert sorted(re.findall(r"^\| `bench/(\w+\.py)`", index, re.MULTILINE)) == COMMANDS


@pytest.mark.parametrize("command", sorted({*COMMANDS, *NAMED_BY_A_RELEASE}))
def test_a_command_starts_and_has_the_flags_that_a_release_named(command, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", [command, "--help"])
    monkeypatch.setattr(sys, "path", [*sys.path])  # A command adds the checkout to it.
    with pytest.raises(SystemExit, match="0"):
        runpy.run_path(str(BENCH / command), run_name="__main__")
    flags = re.findall(r"^  (?:-h, )?(--[\w-]+)", capsys.readouterr().out, re.MULTILINE)
    assert {"--help", *NAMED_BY_A_RELEASE.get(command, "").split()} <= set(flags)
