"""Subcommands that need no node: tokens, invalid settings, completion, terminal output."""

import argparse
import json
import shutil
import socket
import subprocess
import tracemalloc
from contextlib import closing
from pathlib import Path

import pytest

from retinue import cli, errors, tokens
from retinue.cli import output
from retinue.cli.local_options import ClusterOptions
from retinue.cluster.local.cluster import Cluster
from retinue.cluster.local.logs import read_end
from retinue.plumbing.ports import free_ports


def test_tokens_are_shown_once_and_stored_as_hashes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "tokens"
    for role in ("read", "admin"):
        assert cli.main(["token", "create", "--role", role, "--file", str(file), "--json"]) == 0
    out = capsys.readouterr().out
    created = [json.loads(part + "}") for part in out.split("}") if part.strip()]
    assert file.stat().st_mode & 0o777 == 0o600
    assert all(len(entry["token"]) >= 43 and entry["token"] not in file.read_text() for entry in created)
    known = tokens.load(file)
    assert [tokens.role_of(known, entry["token"]) for entry in created] == [tokens.Role.READ, tokens.Role.ADMIN]
    assert tokens.role_of(known, "guess") is None
    file.chmod(0o664)
    assert cli.main(["token", "create", "--role", "read", "--file", str(file)]) == 2
    with pytest.raises(errors.SettingsError, match="chmod 600"):
        tokens.load(file)


@pytest.mark.parametrize("content", ["root abc", "read xyz", "read " + "0" * 63, "\u00e9"])
def test_a_token_file_with_other_content_is_refused(tmp_path: Path, content: str) -> None:
    file = tmp_path / "tokens"
    file.write_text(f"# comment\n\n{content}\n")
    file.chmod(0o600)
    with pytest.raises(errors.SettingsError, match="token create"):
        tokens.load(file)
    with pytest.raises(errors.SettingsError, match="cannot be read"):
        tokens.load(tmp_path / "missing")


