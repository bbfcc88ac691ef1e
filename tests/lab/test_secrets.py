"""No lab command prints, logs or stores a secret, whether it succeeds or fails."""

import json
import logging

import pytest

from retinue import cli
from tests.lab.plots import without_rendering
from tests.lab.serving import serving, store_routes

CLOSED = "127.0.0.1:1"

URLS = [
    *(
        f"{scheme}://me:{password}@{CLOSED}"
        for scheme in ("http", "redis", "postgresql", "postgresql+psycopg", "mongodb")
        for password in ("SECRET", "SECRET/SECRET", "SECRET@SECRET", "SECRET%zz", "SECRET#SECRET", "SECRET?SECRET")
    ),
    *(
        f"{scheme}://{rest}"
        for scheme in ("http", "redis", "postgresql")
        for rest in (
            f"me:SECRET, SECRET@{CLOSED}",
            f"me:[SECRET]\udcffSECRET@{CLOSED}",
            f"SECRET@{CLOSED}",
            "127.0.0.1:SECRET",
            f"{CLOSED}/db?password=SECRET",
            f"{CLOSED}/db?password=SECRET&SECRET",
            f"{CLOSED}/db?password=SECRET%zz",
            f"{CLOSED}/db?password=SECRET@SECRET,SECRET",
            f"{CLOSED}?token=SECRET,SECRET",
            f"me:SECRET@{CLOSED},{CLOSED}/db",
        )
    ),
    f"me:SECRET@{CLOSED}",
    f"http:/me:SECRET@{CLOSED}",
    f"{CLOSED}?token=SECRET",
    "host=127.0.0.1 port=1 password='SECRET SECRET'",
    f"{CLOSED},password=SECRET",
]

QUICK = ("--quorums", "1", "--writes", "4", "--concurrency", "1")


@pytest.fixture
def run(tmp_path, capfd, caplog, monkeypatch):
    """Runs a command in an empty folder, and checks all that it prints, logs and writes."""
    monkeypatch.chdir(tmp_path)
    caplog.set_level(logging.INFO)

    def run_checked(*words):
        try:
            code = cli.main(words)
        except SystemExit as ended:
            code = ended.code
        printed = "".join(capfd.readouterr()) + caplog.text
        assert "secret" not in printed.lower().replace(str(tmp_path).lower(), ""), words
        assert "This is a bug" not in printed, words
        assert not [file for file in tmp_path.rglob("*.*") if b"SECRET" in file.read_bytes()], words
        return code, printed

    return run_checked


@pytest.mark.slow(unless=["lab advice --json --url", "verify --json --url"])
@pytest.mark.parametrize(
    "command",
    [
        "lab advice --json --url",
        "lab quorum --json --url",
        f"lab staleness --url http://{CLOSED} --followers",
        "verify --json --url",
        f"verify --url http://{CLOSED} --followers",
    ],
)
def test_urls_that_fail(run, command):
    for url in URLS:
        assert run(*command.split(), url)[0] != 0


@pytest.mark.parametrize(
    "command", ["lab", "lab quorum --ulr", "lab quorum --preset", "lab loss --on", "lab report", "verify --timeout"]
)
def test_a_url_in_the_wrong_place(run, command):
    assert run(*command.split(), f"postgresql://me:SECRET SECRET@{CLOSED}/db")[0] == 2


def test_a_url_in_the_environment(run, monkeypatch):
    monkeypatch.setenv("RETINUE_URL", f"http://me:SECRET/SECRET@{CLOSED}")
    assert run("verify")[0] == 2


@without_rendering()
def test_commands_that_succeed(run, cluster, tmp_path):
    leader, *followers = (cluster.url(name).replace("//", "//me:SECRET,SECRET@") for name in cluster.names)
    where = (f"--url={leader}", "--followers", ",".join(followers))
    assert run("lab", "advice", "--url", leader, "--probes", "1")[0] == 0
    assert run("lab", "quorum", *where, *QUICK, "--details")[0] == 0
    assert run("verify", *where, "--json")[0] == 0

    (results,) = tmp_path.glob("results/*/results.json")
    record = json.loads(results.read_text())
    assert "--writes 4" in record["command"]
    results.write_text(
        json.dumps(record | {"command": f"retinue lab quorum --url {leader}"})
    )  # as earlier releases did
    assert run("lab", "report", str(results.parent))[0] == 0


@without_rendering()
def test_a_restart_command_and_a_token_that_a_server_echoes(run, monkeypatch, tmp_path):
    monkeypatch.setenv("RETINUE_TOKEN", "SECRET")
    routes = store_routes("POST /write", "GET /read", "GET /dump")
    with serving(routes | {"POST /write": lambda *_: (403, {"error": "Bearer SECRET may not write"})}) as url:
        server = ("lab", "quorum", "--url", url, "--dialect", "write", *QUICK)
        assert "exit code 1" in run(*server, "--restart", "false {quorum} -pSECRETWORD")[1]
        printed = run(*server, "--restart", "true {quorum} -pSECRETWORD", "--details")[1]
    assert "Bearer *** may not write" in printed + "".join(file.read_text() for file in tmp_path.rglob("*.json"))
