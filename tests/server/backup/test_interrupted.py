"""A `restore` that is interrupted and repeated, with real processes."""

import json
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from retinue import Client
from retinue.cli import main
from retinue.cluster.local.cluster import Cluster
from retinue.plumbing.processes import RETINUE
from tests.cluster.home.test_starting import advice
from tests.serving import ports_in_a_row
from tests.waiting import wait_until

BACKUP = Path(__file__).with_name("format1.jsonl")
KEYS = 7
SIGNALS = [signal.SIGKILL, *(pytest.param(each, marks=pytest.mark.slow) for each in (signal.SIGINT, signal.SIGTERM))]


@pytest.fixture
def options(machines) -> Iterator[list[str]]:
    """Those of a local cluster of one node, in `data`."""
    yield ["--data-dir", "data", "--port", str(ports_in_a_row(1)), "--follower-count", "0", "--write-quorum", "0"]
    main(["stop", "--data-dir", "data"])


def interrupt(options: list[str], number: int, once: Path, *, whole: bool = False) -> None:
    """Pipe the backup, or half of it, into a restore, and send that a signal once a file exists."""
    content = BACKUP.read_bytes()
    with subprocess.Popen([*RETINUE, "restore", "-", *options], stdin=subprocess.PIPE, bufsize=0) as command:
        command.stdin.write(content if whole else content[: len(content) // 2])
        if whole:
            command.stdin.close()
        wait_until(once.exists, poll_s=0.001)
        command.send_signal(number)
        command.wait()


def assert_restored(options: list[str]) -> None:
    with Client(f"http://127.0.0.1:{options[3]}") as client:
        assert len([*client.scan("")]) == KEYS
    assert [*Path().rglob("restoring"), *Path().rglob("*.new")] == []


@pytest.mark.parametrize("number", SIGNALS)
def test_half_a_local_restore_is_not_started_and_can_be_repeated(options, number, capsys) -> None:
    interrupt(options, number, Path("data/leader/restoring/retinue.db-wal"))
    if number == signal.SIGKILL:
        for subcommand in ("start", "restart", "up"):
            assert main([subcommand, *options]) == 2
            assert "repeat `retinue restore`" in capsys.readouterr().err
    else:
        assert {each.name for each in Path("data").iterdir()} == {"cluster.lock", ".gitignore"}
    assert main(["restore", str(BACKUP), *options]) == 0
    assert_restored(options)


@pytest.mark.slow
def test_the_advice_starts_complete_data_with_the_settings_of_its_restore(options, capsys) -> None:
    Cluster(Path("data"), [int(options[3])], {"write_quorum": "0"}).restore(BACKUP)
    Path("data/leader/restoring").mkdir()  # as a kill just after the database was moved leaves it
    assert main(["restore", str(BACKUP), *options]) == 2
    assert main(advice(capsys.readouterr().err, "retinue")[1:]) == 0
    assert_restored(options)


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("once", ["cluster.json", "leader/retinue.db", "leader/retinue.db-wal"])
def test_a_local_restore_is_finished_from_any_point(options, number, once, capsys) -> None:
    interrupt(options, number, Path("data", once), whole=True)
    if main(["restore", str(BACKUP), *options]):
        assert main(advice(capsys.readouterr().err, "retinue")[1:]) == 0
    assert_restored(options)


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("once", ["secret", "data/restoring/retinue.db-wal", "node.json", "node.log"])
def test_a_restore_into_a_home_is_finished_from_any_point(machines, number, once) -> None:
    home, is_complete = machines.home("a"), once.startswith("node")
    options = machines.options("a")
    interrupt(["--home", str(home.path), *options], number, home.path / once, whole=is_complete)
    if not is_complete and number == signal.SIGKILL:
        assert "repeat that" in machines.run("a", "start", code=2)
    machines.run("a", "restore", str(BACKUP), *options)
    with Client(json.loads(machines.run("a", "token", "create", "--role=read", "--name=t", "--json"))["url"]) as client:
        assert len([*client.scan("")]) == KEYS
    assert [*home.path.rglob("restoring"), *home.path.rglob(".*")] == [home.path / ".gitignore"]
