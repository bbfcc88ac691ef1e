"""A local cluster keeps its protection: its settings outlast a stop, and no variable that requests one is ignored."""

import json
import shutil
import subprocess

import pytest

from retinue import LocalCluster, cli, tokens
from retinue.cli.local import new_cluster
from retinue.cli.local_options import read_options
from retinue.client.blocking import call
from retinue.cluster.home.files import NEW_SETTINGS, Home, Identity
from retinue.cluster.local.cluster import Cluster
from retinue.errors import RetinueError, SettingsError
from retinue.plumbing import processes
from retinue.plumbing.ports import free_ports
from retinue.plumbing.settings import PROTECTIONS, collect
from tests.serving import ports_in_a_row


@pytest.fixture
def directory(tmp_path, monkeypatch):
    monkeypatch.setenv("DATA_DIR", str(tmp_path / "data"))
    yield tmp_path / "data"
    cli.main(["stop"])


@pytest.fixture
def run(capsys):
    def run(*arguments, code=0):
        status, printed = cli.main(arguments), capsys.readouterr()
        assert status == code, printed
        return printed

    return run


def stopped_with(directory, **settings):
    cluster = Cluster(directory, range(20_000, 20_003), settings)
    with cluster.locked():
        cluster.write_state({}, stopped=True)


def next_start(directory, *arguments, **variables):
    options = read_options(
        cli.shared_parser().parse_args(["start", *arguments]), {"DATA_DIR": str(directory)} | variables
    )
    return new_cluster(options, Cluster.load(directory))


@pytest.mark.main
def test_tokens_and_tls_outlast_a_stop_and_the_owner_needs_no_python(directory, run, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("REQUIRE_TOKEN", "true")
        run("start", "--tls", "--follower-count", "0", "--port", str(port := free_ports(1)[0]))
    run("put", "color", "blue")
    run("stop")
    token = run("token", "operator").out.strip()
    started = run("start")
    assert f"Kept from the last start: port={port}, require_token=true, tls=true." in started.err
    assert "Watch it in a browser" in started.out
    url, ca = f"https://127.0.0.1:{port}", directory / "ca.pem"
    assert [call(url, "GET", "/kv/color", ca=ca, token=each).status for each in ("", token)] == [401, 200]
    assert "use `restart`" in run("start", "--unset", "tls", code=2).err

    run("stop")
    shutil.rmtree(directory / "leader")
    for subcommand in "start", "restart", "up":
        assert "no node's retinue.db is left" in run(subcommand, code=1).err


def test_only_the_simulated_network_ends_with_a_stop(directory):
    lasting = {"write_quorum": "1", "token_file": "/tokens", "history_s": "60"}
    stopped_with(directory, **lasting, min_delay_ms="5", max_delay_ms="9", loss="0.1", seed="7")
    cluster = next_start(directory)
    assert (cluster.settings, cluster.ports) == (lasting, (20_000, 20_001, 20_002))
    assert next_start(directory, MAX_DELAY="3").settings == lasting | {"max_delay_ms": "3.0"}


def test_a_kept_setting_is_turned_off_by_name(directory, capsys):
    stopped_with(directory, tls="True", token_file="/tokens")
    cluster = next_start(directory, "--no-tls", "--unset", "token-file", "--unset", "PORT", TOKEN_FILE="/other")
    assert (cluster.settings, cluster.ports[0], capsys.readouterr().err) == ({"tls": "False"}, 8000, "")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--unset", "tokenfile"], "did you mean token_file?"),
        (["--unset", "role"], "so leave it out"),
        (["--unset", "tls", "--tls"], "conflict"),
        (["--follower-count", "1"], "has kept that value: give another one, or --unset write_quorum"),
    ],
)
def test_a_mistake_with_a_kept_setting_names_its_cure(directory, run, arguments, message):
    stopped_with(directory, write_quorum="2")
    assert message in run("start", *arguments, code=2).err


def test_the_operator_token_comes_from_a_secret_file_or_a_cluster_with_tokens(directory, run, tmp_path):
    tokens.create_secret(file := tmp_path / "secret")
    printed = run("token", "operator", "--peer-secret-file", str(file), "--json").out
    assert json.loads(printed) == {"token": tokens.operator_token(tokens.read_secret(file))}
    assert "There is no cluster" in run("token", "operator", code=1).err
    stopped_with(directory)
    assert "requires no token" in run("token", "operator", code=1).err


@pytest.mark.parametrize("name", PROTECTIONS)
def test_the_variable_of_a_protection_works_without_the_prefix(name):
    assert collect({}, {name.upper(): "true"})[1] == {name: name.upper()}


def test_a_local_cluster_in_a_program_warns_once_of_a_variable_that_it_ignores(monkeypatch, caplog):
    for variable, text in {"REQUIRE_TOKEN": "yes", "TLS": "1.3", "TOKEN_FILE": "/tokens"}.items():
        monkeypatch.setenv(variable, text)
    for _ in range(2):
        LocalCluster(token_file=None).start().stop()
    assert [message.split()[0] for message in caplog.messages] == ["REQUIRE_TOKEN"]