@pytest.mark.parametrize(
    ("arguments", "part"),
    [
        (["serve", "--write-quorum", "2"], "--write-quorum=2"),
        (["start", "--follower-count", "100"], "--follower-count=100"),
        (["start", "--port", "0"], "--port=0"),
        (["start", "--port", "64532"], "PORT=64532"),
        (["start", "--write-quorum", "6"], "--write-quorum=6"),
        (["start", "--min-delay-ms", "3"], "--min-delay-ms=3"),
        (["start", "leader9", "--port", "20000"], "leader9"),
        (["restart", "--follower-count", "2", "--write-quorum", "3"], "--write-quorum=3"),
        (["up", "--loss", "2"], "--loss=2"),
        (["logs", "--data-dir", "x\0y"], "use a path"),
    ],
)
def test_wrong_settings_stop_the_start(
    arguments: list[str], part: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert cli.main([arguments[0], "--data-dir", str(tmp_path / "d"), *arguments[1:]]) in (1, 2)
    assert part in capsys.readouterr().err


@pytest.mark.parametrize(
    ("variables", "parts"),
    [
        ({"WRITE_QUORUM": "6"}, ("WRITE_QUORUM=6", "use 0 to 5")),
        ({"MIN_DELAY": "5", "MAX_DELAY": "1"}, ("MIN_DELAY=5", "MAX_DELAY=1")),
        ({"FOLLOWER_COUNT": "many"}, ("FOLLOWER_COUNT=many", "use a whole number")),
        ({"WRITE_QUORUM": "1", "QUORUM_SIZE": "2"}, ("WRITE_QUORUM=1", "QUORUM_SIZE=2")),
        ({"DATA_DIR": "/dev/null/x"}, ("DATA_DIR=/dev/null/x",)),
        ({"PORT": "TAKEN"}, ("PORT=TAKEN", "in use")),
        ({"RETINUE_HOST": "192.0.2.1", "RETINUE_INSECURE": "1"}, ("RETINUE_HOST=192.0.2.1", "this machine")),
    ],
)
def test_wrong_variables_give_one_line_and_exit_code_2(
    variables: dict[str, str],
    parts: tuple[str, ...],
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with closing(socket.create_server(("127.0.0.1", free_ports(1)[0]))) as server:
        taken = str(server.getsockname()[1])
        for name, text in ({"DATA_DIR": str(tmp_path / "d")} | variables).items():
            monkeypatch.setenv(name, text.replace("TAKEN", taken))
        assert cli.main(["start"]) == 2
    captured = capsys.readouterr()
    assert (captured.out, captured.err.count("\n")) == ("", 1)
    for part in parts:
        assert part.replace("TAKEN", taken) in captured.err


def test_distances_and_random_delays_replace_each_other(tmp_path: Path) -> None:
    def next_settings(before: dict[str, str], given: dict[str, str]) -> dict[str, str]:
        options = ClusterOptions(tmp_path, None, None, given, {})
        return options.cluster(Cluster(tmp_path, range(20_000, 20_003), before)).settings

    far, random = {"distances_ms": "1,90"}, {"min_delay_ms": "1", "max_delay_ms": "9"}
    assert next_settings(far | {"loss": "0.1"}, random) == random | {"loss": "0.1"}
    assert next_settings(random, far) == far
    assert next_settings(far, {"loss": "0.1"}) == far | {"loss": "0.1"}


def test_subcommands_without_a_cluster(tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch) -> None:
    monkeypatch.setenv("PORT", str(free_ports(1)[0]))
    data_dir = ["--data-dir", str(tmp_path / "none")]
    assert cli.main(["nodes", "--json", *data_dir]) == 0
    assert json.loads(capsys.readouterr().out) == {"nodes": []} | dict.fromkeys(
        ["dashboard", "proxy", "summary", "other_cluster"]
    )
    assert cli.main(["stop", *data_dir]) == 0
    assert cli.main(["logs", *data_dir]) == 1
    assert not (tmp_path / "none").exists()


def test_only_the_tail_of_a_long_log_is_read(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, (20_000, 20_001))
    with cluster.log_file("leader").open("wb") as log:
        log.truncate(100 << 20)
        log.seek(0, 2)
        log.write(b"\n" + b"".join(b"line %d\n" % number for number in range(5000)) + b"\n")
    tracemalloc.start()
    assert cluster.last_words("leader") == "line 4999"
    lines, _ = read_end(cluster.log_file("leader"), 3000)
    assert (len(lines), lines[0]) == (3000, "line 2000")
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak_bytes < 10 << 20


def test_settings_and_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["settings", "--json"]) == 0
    assert len(json.loads(capsys.readouterr().out)["settings"]) > 30
    assert cli.main(["settings"]) == 0
    assert cli.main(["version", "--json"]) == 0
    assert cli.main([]) == 0
    assert "Exit codes" in capsys.readouterr().out


def test_settings_warns_about_an_unknown_variable(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RETINUE_WRITE_QUORM", "2")
    assert cli.main(["settings", "--json"]) == 0
    captured = capsys.readouterr()
    assert "RETINUE_WRITE_QUORM" in captured.err
    assert json.loads(captured.out)["settings"]


@pytest.mark.parametrize(
    "arguments", [["fly"], ["get"], ["get", "k", "--read", "dirty"], ["token"], ["scan", "--limit", "x"]]
)
def test_argparse_refuses_with_2(arguments: list[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        cli.main(arguments)
    assert ended.value.code == 2


@pytest.mark.parametrize("shell", cli.SHELLS)
def test_completion_has_every_subcommand_and_option(shell: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["--completion", shell]) == 0
    script = capsys.readouterr().out
    for word in ("serve", "up", "put", "promote", "token", "simulate", "if-absent", "write-quorum", "quorum"):
        assert word in script
    if shutil.which(shell):
        subprocess.run([shell, "-n"], input=script, text=True, check=True)


def test_output_escapes() -> None:
    assert output.safe("a\x1b\x7f\u202e\u2028\ud800b") == "a\\x1b\\x7f\\u202e\\u2028\\ud800b"
    assert output.safe_json({"k": "\x9b\u202e\u00e9"}, indent=None) == '{"k": "\\u009b\\u202e\u00e9"}'
    family = "\U0001f468\u200d\U0001f469"
    assert output.safe(family) == family
    assert [output.format_value(value) for value in (None, True, "x", 1.5, [1])] == ["-", "yes", "x", "1.5", "[1]"]


def test_every_subcommand_has_help() -> None:
    parser = cli.build_parser()
    subcommands = next(a for a in parser._actions if isinstance(a, argparse._SubParsersAction)).choices
    assert all(subcommand.description for subcommand in subcommands.values())
