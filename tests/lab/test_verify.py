"""`retinue verify` on nodes that agree, differ or do not respond, and on recorded histories."""

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import pytest

from retinue.cli import main
from retinue.cluster.local.cluster import Cluster
from retinue.errors import EXIT_DONE, EXIT_FAILED, EXIT_NOT_WRITTEN, EXIT_USAGE, EXIT_VIOLATION
from retinue.lab.histories.history import Operation, OperationKind, OperationOutcome, save_history
from retinue.lab.histories.replicas import Cell, Difference, DifferenceKind, Settled, compare
from retinue.lab.verify import Findings, differences_table
from tests.lab.serving import serving, store_routes


def verify(cluster: Cluster, *options: object) -> int:
    """The exit code of the command on this cluster."""
    return main(["verify", f"--url={cluster.url('leader')}", *map(str, options)])


def put(**fields: object) -> Operation:
    """The put of a key that no node has."""
    return Operation(client="c", kind=OperationKind.PUT, key="never-written", value="gone", invoked_ms=10, **fields)  # type: ignore[arg-type]


@pytest.mark.slow
def test_the_history_of_an_experiment_is_kept(cluster: Cluster, tmp_path: Path) -> None:
    quick = ["--duration-s=0.5", "--clients=4", "--probe-keys=20", "--max-delay-ms=40"]
    assert main(["lab", "faults", f"--url={cluster.url('leader')}", *quick, f"--out={tmp_path}"]) == EXIT_DONE
    [history] = tmp_path.glob("*/history-*.jsonl")
    assert verify(cluster, "--history", history) == EXIT_DONE