def test_a_home_warns_of_a_variable_that_it_ignores(tmp_path, monkeypatch):
    home = Home(tmp_path)
    home.write_settings(NEW_SETTINGS)
    home.write_identity(Identity("a", "127.0.0.1", free_ports(1)[0], "127.0.0.1"))
    monkeypatch.setenv("TLS", "true")
    monkeypatch.setenv("RETINUE_TLS_CERT_FILE", "/certificate")
    command = [*processes.RETINUE, "serve", "--home", tmp_path]  # It ends at once, because the home has no secret.
    warning = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60).stderr
    assert (warning.count("is ignored"), warning.split()[1]) == (1, "RETINUE_TLS_CERT_FILE")


@pytest.mark.parametrize("subcommand", ["start", "serve"])
def test_an_unprefixed_protection_does_not_displace_a_home(tmp_path, monkeypatch, subcommand):
    home = Home(tmp_path)
    home.write_settings(NEW_SETTINGS)
    home.write_identity(Identity("a", "127.0.0.1", free_ports(1)[0], "127.0.0.1"))
    monkeypatch.setenv("RETINUE_HOME", str(tmp_path))
    monkeypatch.setenv("TOKEN_FILE", "/tokens")
    command = [*processes.RETINUE, subcommand, *(["--background"] if subcommand == "start" else [])]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60, cwd=tmp_path)
    assert "TOKEN_FILE is ignored, because a home" in done.stderr


def start_arguments(followers=0):
    return "start", "--follower-count", str(followers), "--port", str(ports_in_a_row(followers + 1))


@pytest.mark.main
def test_a_failed_start_leaves_the_earlier_settings(directory, run):
    run(*start_arguments(), "--token-file", "/missing", code=1)
    run("start", "--follower-count", "0", "--require-token")
    run("restart", "--no-require-token", "--token-file", "/missing", code=1)
    assert Cluster.load(directory).settings == {"require_token": "True"}


def test_a_failed_opening_leaves_the_earlier_settings(directory):
    LocalCluster(directory=directory).start().stop()
    with pytest.raises(RetinueError, match="/missing"):
        LocalCluster(directory=directory, token_file="/missing").start()
    LocalCluster(directory=directory).start().stop()


def test_a_store_that_has_lost_its_settings_needs_its_protection_named(directory, run):
    LocalCluster(2, directory=directory, require_token=True).start().stop()
    (directory / "cluster.json").unlink()
    for subcommand in "start", "restart", "up":
        assert "--no-require-token" in run(subcommand, code=2).err
    with pytest.raises(SettingsError, match="require_token=False"):
        LocalCluster(directory=directory).start()
    assert len(next_start(directory, "--no-require-token").names) == 2
    with pytest.raises(RetinueError, match="belongs to a cluster with 1"):
        Cluster(directory, free_ports(1)).start()
    assert Cluster.load(directory) is None


def test_the_protection_of_a_subcommand_outlasts_the_application(directory):
    LocalCluster(directory=directory).start().stop()
    for arguments, is_required in (["--require-token"], True), ([], True), (["--unset", "require_token"], False):
        next_start(directory, *arguments).stop()
        with LocalCluster(directory=directory) as store:
            assert not store.token
        assert next_start(directory).leader_settings.require_token == is_required


@pytest.mark.main
def test_a_restart_resets_the_write_quorum_and_after_a_stop_the_delays(directory, run):
    run(*start_arguments(1), "--write-quorum", "0", "--max-delay-ms", "1")
    run("stop")
    assert "use `retinue start`" in run("up", "--unset", "write_quorum", code=2).err
    run("restart", "--unset", "write_quorum")
    cluster = Cluster.load(directory)
    assert (cluster.settings, cluster.request("leader", "GET", "/health").json_object["write_quorum"]) == ({}, 1)


def test_a_cluster_is_managed_with_its_own_token_whatever_the_environment_has(directory, monkeypatch):
    monkeypatch.setenv("RETINUE_TOKEN", "of-another-cluster")
    stopped_with(directory, require_token="True")
    cluster = Cluster.load(directory)
    assert cluster.health.token == "of-another-cluster"  # The secret cannot be read.
    tokens.create_secret(directory / "peer-secret")
    assert cluster.health.token == cluster.admin_token


def test_the_temporary_cluster_of_the_dashboard_warns_of_a_variable_that_it_ignores(monkeypatch):
    monkeypatch.setenv("REQUIRE_TOKEN", "true")
    command = [*processes.RETINUE, "dashboard", "--port", str(free_ports(1)[0])]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as dashboard:
        first_line = dashboard.stdout.readline()
        dashboard.terminate()
    assert "REQUIRE_TOKEN is ignored" in first_line
