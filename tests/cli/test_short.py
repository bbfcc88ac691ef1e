"""The short subcommands as real processes, because only there they import lazily, from Python 3.15 on."""

import argparse
import json
import os
import subprocess
import sys
from contextlib import closing
from dataclasses import dataclass

import pytest
import redis

from retinue import Client, __version__, cli, tokens
from retinue.__main__ import SHORT
from retinue.plumbing.ports import free_ports
from retinue.plumbing.tls.identity import ca_hash
from tests.plumbing.tls.encrypted import CA, OTHER_CA, settings_in, wait_for_leader
from tests.waiting import wait_until

pytestmark = pytest.mark.main

HAS_LAZY_IMPORTS = sys.version_info >= (3, 15)
TIMEOUT_S = 60

WITH_REPORT = """
import atexit, runpy, sys

def report():
    with open("modules", "w") as file:
        print(*sys.modules, file=file)

def forbid_children(event, arguments):
    assert event not in ("subprocess.Popen", "os.posix_spawn", "os.exec", "os.fork"), arguments

atexit.register(report)
sys.addaudithook(forbid_children)
runpy.run_module("retinue", run_name="__main__")
"""

WITH_CTRL_C = """
import runpy, signal, sys

def interrupt(event, arguments, pending=[sys.argv.pop(1)]):
    if event == "import" and arguments[0] in pending:
        pending.clear()
        signal.raise_signal(signal.SIGINT)

sys.addaudithook(interrupt)
runpy.run_module("retinue", run_name="__main__")
"""

WITH_IMPORT_LOG = """
import runpy, sys

log = open("imports", "w", buffering=1)
sys.addaudithook(lambda event, arguments: event == "import" and print(arguments[0], file=log))
runpy.run_module("retinue", run_name="__main__")
"""


@dataclass
class Done:
    code: int
    out: str
    err: str
    modules: set[str]