def test_nodes_that_agree_are_counted(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    cluster.request("leader", "PUT", "/kv/color", {"value": "blue"}).checked()
    assert verify(cluster, "--json") == EXIT_DONE
    document = json.loads(capsys.readouterr().out)
    assert (document["equal"], document["differences"], document["violations"], document["silent"]) == (
        True,
        [],
        [],
        {},
    )
    assert document["keys"] >= 1


def test_under_load_only_a_stuck_follower_is_a_violation(nodes, capsys: pytest.CaptureFixture[str]) -> None:
    nodes.start(1, 2, 0)
    nodes.wait_for(2)
    nodes.send("PATCH", "/config", {"links": {"follower2": {"min_ms": 1000, "max_ms": 1000}}}).checked()
    command = ["verify", f"--url={nodes.url(0)}"]
    has_ended = Event()

    def keep_writing() -> None:
        while not has_ended.wait(0.02):
            nodes.put("next")

    nodes.put("first")
    with ThreadPoolExecutor() as pool:
        writing = pool.submit(keep_writing)
        exit_code = main([*command, "--timeout=3"])
        nodes.send("PATCH", "/config", {"held_back": True}, 2)
        exit_code_when_stuck = main([*command, "--timeout=1"])
        nodes.send("PATCH", "/config", {"held_back": False}, 2)
        has_ended.set()
        writing.result()
    assert (exit_code, exit_code_when_stuck) == (EXIT_FAILED, EXIT_VIOLATION)
    assert "keeps taking writes" in capsys.readouterr().out
    assert main(command) == EXIT_DONE


def test_a_history_with_writes_that_are_not_there_is_a_violation(
    cluster: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    save_history(tmp_path / "history", [put(completed_ms=11)])
    assert verify(cluster, "--history", tmp_path / "history") == EXIT_VIOLATION
    message = "Violation: acknowledged writes lost: 1 acknowledged write is gone, such as: 'gone' was acknowledged"
    assert message in capsys.readouterr().out


def test_a_history_that_proves_nothing_is_undecided(
    cluster: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    save_history(tmp_path / "history", [put(outcome=OperationOutcome.FAILED)])
    assert verify(cluster, "--json", "--history", tmp_path / "history") == EXIT_FAILED
    verdicts = json.loads(capsys.readouterr().out)["verdicts"]
    assert verdicts == {"replicas_equal": "yes", "acknowledged_writes_kept": "undecided", "linearizable": "yes"}


def test_only_a_recorded_delete_is_blamed_for_a_key_that_the_leader_lacks() -> None:
    dump = {"never-written": Cell("gone", 0), "sent-by-hand": Cell("new", 50)}
    differences = {"f": compare({}, dump)}
    settled = Settled(leader="leader", dumps={"leader": {}, "f": dump}, differences=differences, waited_ms=0)
    [violation] = Findings("", settled).violations()
    assert violation.startswith("keys that the leader lacks: followers hold 2 replicas")
    assert "delete" not in violation

    delete = Operation(client="c", kind=OperationKind.DELETE, key="never-written", invoked_ms=12, completed_ms=13)
    deleted, extra = Findings("", settled, [put(completed_ms=11), delete]).violations()
    assert deleted.startswith("lost deletes: followers hold 1 replica of a deleted key (f: 1), such as never-written")
    assert "such as sent-by-hand at f" in extra


def test_an_unreadable_leader_is_not_a_violation_by_followers() -> None:
    routes, others = (store_routes("POST /set", "GET /get/{key}", "GET /all") for _ in range(2))
    routes["POST /set"]({}, {"key": "key", "value": "value"})
    dumps_left = 1000

    def write(*request):
        others["POST /set"](*request)
        return routes["POST /set"](*request)

    def dump(*request):
        nonlocal dumps_left
        dumps_left -= 1
        return routes["GET /all"](*request) if dumps_left >= 0 else (500, {"error": "broken"})

    with serving({**routes, "POST /set": write, "GET /all": dump}) as leader, serving(others) as follower:
        where = [f"--url={leader}", f"--followers={follower}", "--dialect=set"]
        words = ["verify", *where, "--timeout=0.3", "--quiet=0.2"]
        assert main(words) == EXIT_VIOLATION
        dumps_left = 1  # for the discovery
        assert main(words) == EXIT_FAILED


def test_a_server_without_a_dump_needs_a_history(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    save_history(tmp_path / "history", [put(completed_ms=11)])
    with serving(store_routes("POST /set", "GET /get/{key}", "GET /hidden")) as url:
        assert main(["verify", f"--url={url}"]) == EXIT_USAGE
        assert "has no dump" in capsys.readouterr().err
        assert main(["verify", f"--url={url}", f"--history={tmp_path / 'history'}"]) == EXIT_VIOLATION


def test_an_unresponsive_node_does_not_count_as_agreement(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    cluster.kill("follower2")
    try:
        assert verify(cluster, "--quiet=0.3") in (EXIT_FAILED, EXIT_NOT_WRITTEN)
    finally:
        cluster.start(["follower2"])
    captured = capsys.readouterr()
    assert "Not all nodes could be compared: " in captured.err
    assert "agree" not in captured.out


@pytest.mark.parametrize("content", [None, b"no json\n", b'{"client": 1}\n', b"\xff\xfe\n"])
def test_a_file_that_is_no_history_is_refused(
    content: bytes | None, cluster: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    if content is not None:
        (tmp_path / "history").write_bytes(content)
    assert verify(cluster, "--history", tmp_path / "history") == EXIT_USAGE
    assert "recorded history" in capsys.readouterr().err


def test_the_table_shows_both_sides_and_the_total() -> None:
    differences = [
        Difference("a", DifferenceKind.OLDER, Cell("new", 7), Cell("old", 3)),
        Difference("b", DifferenceKind.MISSING, Cell("x" * 100, 8), None),
        *(Difference(f"c{number}", DifferenceKind.EXTRA, None, Cell("1", 1)) for number in range(30)),
    ]
    table = differences_table(Settled(leader="leader", dumps={}, differences={"follower1": differences}, waited_ms=0))
    assert table.title == "Differences from leader (32)"
    assert table.rows[0] == ["follower1", "a", "older", "new", 7, "old", 3]
    assert table.rows[1] == ["follower1", "b", "missing", "x" * 37 + "...", 8, None, None]
    assert table.notes == ["The first 20 of 32."]
