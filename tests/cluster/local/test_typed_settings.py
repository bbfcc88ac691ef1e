"""`retinue start` with units and quotes in settings."""

from pathlib import Path

from retinue import cli
from retinue.cluster.local.cluster import Cluster
from retinue.plumbing.ports import free_ports


def test_start_takes_units_and_quotes_and_warns_of_a_lowered_limit(tmp_path: Path, monkeypatch, capsys) -> None:
    variables = {"DATA_DIR": f'"{tmp_path}"', "PORT": f"'{free_ports(1)[0]}'", "FOLLOWER_COUNT": '"0"'}
    variables |= {"MAX_DELAY": "1s", "RETINUE_LOG_LEVEL": "WARN", "RETINUE_BATCH_LIMIT": "5,000"}
    for name, text in variables.items():
        monkeypatch.setenv(name, text)
    try:
        assert cli.main(["start", "leader", "--write-quorum", '"0"', "--value-limit-bytes", "2MB"]) == 0
        assert "RETINUE_BATCH_LIMIT=5000 is above the limit" in capsys.readouterr().err
        assert cli.main(["start", "leader", "--max-delay-ms", "1000", "--value-limit-bytes", "2048k"]) == 0
        assert cli.main(["config", "min_delay_ms=0.5s"]) == 0
        cluster = Cluster.load(tmp_path)
        config = cluster.request("leader", "GET", "/config").json_object
        expected = {"min_delay_ms": 500, "max_delay_ms": 1000, "value_limit_bytes": 2 << 20, "batch_limit": 1024}
        assert {name: config[name] for name in expected} == expected
        assert "1024 is used instead" in cluster.log_file("leader").read_text()
    finally:
        assert cli.main(["stop"]) == 0
    assert not cluster.running("leader")
