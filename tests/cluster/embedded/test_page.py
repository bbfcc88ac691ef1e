"""The programs of the manual and the README that use `LocalCluster`. test_plugin.py runs the session fixture."""

import re

import pytest

from tests.manual import code_blocks, marked_part, read_page


def program(page, name):
    return code_blocks(marked_part(page, name), "python")[0]


def promised_output(code):
    """What a program prints according to the comments on its `print` lines."""
    return "".join(re.findall(r"^ *print\(.*\)  # (.*\n)", code, re.MULTILINE))


@pytest.mark.main
def test_the_readme_survives_a_failover(capsys):
    (code,) = code_blocks(read_page("README.md"), "python")
    exec(code, {})
    assert capsys.readouterr().out == "blue\n"


def test_the_python_guide_keeps_its_data_in_a_directory(tmp_path, monkeypatch, capsys):
    """Both programs open the same directory, so one node serves them."""
    monkeypatch.chdir(tmp_path)
    first, module = program("docs/python.md", "first-example"), {}
    exec(program("docs/python.md", "shared-store"), module)
    with module["store"]:
        exec(first, {})
    assert capsys.readouterr().out == promised_output(first) != ""
    assert (tmp_path / "data/leader/retinue.db").is_file()


@pytest.mark.main
def test_the_three_outcomes_of_a_write(capsys):
    code = program("docs/guarantees.md", "first-example")
    exec(code, {})
    assert capsys.readouterr().out == promised_output(code) != ""


def test_the_test_of_the_python_guide_passes(retinue_cluster):
    defined = {}
    exec(program("docs/python.md", "pytest"), {}, defined)
    (test,) = defined.values()
    test(retinue_cluster)


def test_every_program_of_the_python_guide_has_a_marker():
    page = read_page("docs/python.md")
    assert len(code_blocks(page, "python")) == len(re.findall(r"<!-- test: \S+ -->\n```python", page))


def test_the_excerpt_is_from_its_example():
    assert program("docs/reference/python.md", "stale-read") in read_page("examples/test_stale_read.py")
