"""`retinue lab advice` on a retinue cluster."""

import json
from pathlib import Path

import pytest

from retinue import Client, cli
from retinue.cluster.local.cluster import Cluster
from retinue.lab.advice.quorums import advise
from tests.waiting import in_loop, until


def test_each_quorum_waits_for_its_followers_and_no_key_is_left(
    cluster: Cluster, capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)  # where the report goes
    leader, follower = (cluster.url(name) for name in cluster.names[:2])
    with Client(leader) as client:
        before = client.request("GET", "/config")
        assert cli.main(["lab", "advice", "--url", f"redis://127.0.0.1:{before['resp_port']}"]) == 1
        assert "is a retinue node: give its HTTP address" in capsys.readouterr().err
        client.request("PATCH", "/config", {"max_delay_ms": 60, "min_delay_ms": 60})
        try:
            assert cli.main(["lab", "advice", "--url", leader, "--probes", "5", "--json"]) == 0
        finally:
            client.request("PATCH", "/config", {"max_delay_ms": 0, "min_delay_ms": 0})
        assert client.request("GET", "/config") == before
        assert not client.scan("retinue-lab-advice").items
    advice = json.loads(capsys.readouterr().out)
    (page,) = tmp_path.glob("results/*/report.html")
    assert page.parent == tmp_path / advice["folder"]
    assert f"retinue config --url {leader} write_quorum=1" in page.read_text()
    assert page.with_name("advice.png").exists()
    assert advice["write_quorum"] == 1
    assert sorted(advice["replicas"]) == sorted(cluster.names[1:])
    alone, first, second = (row["p50_ms"] for row in advice["quorums"])
    assert alone < 60 <= first
    assert second >= 60
    assert advice["settings"][0]["line"] == f"retinue config --url {leader} write_quorum=1"

    assert cli.main(["lab", "advice", "--url", follower]) == 1
    assert f"give the address of the leader, {leader}" in capsys.readouterr().err


@in_loop
async def test_no_quorum_is_suggested_while_a_follower_is_down(cluster):
    leader, absent = cluster.url(cluster.names[0]), cluster.names[2]

    async def withheld():
        return f"leaves out {absent}" in (advice := await advise(leader, 1)).withheld and not advice.settings

    cluster.kill(absent)
    await until(withheld, "the leader has noticed")
