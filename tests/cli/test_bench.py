"""`retinue bench`, on its own cluster and on a running one."""

import json
from pathlib import Path

import pytest

from retinue import cli


def bench(capsys: pytest.CaptureFixture[str], options: str) -> tuple[int, object]:
    code = cli.main(["bench", "--duration", "0.1", "--json", *options.split()])
    return code, json.loads(capsys.readouterr().out)


def test_all_combinations_are_measured_and_saved(capsys, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    options = "--followers 1 --quorum 0..1 --memory --door resp,http --operation read,write --pipeline 4 --clients 2"
    code, report = bench(capsys, options)
    assert (code, report["complete"], report["files"]) == (0, True, ["bench.json", "writes.png", "reads.png"])
    assert [(point["door"], point["operation"], point["quorum"], point["pipeline"]) for point in report["points"]] == [
        (door, operation, quorum, pipeline)
        for door, pipeline in (("http", 1), ("resp", 4))
        for operation, quorum in (("write", 0), ("write", 1), ("read", None))
    ]
    assert all(point["requests"] and not point["failures"] for point in report["points"])
    assert json.loads((Path(report["folder"]) / "bench.json").read_text())["points"] == report["points"]
    assert [path.name for path in tmp_path.iterdir()] == ["results"]


def test_failures_are_counted_by_status_and_error_code(capsys, start_leader, tmp_path: Path) -> None:
    leader = start_leader(value_limit_bytes=10)
    code, report = bench(capsys, f"--url {leader.http.url} --door http,resp --clients 1 --out {tmp_path}")
    assert code == 1
    assert [(list(point["failures"]), point["p50_ms"]) for point in report["points"]] == [
        (["413"], None),
        (["ERR"], None),
    ]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--quorum 3 --followers 2", "above the number of followers"),
        ("--pipeline 4", "add --door resp"),
        ("--clients 0", "--clients=0 is not allowed"),
        ("--door ftp", "--door=ftp is not allowed"),
        ("--memory --storage disk", "conflict"),
        ("--url http://127.0.0.1:1 --quorum 1", "omit it, or omit --url"),
        ("--quick --door resp", "omit --door"),
        ("--quick --quorum 1,2", "takes one value"),
    ],
)
def test_impossible_options_are_refused(capsys, options: str, message: str) -> None:
    code, problem = bench(capsys, options)
    assert code == 2
    assert message in problem["detail"]


def test_the_address_of_a_follower_is_refused_with_advice_that_works(capsys, retinue_cluster, tmp_path: Path) -> None:
    options = f"--clients 1 --out {tmp_path} --url"
    assert cli.main(["bench", *options.split(), retinue_cluster.followers[0].url]) != 0
    assert "give the leader's address" in capsys.readouterr().err
    assert bench(capsys, f"{options} {retinue_cluster.leader.url}")[0] == 0
