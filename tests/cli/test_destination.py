"""Which cluster a subcommand means, with which token and CA."""

import os

import pytest

from retinue import tokens
from retinue.cli import build_parser, destination
from retinue.cluster.home.files import Home, Identity
from retinue.cluster.local.lookup import DEFAULT_URL

HASH = "ab" * 32
CLUSTER_URL = f"retinue://own@a,b:8001?ca={HASH}"
OF_URL = ("https://a:8000", "https://b:8001")
MEMBERS = ("https://127.0.0.2:8000", "https://127.0.0.3:8000")
OF_HOME = object()


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("retinue.cluster.local.lookup._CHECKOUT", tmp_path)
    monkeypatch.setattr(destination, "default_home", lambda: Home(tmp_path / "none"))
    made = Home(tmp_path / "home")
    made.path.mkdir()
    made.write_identity(Identity("a", "127.0.0.2", 8000, "127.0.0.2"))
    made.write(made.members_file, "\n".join(MEMBERS))
    tokens.create_secret(made.secret_file)
    return made


@pytest.mark.parametrize(
    ("words", "variables", "urls", "token", "ca"),
    [
        ("", {}, (DEFAULT_URL,), "", None),
        ("--url x:1", {"RETINUE_URL": CLUSTER_URL, "RETINUE_TOKEN": "t"}, ("http://x:1",), "t", None),
        ("--url x:1 --home home", {}, ("http://x:1",), "", None),
        (f"--url {MEMBERS[1]} --home home", {}, MEMBERS[1:], OF_HOME, OF_HOME),
        (f"--url {MEMBERS[1]},https://x:1 --home home", {}, (MEMBERS[1], "https://x:1"), "", None),
        (f"--url {CLUSTER_URL}", {"RETINUE_TOKEN": "t"}, OF_URL, "own", HASH),
        ("--url retinue://a,b:8001", {"RETINUE_TOKEN": "t"}, OF_URL, "t", None),
        ("--home home", {"RETINUE_URL": CLUSTER_URL}, MEMBERS, OF_HOME, OF_HOME),
        ("--home home", {"RETINUE_TOKEN": "t"}, MEMBERS, "t", OF_HOME),
        ("", {"RETINUE_URL": CLUSTER_URL, "RETINUE_HOME": "home"}, OF_URL, "own", HASH),
        ("", {"RETINUE_HOME": "home"}, MEMBERS, OF_HOME, OF_HOME),
    ],
)
def test_the_order_of_precedence(home, monkeypatch, words, variables, urls, token, ca):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    parsed, before = build_parser().parse_args(["status", *words.split()]), dict(os.environ)
    with destination.resolved_cluster(parsed):
        to = destination.resolve(parsed)
        assert os.environ == before
    assert to.urls == urls
    assert to.token == (home.operator_token() if token is OF_HOME else token)
    assert to.ca == (str(home.ca_file) if ca is OF_HOME else ca)


@pytest.mark.usefixtures("home")
@pytest.mark.parametrize(
    ("words", "url", "token"),
    [
        ("verify", ",".join(OF_URL), "own"),
        (f"bench --url retinue://own@a?ca={HASH}", OF_URL[0], "own"),
        ("bench", None, None),
        ("check solution", None, None),
    ],
)
def test_subcommands_that_read_variables_get_them_for_their_time(monkeypatch, words, url, token):
    monkeypatch.setenv("RETINUE_URL", CLUSTER_URL)
    parsed = build_parser(laboratory=words.split()).parse_args(words.split())
    with destination.resolved_cluster(parsed):
        assert (parsed.url, os.environ.get("RETINUE_TOKEN")) == (url, token)
    assert "RETINUE_TOKEN" not in os.environ


def test_a_measurement_goes_to_the_leader_of_a_cluster_url(machines):
    machines.create("b", "join", machines.create("a", "init").split()[-1])
    cluster_url = machines.run("a", "token", "create", "--role", "write", "--name", "t").strip().partition("=")[2]
    first, second = (machines.home(name).identity().url for name in "ab")

    def measured(command="bench"):
        words = [*command.split(), "--url", cluster_url]
        parsed = build_parser(laboratory=words).parse_args(words)
        with destination.resolved_cluster(parsed):
            return parsed.url

    assert measured() == first
    machines.run("b", "promote")
    assert measured() == measured("lab quorum --followers 1") == second
    assert measured(f"lab quorum --followers {second}") == first, "otherwise the lab would leave out the first node"
    machines.kill("a")
    assert measured() == second
    machines.kill("b")
    assert measured() == first
