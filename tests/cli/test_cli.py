"""The command against a scripted node: its requests, its output and its exit codes."""

import json
import os
import pty
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest

from retinue import cli, errors
from retinue.errors import RetinueError
from tests.lab.serving import Reply, responding

RECEIPT = {"outcome": "committed", "version": 7, "acks": 3, "required_quorum": 3, "session": "1.7", "total_time_ms": 2}
Scripted = tuple[int, object] | RetinueError | None


@dataclass
class Node:
    """A node that returns scripted responses and records its requests. `None` closes the connection."""

    url: str
    responses: list[Scripted] = field(default_factory=list)
    requests: list[tuple[str, str, bytes]] = field(default_factory=list)
    headers: list[dict[str, str]] = field(default_factory=list)


MakeNode = Callable[..., Node]


@pytest.fixture
def make_node() -> Iterator[MakeNode]:
    with ExitStack() as servers:

        def make(*responses: Scripted) -> Node:
            node = Node("", list(responses))

            def respond(request: BaseHTTPRequestHandler, body: bytes) -> Reply | None:
                if request.path == "/livez":
                    return 200, {}, b"{}"
                node.requests.append((request.command, request.path, body))
                node.headers.append({name.lower(): value for name, value in request.headers.items()})
                scripted = node.responses.pop(0)
                if scripted is None:
                    return None
                status, payload = (
                    (scripted.status, scripted.problem()) if isinstance(scripted, RetinueError) else scripted
                )
                return status, {}, payload if isinstance(payload, bytes) else json.dumps(payload).encode()

            node.url = servers.enter_context(responding(respond))
            return node

        yield make


@pytest.mark.parametrize(
    ("argv", "expected", "headers"),
    [
        (
            ["put", "a/b c", "42", "--w", "all", "--id", "x1", "--if-version", "3"],
            ("PUT", "/kv/a%2Fb%20c?w=all", b'{"value":"42"}'),
            {"if-match": '"3"', "idempotency-key": "x1"},
        ),
        (
            ["put", "k", "[1.5, 123456789012345678901]", "--json-value", "--if-absent"],
            ("PUT", "/kv/k", b'{"value":[1.5,123456789012345678901]}'),
            {"if-none-match": "*"},
        ),
        (["put", "k", "--file", "FILE"], ("PUT", "/kv/k", b"[1]\n\xff"), {"content-type": "application/octet-stream"}),
        (["put", "k", "--file", "JSON", "--json-value"], ("PUT", "/kv/k", b'{"value":[1]}'), {}),
        (["put", "k", "v", "--timeout-ms", "nan"], ("PUT", "/kv/k?timeout_ms=nan", b'{"value":"v"}'), {}),
        (["delete", "k", "--timeout-ms", "1e300"], ("DELETE", "/kv/k?timeout_ms=1e%2B300", b""), {}),
        (
            ["get", "k", "--read", "strong", "--min-version", "1.7"],
            ("GET", "/kv/k?read=strong&min_version=1.7", b""),
            {},
        ),
        (["status"], ("GET", "/status", b""), {}),
        (["config"], ("GET", "/config", b""), {}),
        (
            ["config", "write_quorum=2", "delay_distribution=fixed", 'cut=["f"]'],
            ("PATCH", "/config", b'{"write_quorum":2,"delay_distribution":"fixed","cut":["f"]}'),
            {},
        ),
        (["promote", "--accept-loss"], ("POST", "/promote", b'{"accept_loss":true}'), {}),
    ],
)
def test_requests(
    make_node: MakeNode,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    argv: list[str],
    expected: tuple[str, str, bytes],
    headers: dict[str, str],
) -> None:
    (tmp_path / "FILE").write_bytes(b"[1]\n\xff")
    (tmp_path / "JSON").write_bytes(b"[1]\n")
    monkeypatch.chdir(tmp_path)
    node = make_node((200, RECEIPT | {"role": "leader"}))
    monkeypatch.setenv("RETINUE_TOKEN", "secret")
    monkeypatch.setenv("RETINUE_URL", node.url)
    assert cli.main(argv) == 0
    assert node.requests == [expected]
    assert node.headers[0].items() >= {**headers, "authorization": "Bearer secret"}.items()


