"""Every name of a setting works wherever a setting is given."""

import json
import os

import pytest

from retinue import cli
from retinue.cli.options import given_settings
from retinue.cluster.embedded.options import cluster_arguments, runtime_changes
from retinue.errors import SettingsError
from retinue.plumbing.settings import DEFINITIONS, by_own_names

pytestmark = pytest.mark.main


def parse(words: str):
    return cli.shared_parser().parse_args(words.split())


def test_each_name_of_each_setting_stands_for_its_variable():
    for setting in DEFINITIONS:
        for name in setting.name, setting.flag[2:], *setting.environment:
            assert by_own_names([(name, "1")]) == {setting.name: "1"}
            [(variable, value)] = parse(f"serve {name}=1").assigned_variables.items()
            assert (variable in setting.environment, value) == (True, "1")
            assert variable == name or name not in setting.environment


def test_start_takes_assignments_beside_a_node_and_options():
    parsed = parse("start QUORUM_SIZE=2 follower1 --MAX_DELAY 8 tls=off FOLLOWER_COUNT=3 --data-dir port=1")
    assert parsed.node == "follower1"
    assert parsed.assigned_variables == {"QUORUM_SIZE": "2", "TLS": "off", "FOLLOWER_COUNT": "3"}
    assert given_settings(parsed) == {"max_delay_ms": "8", "data_dir": "port=1"}


@pytest.mark.parametrize(
    ("command", "variables", "error"),
    [
        ("start", "WRITE_QUORUM=1 QUORUM_SIZE=2", "WRITE_QUORUM=1 and QUORUM_SIZE=2 conflict"),
        ("start", "WRITE_QUORUM= ROLE=leader FOLLOWER_COUNT=x", "FOLLOWER_COUNT=x is not allowed"),
        ("nodes", "PORT=1 DATA_DIR=~nobody-here/x", "DATA_DIR=~nobody-here/x is not allowed"),
        (
            "lab quorum --preset classic --simulated",
            "WRITE_QUORUM=2 FOLLOWER_COUNT=3 MIN_DELAY=x",
            "MIN_DELAY=x is not",
        ),
    ],
)
def test_a_word_acts_as_its_variable(tmp_path, monkeypatch, capsys, command, variables, error):
    monkeypatch.chdir(tmp_path)
    before = dict(os.environ)
    as_words = cli.main(f"{command} {variables}".split()), capsys.readouterr()
    assert error in as_words[1].err
    assert dict(os.environ) == before
    for variable in variables.split():
        monkeypatch.setenv(*variable.split("="))
    assert (cli.main(command.split()), capsys.readouterr()) == as_words


def test_keys_values_and_files_are_no_settings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "port=1").touch()
    assert parse("restore port=1").file == "port=1"
    assert parse("put PORT=1 WRITE_QUORUM=2").key == "PORT=1"
    assert parse("scan PORT=1").prefix == "PORT=1"


@pytest.mark.parametrize(
    ("word", "advice"),
    [
        *[("tset", "`./run.sh test`?"), ("tests", "`./run.sh test`?"), ("doc", "`./run.sh docs`?")],
        *[("set", "`./run.sh retinue put`?"), ("prefix", "see `./run.sh help`"), ("trace", "see `./run.sh help`")],
    ],
)
def test_a_mistake_under_run_sh_leads_to_its_subcommands_too(monkeypatch, capsys, word, advice):
    monkeypatch.setenv("RETINUE_COMMAND", "./run.sh retinue")
    with pytest.raises(SystemExit):
        cli.main([word])
    assert advice in capsys.readouterr().err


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
