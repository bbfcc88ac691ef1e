"""The benchmark of `retinue load` and `retinue export`, run with few records."""

import re
import sys

from bench import records


def test_both_subcommands_and_the_baseline_are_measured(monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["records.py", "--records", "1500"])
    records.main()
    assert re.search(r"1,500( +[\d.]+ s +[1-9]\d* MB){2} +[\d.]+ s", capsys.readouterr().out)