@pytest.mark.parametrize(
    "argv",
    [
        ["put", "k"],
        ["put", "k", "v", "--file", "f"],
        ["put", "k", "v", "--if-absent", "--if-version", "1"],
        ["put", "k", "NaN", "--json-value"],
        ["put", "k", "{", "--json-value"],
        ["put", "k", '{"a": 1, "a": 2}', "--json-value"],
        ["put", "k", "[" * 100_000, "--json-value"],
        ["put", "k", "--file", "/nonexistent/file"],
        ["put", "k\udcff", "v"],
        ["put", "k", "v\udcff"],
        ["put", "k", "v", "--id", "a\nb"],
        ["get", "k", "--url", "http://a:b"],
        ["scan", "--limit", "0"],
        ["config", "write_quorum"],
    ],
)
def test_bad_usage_exits_with_2_and_one_line(argv, capfd, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # The checkout may have a stopped cluster.
    assert cli.main(argv) == 2
    output = capfd.readouterr()
    assert output.out == ""
    assert re.fullmatch(r"retinue: .*\.\n", output.err)


def test_an_invalid_token_is_not_printed(
    make_node: MakeNode, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    node = make_node()
    monkeypatch.setenv("RETINUE_TOKEN", "secret\u20ac")
    assert cli.main(["get", "k", "--url", node.url]) == 2
    assert "secret" not in capsys.readouterr().err
    assert node.requests == []


@pytest.mark.parametrize(
    ("scripted", "code"),
    [
        (errors.BadRequest("No."), 2),
        (errors.KeyNotFound("No."), 3),
        (errors.NoQuorum("No."), 4),
        (errors.NoLeader("No."), 4),
        (errors.ConditionFailed("No.", current=4), 1),
        (None, 6),
        ((200, b"<html>"), 1),
        ((200, []), 1),
        ((502, b"<html>"), 6),
    ],
)
def test_exit_codes(make_node: MakeNode, capsys: pytest.CaptureFixture[str], scripted: Scripted, code: int) -> None:
    node = make_node(scripted)
    assert cli.main(["delete", "k", "--json", "--url", node.url]) == code
    printed = capsys.readouterr()
    assert printed.err.startswith("retinue: ")
    assert json.loads(printed.out)["detail"] == printed.err.removeprefix("retinue: ").strip()
    if isinstance(scripted, RetinueError):
        assert json.loads(printed.out) == scripted.problem()


def test_a_node_that_knows_no_leader_reports_that(make_node: MakeNode, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["delete", "k", "--json", "--url", make_node(errors.NotLeader("No.")).url]) == 4
    assert json.loads(capsys.readouterr().out)["type"] == errors.NoLeader.problem_type()


def test_an_unknown_outcome_names_its_id(make_node: MakeNode, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["delete", "k", "--id", "7", "--json", "--url", make_node(errors.QuorumTimeout("No.")).url]) == 6
    detail = "No. To apply it only once, repeat this command with --id 7"
    assert json.loads(capsys.readouterr().out) == errors.QuorumTimeout(detail, request_id="7").problem()


def test_other_nodes_are_tried_and_the_leader_is_followed(
    make_node: MakeNode, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = make_node((200, RECEIPT), (200, RECEIPT))
    hint = errors.NotLeader("Go to the leader.", leader=leader.url)
    follower = make_node(hint, hint, hint)
    with closing(socket.socket()) as taken:
        taken.bind(("127.0.0.1", 0))  # bound but not listening: connections are refused
        down = f"127.0.0.1:{taken.getsockname()[1]}"
        assert cli.main(["put", "k", "v", "--url", f"{down}, {follower.url}"]) == 0
        # These change the node that they are sent to, so they do not fail over.
        assert cli.main(["config", "loss=0", "--url", f"{down},{follower.url}"]) == 4
        assert cli.main(["promote", "--url", f"{down},{follower.url}"]) == 4
    assert "start it" in capsys.readouterr().err
    monkeypatch.setenv("RETINUE_TOKEN", "secret")
    assert cli.main(["put", "k", "v", "--url", follower.url]) == 4
    assert leader.url in capsys.readouterr().err
    assert len(leader.requests) == 1
    assert cli.main(["put", "k", "v", "--url", f"{follower.url},{leader.url}"]) == 0


@pytest.mark.parametrize(
    ("found", "printed"),
    [
        ({"value": "blue\n"}, b"blue\n"),
        ({"value": {"a": "\u00e9"}}, '{"a": "\u00e9"}'.encode()),
        ({"value": None}, b"null"),
        ({"value": "AP8=", "encoding": "base64"}, b"\x00\xff"),
        ({"value": "\x1b[2J"}, b"\x1b[2J"),
    ],
)
def test_get_into_a_pipe_gives_the_exact_bytes(
    make_node: MakeNode, capfdbinary: pytest.CaptureFixture[bytes], found: object, printed: bytes
) -> None:
    assert cli.main(["get", "k", "--url", make_node((200, found)).url]) == 0
    assert capfdbinary.readouterr().out == printed


def test_scan_reads_all_pages(make_node: MakeNode, capsys: pytest.CaptureFixture[str]) -> None:
    pages = [
        (200, {"items": [{"key": "a", "value": 1}, {"key": "b\n", "value": "x\ty"}], "next": "b\n", "version": 5}),
        (200, {"items": [{"key": "c", "value": None}], "next": None, "version": 6}),
    ]
    node = make_node(*pages, pages[0])
    assert cli.main(["scan", "p/", "--url", node.url]) == 0
    assert capsys.readouterr().out == "a\t1\nb\\n\tx\\ty\nc\tnull\n"
    assert cli.main(["scan", "--limit", "2", "--json", "--url", node.url]) == 0
    assert json.loads(capsys.readouterr().out) == pages[0][1]


@pytest.mark.parametrize(
    ("status", "first"),
    [
        ({"role": "leader", "serving": True}, "a leads"),
        ({"role": "leader", "lag": {"ms": 0}}, "a leads, and is not serving yet"),
        ({"role": "follower", "leader": "b", "leader_url": "http://b:1"}, "a follows b at http://b:1"),
        ({"role": "follower", "leader": None}, "a has no leader"),
    ],
)
def test_status_starts_with_the_leader(
    make_node: MakeNode, capsys: pytest.CaptureFixture[str], status: dict[str, object], first: str
) -> None:
    followers = [{"name": "f\x1b", "lag_versions": 3, "lag_ms": 1, "state": "live", "voter": False, "link": {}}]
    node = make_node((200, {"node": "a", "epoch": 7, "followers": followers, **status}))
    assert cli.main(["status", "--url", node.url]) == 0
    output = capsys.readouterr().out
    assert output.splitlines()[0] == first
    assert "f\\x1b" in output
    assert "live, no vote" in output
    assert "\x1b" not in output


# --- as a process ---


def test_get_on_a_terminal_shows_no_control_characters(make_node: MakeNode) -> None:
    node = make_node((200, {"value": "\x1b[2Jred\u202e\x9b\n\ttext \u00e9"}))
    reader, writer = pty.openpty()
    subprocess.run([sys.executable, "-m", "retinue", "get", "k", "--url", node.url], stdout=writer, check=True)
    os.close(writer)
    shown = os.read(reader, 1000).decode()
    os.close(reader)
    assert shown == "\\x1b[2Jred\\u202e\\x9b\r\n\ttext \u00e9\r\n"


@pytest.mark.parametrize(
    ("redirection", "code", "output"),
    [
        ("<&- >&- 2>&-", 0, ""),
        ("2>/dev/full", 0, "committed as version 7"),
        (">/dev/full", 1, "retinue: The output cannot be written (No space left on device)"),
        ("| true; exit ${PIPESTATUS[0]}", 1, ""),
    ],
)
def test_a_write_is_applied_even_if_its_output_fails(
    make_node: MakeNode, redirection: str, code: int, output: str
) -> None:
    # More than a pipe buffers, so that a closed reader is noticed.
    node = make_node((200, RECEIPT | {"value": "x" * 100_000}))
    argv = [sys.executable, "-m", "retinue", "put", "k", "v", "--url", node.url]
    if "true" in redirection:
        argv.append("--json")
    done = subprocess.run(["bash", "-c", f'"$@" {redirection}', "bash", *argv], capture_output=True, text=True)
    assert (done.returncode, len(node.requests)) == (code, 1), done.stderr
    assert (done.stdout + done.stderr).startswith(output)
    assert "Traceback" not in done.stderr
    assert "Exception" not in done.stderr


@pytest.mark.parametrize(
    ("number", "code", "message"),
    [(signal.SIGINT, 130, b"retinue: Interrupted.\n"), (signal.SIGTERM, -signal.SIGTERM, b"")],
)
def test_signals_stop_a_waiting_command_even_if_its_parent_ignores_them(
    number: signal.Signals, code: int, message: bytes
) -> None:
    ignoring = ["bash", "-c", "trap '' INT TERM; exec \"$@\"", "bash"]
    with closing(socket.create_server(("127.0.0.1", 0))) as silent:
        command = [sys.executable, "-m", "retinue", "get", "k", "--url", f"http://127.0.0.1:{silent.getsockname()[1]}"]
        with subprocess.Popen([*ignoring, *command], stderr=subprocess.PIPE) as process:
            connection, _ = silent.accept()
            with connection:
                connection.recv(1000)
                process.send_signal(number)
                try:
                    _, output = process.communicate(timeout=20)
                finally:
                    process.kill()
    assert (process.returncode, output) == (code, message)
