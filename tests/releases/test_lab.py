"""Today's laboratory on insecure nodes of the last release that refused changes of their delays."""

import pytest

from retinue.cli import main
from retinue.cluster.ports import free_ports
from tests.clusters import RecordedCluster


@pytest.mark.slow
def test_options_for_delays_are_refused_and_a_preset_yields(tmp_path, capsys):
    settings = {"host": "0.0.0.0", "insecure": "true"}
    cluster = RecordedCluster(tmp_path / "cluster", free_ports(2), settings, release="83c05c4")
    with cluster.old_release(), cluster:
        perf = ["lab", "quorum", "--preset=classic", "--quorums=1", f"--out={tmp_path}", "--url", cluster.url("leader")]
        assert main([*perf, "--max-delay-ms=50"]) == 2
        assert "leave out the options" in capsys.readouterr().err
        assert main(perf) == 0
        assert "Not applied" in capsys.readouterr().err