@pytest.fixture
def retinue(tmp_path):
    def run(line, program=WITH_REPORT, stdout=subprocess.PIPE, **variables):
        done = subprocess.run(
            [sys.executable, "-Pc", program, *line.split()],
            env=os.environ | {"RETINUE_HOME": str(tmp_path / "no home")} | variables,
            cwd=tmp_path,
            stdout=stdout,
            stderr=subprocess.PIPE,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        report = tmp_path / "modules"
        modules = {*report.read_text().split()} if report.exists() else set()
        return Done(done.returncode, done.stdout, done.stderr, modules)

    return run


@pytest.fixture(scope="module")
def url(host, tmp_path_factory):
    """The URL of a node with TLS that requires a token. It has the keys `color` and `old`."""
    folder = tmp_path_factory.mktemp("short")
    token = tokens.create(folder / "tokens", "admin")
    node = host.start(settings_in(folder, followers=(), write_quorum=0, token_file=folder / "tokens"))
    wait_for_leader(node)
    url = f"retinue://{token}@127.0.0.1:{node.http.port}?ca={ca_hash(CA)}"
    with Client(url) as client:
        client.put("color", "blue")
        client.put("old", "value")
    yield url
    host.stop(node)


WITH_TLS = [
    ("put size 42 --json-value --ttl 1h", 0, "committed as version"),
    ("get color", 0, "blue"),
    ("delete old", 0, "committed as version"),
    ("scan col", 0, "color\tblue\n"),
    ("status", 0, "writes: accepted"),
    ("config", 0, "write_quorum"),
    ("member list", 0, "https://"),
    ("token list --json", 0, '"tokens"'),
    ("ca --hash", 0, ca_hash(CA)),
    ("settings", 0, "RETINUE_WRITE_QUORUM"),
    ("version", 0, f"retinue {__version__}\n"),
    ("--version", 0, f"retinue {__version__}\n"),
    ("--help", 0, "Read and write keys:"),
    ("-h", 0, "Read and write keys:"),
    ("get missing", 3, "retinue: Key 'missing' has no value.\n"),
    ("put color red --if-absent", 1, "retinue: "),
    ("get", 2, "required: KEY"),
    ("member lst", 2, "did you mean `retinue member list`?"),
]
WITH_LOCAL_CLUSTER = [
    ("nodes", "writes: accepted"),
    ("proxy-url", "redis://127.0.0.1:"),
    ("status", "writes: accepted"),
]


def test_every_short_subcommand_has_a_case():
    assert {case[0].split()[0] for case in (*WITH_TLS, *WITH_LOCAL_CLUSTER)} == {*SHORT}


@pytest.mark.parametrize(("line", "code", "text"), WITH_TLS, ids=[case[0] for case in WITH_TLS])
def test_with_tls_and_a_token(retinue, url, line, code, text):
    done = retinue(line, RETINUE_URL=url)
    assert done.code == code, done.err
    assert text in (done.err if code else done.out)
    assert (done.out if code else done.err) == ""


@pytest.mark.parametrize(("line", "text"), WITH_LOCAL_CLUSTER)
def test_with_a_local_cluster(retinue, retinue_cluster, line, text):
    if line == "proxy-url":
        assert retinue_cluster.proxy_url  # Reading it starts the proxy.
    done = retinue(line, DATA_DIR=str(retinue_cluster.directory))
    assert done.code == 0, done.err
    assert text in done.out


def test_a_wrong_token_or_ca_is_an_error(retinue, url):
    done = retinue("get color --json", RETINUE_URL=f"retinue://wrong@{url.partition('@')[2]}")
    assert (done.code, json.loads(done.out)["status"]) == (1, 401)
    done = retinue("get color", RETINUE_URL=url.replace(ca_hash(CA), ca_hash(OTHER_CA)))
    assert (done.code, done.out, len(done.err.splitlines())) == (4, "", 1)
    assert "CA" in done.err


def test_a_closed_pipe_ends_the_command_quietly(retinue, url):
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb") as pipe:
        done = retinue("get color", stdout=pipe, RETINUE_URL=url)
    assert (done.code, done.err) == (1, "")


@pytest.mark.parametrize("module", ["retinue.cli", "retinue.plumbing.processes", "httptools"])
def test_ctrl_c_during_an_import_shows_no_traceback(retinue, url, module):
    done = retinue(f"{module} get color", WITH_CTRL_C, RETINUE_URL=url)
    assert (done.code, done.out, done.err) == (cli.EXIT_INTERRUPTED, "", "retinue: Interrupted.\n")


def test_get_loads_only_what_it_uses(retinue, alone):
    """The key has the name of a subcommand."""
    done = retinue(f"get lab --url {alone.http.url}")
    assert done.code == 3, done.err
    of_subcommands = {f"retinue.cli.{name}" for name in cli.MODULES} | {name for name, _ in cli.LABORATORY.values()}
    assert done.modules & of_subcommands == {"retinue.cli.keys"}
    assert not done.modules & {"rich", "cryptography", "retinue.node.node"}
    if HAS_LAZY_IMPORTS:
        assert not done.modules & {"ssl", "asyncio", "psutil", "retinue.cluster.local.cluster"}


@pytest.mark.parametrize("module", cli.MODULES)
def test_the_table_names_the_subcommands_of_each_module(module):
    (subcommands,) = [each for each in cli.shared_parser(module)._actions if each.nargs == argparse.PARSER]
    assert {*subcommands.choices} == {*cli.MODULES[module]}, "correct MODULES in cli/__init__.py"


def test_no_subcommand_that_runs_a_server_is_short():
    servers = {"serve", "up", "start", "restart", "proxy", "dashboard", "init", "join", "restore", *cli.LABORATORY}
    assert not servers & {*SHORT}


def test_a_node_serves_without_imports_even_if_the_environment_asks_for_lazy_ones(tmp_path):
    port, redis_port = free_ports(2)
    options = [f"--port={port}", f"--resp-port={redis_port}", "--data-dir=data", "--write-quorum=0"]
    command, log = [sys.executable, "-Pc", WITH_IMPORT_LOG, "serve", *options], tmp_path / "node.log"
    with log.open("w") as stderr:
        node = subprocess.Popen(command, env=os.environ | {"PYTHON_LAZY_IMPORTS": "all"}, cwd=tmp_path, stderr=stderr)
    try:
        wait_until(lambda: f"127.0.0.1:{port}" in log.read_text(), "the node listens", TIMEOUT_S)
        at_start = (tmp_path / "imports").read_text().split()
        with Client(f"http://127.0.0.1:{port}", timeout_s=TIMEOUT_S) as client:
            client.put("color", "blue")
            assert [item.value for item in client.scan()] == ["blue"]
            assert client.status()["role"] == "leader"
        with closing(redis.Redis("127.0.0.1", redis_port)) as client:
            assert client.hset("user", "name", "value") == 1
            assert client.eval("return 1", 0) == 1
        assert (tmp_path / "imports").read_text().split()[len(at_start) :] == []
    finally:
        node.terminate()
        node.wait(TIMEOUT_S)
