"""The programs of the manual and the README. Its examples are tests, and test_plugin.py runs the fixture."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]


def programs(page):
    return re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(encoding="utf-8"), re.DOTALL)


def test_the_programs_run(tmp_path, monkeypatch, capsys):
    first, excerpt, _, durable = programs("docs/reference/testing.md")
    assert programs("README.md") == [first]
    assert excerpt in (ROOT / "examples/test_stale_read.py").read_text(encoding="utf-8")
    monkeypatch.chdir(tmp_path)
    exec(f"{first}{durable}store.stop()", {})
    assert capsys.readouterr().out == "blue\n"
    assert (tmp_path / "data/leader/retinue.db").is_file()
