"""`retinue delete` with `--prefix` and `--missing-ok`."""

import io
import json

import pytest

from retinue import Client, cli


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.fixture
def delete(start_leader, capsys):
    """Runs the subcommand on three keys. Returns its exit code, output and errors, and the keys that are left."""
    url = start_leader().http.url
    with Client(url, db=1) as client:
        client.batch({"a/1": 1, "a/2": 2, "b": 3})

        def run(*words):
            code = cli.main(["delete", *words, "--db", "1", "--url", url])
            return code, *capsys.readouterr(), [item.key for item in client.scan()]

        yield run


def test_it_says_how_many_keys_will_go_and_needs_consent(delete, monkeypatch):
    for stdin, expected_code in (io.StringIO("y\n"), 2), (Terminal("\n"), 1):
        monkeypatch.setattr("sys.stdin", stdin)
        code, _, errors, left = delete("--prefix", "a/")
        assert (code, len(left)) == (expected_code, 3)
        assert "Delete 2 keys?" in errors
    monkeypatch.setattr("sys.stdin", Terminal("y\n"))
    code, printed, _, left = delete("--prefix", "a/")
    assert (code, printed, left) == (0, "deleted 2 keys\n", ["b"])


def test_a_script_confirms_by_an_option_and_may_repeat_it(delete):
    _, printed, errors, left = delete("--prefix", "a/", "--yes", "--json")
    assert (json.loads(printed), left) == ({"deleted": 2}, ["b"])
    assert "2 keys" in errors
    assert delete("--prefix", "a/")[:2] == (0, "deleted 0 keys\n")


def test_a_repeated_id_spares_newer_keys_and_says_so(start_leader, capsys):
    url = start_leader().http.url
    with Client(url) as client:
        for key in "a/old", "a/new":
            client.put(key, 1)
            assert cli.main(["delete", "--prefix", "a/", "--yes", "--id", "x", "--url", url]) == 0
            assert ("still has 1 key" in capsys.readouterr().err) == (key == "a/new")
        assert [item.key for item in client.scan()] == ["a/new"]


@pytest.mark.parametrize("words", [[], ["b", "--prefix", "a/"], ["--prefix", ""], ["--prefix", "a", "--if-version=1"]])
def test_an_unclear_request_deletes_nothing(delete, words):
    code, _, _, left = delete(*words, "--yes")
    assert (code, len(left)) == (2, 3)


def test_a_missing_key_may_be_accepted(delete):
    assert [delete("absent")[0], delete("absent", "--missing-ok")[0], delete("b", "--missing-ok")[0]] == [3, 0, 0]
    assert delete("b", "--missing-ok")[1:] == ("deleted 0 keys\n", "", ["a/1", "a/2"])
