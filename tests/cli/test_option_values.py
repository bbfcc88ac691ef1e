"""A wrong value of an option is refused by the option's name, before any node is asked."""

import pytest

from retinue.cli import main


@pytest.mark.parametrize("value", ["zz", "-1"])
@pytest.mark.parametrize(
    "line",
    [
        "leave --write-quorum",
        "member add --write-quorum",
        "member remove b --write-quorum",
        "put k v --w",
        "delete k --w",
    ],
)
def test_a_wrong_quorum_is_explained(line, value, tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.setenv("RETINUE_HOME", str(tmp_path))
    monkeypatch.setenv("RETINUE_URL", "http://127.0.0.1:1")
    assert main(f"{line}={value}".split()) == 2
    allowed = "use a whole number from 0 to 1000, or majority or all"
    assert capsys.readouterr().err == f"retinue: {line.split()[-1]}={value} is not allowed: {allowed}.\n"
