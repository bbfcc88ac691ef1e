"""Every name of a setting works wherever a setting is given."""

import json

import pytest

from retinue import cli
from retinue.cli.options import given_settings
from retinue.cluster.embedded.options import cluster_arguments, runtime_changes
from retinue.errors import SettingsError
from retinue.plumbing.settings import DEFINITIONS, by_own_names

pytestmark = pytest.mark.main


def parse(words: str):
    return cli.shared_parser().parse_args(words.split())


def test_each_name_of_each_setting_stands_for_its_option():
    for setting in DEFINITIONS:
        for name in setting.name, setting.flag[2:], *setting.environment:
            assert by_own_names([(name, "1")]) == {setting.name: "1"}
            assert given_settings(parse(f"serve {name}=1")) == {setting.name: True if setting.is_switch else "1"}


def test_start_takes_assignments_beside_a_node_and_options():
    parsed = parse("start QUORUM_SIZE=2 follower1 --MAX_DELAY 8 tls=off FOLLOWER_COUNT=3 --data-dir port=1")
    assert (parsed.node, parsed.follower_count) == ("follower1", "3")
    assert given_settings(parsed) == {"write_quorum": "2", "max_delay_ms": "8", "tls": False, "data_dir": "port=1"}


def test_keys_values_and_files_are_no_settings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "port=1").touch()
    assert parse("restore port=1").file == "port=1"
    assert parse("put PORT=1 WRITE_QUORUM=2").key == "PORT=1"


@pytest.mark.parametrize("subcommand", ["start", "config"])
def test_an_unknown_name_gets_a_suggestion(capsys, subcommand):
    assert cli.main([subcommand, "quorum=2"]) == 2
    assert "quorum is not a setting: did you mean write_quorum?" in capsys.readouterr().err


def test_local_cluster_takes_the_names_of_the_variables():
    arguments = cluster_arguments(3, None, {"WRITE_QUORUM": 1, "max_delay": 5})
    assert (arguments.settings["write_quorum"], arguments.chosen) == ("1", {"write_quorum", "max_delay_ms"})
    assert runtime_changes({"MIN_DELAY": 1}) == {"min_delay_ms": 1}
    with pytest.raises(SettingsError, match="WRITE_QUORUM=1 and quorum_size=2 conflict"):
        runtime_changes({"WRITE_QUORUM": 1, "quorum_size": 2})


def test_a_running_node_takes_the_names_of_the_variables(nodes, capsys):
    nodes.start(1, 0)
    nodes.wait_for(1)
    assert cli.main(["config", "--json", "--url", nodes.url(0), "WRITE_QUORUM=0", "MAX_DELAY=0.8s"]) == 0
    assert json.loads(capsys.readouterr().out).items() >= {"write_quorum": 0, "max_delay_ms": 800}.items()
    assert nodes.send("PATCH", "/config", {"MIN_DELAY": 5}).json()["min_delay_ms"] == 5
    refused = nodes.send("PATCH", "/config", {"quorum": 1})
    assert (refused.status, "did you mean write_quorum?" in refused.json()["detail"]) == (422, True)
