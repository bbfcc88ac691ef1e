"""The image's health check and examples/compose, without an engine. tests/containers runs them on one."""

import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from retinue import Client, cli
from retinue.plumbing.files import entries
from retinue.plumbing.ports import free_ports
from retinue.plumbing.processes import RETINUE
from retinue.plumbing.settings import Settings, load, unknown_variables
from retinue.server.backup.seeding import STAGING_NAME
from tests.serving import ports_in_a_row
from tests.waiting import wait_until

ROOT = Path(__file__).parents[1]
EXAMPLE = yaml.safe_load((ROOT / "examples/compose/compose.yaml").read_text())
OPTIONS, CHECK = re.search(r"HEALTHCHECK(.*?)CMD (.*)", (ROOT / "Dockerfile").read_text().replace("\\\n", "")).groups()


def check(**environ):
    command = [sys.executable, *json.loads(CHECK)[1:]]
    return subprocess.run(command, env=environ, text=True, capture_output=True, timeout=70, check=False)


@pytest.fixture
def start():
    def run(*arguments, **environ):
        node = cleanup.enter_context(subprocess.Popen([*RETINUE, *arguments], env=os.environ | environ))
        cleanup.callback(node.terminate)

    with ExitStack() as cleanup:
        yield run


@pytest.fixture
def secrets(tmp_path):
    """What the example's first command creates."""
    subcommand, _, *clients = EXAMPLE["services"]["secrets"]["command"]
    assert cli.main([subcommand, str(tmp_path / "secrets"), *clients]) == 0
    return tmp_path / "secrets"


def environment(service, secrets):
    given = EXAMPLE["services"][service].get("environment", {})
    return {name: str(value).replace("/run/secrets", str(secrets)) for name, value in given.items()}


# --- the health check ---


@pytest.mark.slow(unless=["true"])
@pytest.mark.parametrize("tls", ["false", "true"])
def test_the_check_fails_with_the_reason_of_the_node(start, secrets, tls):
    port, absent = map(str, free_ports(2))
    assert check(PORT=port).stderr == "No node accepts connections in this container.\n"
    settings = {"PORT": port, "TLS": tls, "RETINUE_PEER_SECRET_FILE": str(secrets / "peer-secret")}
    start("serve", "--memory", "--no-resp", FOLLOWERS=f"127.0.0.1:{absent}", **settings)
    wait_until(lambda: check(PORT=port).stdout, "the node responds", timeout_s=60, poll_s=0.3)
    failed = check(PORT=port)
    assert (failed.returncode, json.loads(failed.stdout)["status"]) == (1, 503)


def test_the_check_finds_the_node_of_a_home(start, tmp_path):
    port = str(ports_in_a_row(1))
    image = {"PORT": port, "RETINUE_ADDRESS_FILE": str(tmp_path / "address")}
    start(
        "init", f"--home={tmp_path}/home", "--name=a", "--address=127.0.0.2", f"--port={port}", "--foreground", **image
    )
    wait_until(lambda: check(**image).returncode == 0, "the check passes", timeout_s=60, poll_s=0.3)
    assert json.loads(check(**image).stdout)["leader"] == f"https://127.0.0.2:{port}"


def test_the_check_outlasts_a_long_step_and_no_compose_file_changes_that():
    given = {name: int(number) for name, number in re.findall(r"--([\w-]+)=(\d+)", OPTIONS)}
    [timeout_s] = map(int, set(re.findall(r"settimeout\((\d+)\)", CHECK)))
    assert timeout_s < given["timeout"]
    assert given["retries"] * (timeout_s + given["interval"]) - given["interval"] >= 6 * Settings.step_limit_ms / 1000
    for file in EXAMPLE, yaml.safe_load((ROOT / "docker-compose.yml").read_text()):
        assert {key for service in file["services"].values() for key in service.get("healthcheck", ())} == {"test"}


# --- the example ---


def test_each_service_mounts_exactly_the_secrets_that_it_names(secrets):
    assert {each["file"] for each in EXAMPLE["secrets"].values()} == {f"secrets/{f.name}" for f in entries(secrets)}
    for name, service in EXAMPLE["services"].items():
        text = (ROOT / "examples/compose/worker/tasks.py").read_text() if name == "worker" else json.dumps(service)
        assert set(re.findall(r"/run/secrets/([\w.-]+)", text)) == set(service.get("secrets", ()))
        assert "ports" not in service
    assert "/secrets/" in (ROOT / "examples/compose/.gitignore").read_text().split()


def test_the_settings_of_the_example_are_valid(secrets):
    assert [unknown_variables(environment(name, secrets)) for name in EXAMPLE["services"]] == [[]] * 7
    nodes = [load({}, environment(name, secrets)) for name in ("node1", "node2", "node3")]
    assert all(node.tls and node.needs_token and node.resp and not node.insecure for node in nodes)
    assert nodes[0].members == tuple(node.name for node in nodes)
    assert environment("proxy", secrets)["RETINUE_URL"] == ",".join([nodes[0].advertise_url, *nodes[0].followers])


def test_a_backup_is_restored_for_serve_and_read_with_a_token_file(start, secrets, tmp_path, monkeypatch, capsys):
    port, backup = free_ports(1)[0], ROOT / "tests/server/backup/format1.jsonl"
    node = {name: value for name, value in environment("node1", secrets).items() if "node" not in value}
    node |= {"RETINUE_HOST": "127.0.0.1", "PORT": str(port), "DATA_DIR": str(tmp_path / "data")}
    client = environment("admin", secrets) | {"RETINUE_URL": f"https://127.0.0.1:{port}"}
    for name, value in (node | client).items():
        monkeypatch.setenv(name, value)
    restore = ["restore", "--for-serve", "--json", str(backup)]
    assert cli.main([*restore, "--memory"]) == cli.main([*restore, "--foreground"]) == 2
    (tmp_path / "data" / STAGING_NAME).mkdir(parents=True)  # as a killed restore leaves it
    refused = subprocess.run([*RETINUE, "serve"], text=True, capture_output=True, timeout=60, check=False)
    assert "repeat `retinue restore`" in refused.stderr
    capsys.readouterr()
    assert cli.main(restore) == 0
    restored = json.loads(capsys.readouterr().out)
    assert cli.main(restore) != 0
    assert "never overwrites" in capsys.readouterr().err

    start("serve", "--no-resp")
    wait_until(lambda: check(PORT=str(port)).returncode == 0, "the check passes", timeout_s=60, poll_s=0.3)
    with Client() as reader:
        assert reader.status()["cluster_id"] == restored["cluster_id"]
    assert cli.main(["backup", str(tmp_path / "again.jsonl"), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["keys"] == restored["keys"] > 0
