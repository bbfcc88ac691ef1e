"""Redaction: secrets are hidden in arguments and text, and the rest stays readable."""

import argparse

import pytest
from hypothesis import given
from hypothesis import strategies as st

from retinue import Client, tokens
from retinue.cli import main
from retinue.client.exchange import parse_address
from retinue.errors import SettingsError
from retinue.plumbing.redaction import RedactingParser, redact, redact_arguments, redact_command, redacted_errors

pytestmark = pytest.mark.main

PLACES = [
    "postgresql://me:{}@db:5432/shop",
    "postgresql+psycopg://me:{}@one:5432,two:5432/shop?sslmode=require",
    "jdbc:postgresql://db/shop?user=me&password={}",
    "redis://:{}@[::1]:6379/0",
    "https://{}@node",
    "http://node/?anything={}",
    "http://a:8000,http://me:{}@b:8000",
    "me:{}@node:8000",
    "http:/me:{}@node",
    "host=db password={} user=me",
    "cache:6379,password={}",
]


@given(st.sampled_from(PLACES), st.text(" @:/?#%&=,;'\"\\[]\n1x\u00e9", max_size=6))
def test_no_part_of_a_password_is_left_whatever_characters_it_has(place, middle):
    argument = place.format(f"HEAD{middle}TAIL")
    shown = [
        *redact_arguments(["--url", argument, f"--url={argument}"]),
        redact(f"--url={argument} is not allowed, nor is {argument!r}.", ["--url", argument]),
    ]
    assert not [text for text in shown if "HEAD" in text or "TAIL" in text]


@pytest.mark.parametrize(
    ("command", "redacted"),
    [
        ("lab --url http://me:pw@node:8000/kv --seed 1", "lab --url 'http://***@node:8000/kv' --seed 1"),
        ("lab --url=redis://me:pw", "lab '--url=redis://***'"),
        ("lab --restart 'db -ppw {quorum}' --token pw --rest=pw", "lab --restart '***' --token '***' '--rest=***'"),
        ("lab --url 'http://me:pw@node", "***@node"),
    ],
)
def test_a_command_line_keeps_everything_else(command, redacted):
    assert redact_command(command) == redacted
    assert "pw" not in redact_command(redacted)


@pytest.mark.parametrize(
    "text",
    [
        "lab --followers http://a:1,http://b:2 --url 'http://[::1]:8000/kv' --out results/a --quorums 1,2",
        "lab --url postgresql://one:5432,two:5432/shop --url 127.0.0.1:6379 --url redis://",
        "lab --dialect 'POST /set, GET /get?key={key}, GET /all'",
    ],
)
def test_a_command_line_without_secrets_is_unchanged(text):
    assert redact_command(text) == redact(text) == text


def test_a_password_that_is_a_common_word_is_not_given_away_by_gaps():
    url = "postgresql://postgres:postgres@db/postgres"
    assert redact(f"{url}: no role postgres", [url]) == "postgresql://***@db/postgres: no role postgres"


def test_text_of_a_server_loses_urls_and_the_secrets_that_it_was_sent(monkeypatch):
    monkeypatch.setenv("RETINUE_TOKEN", "t0ken")
    text = "Bearer t0ken and hunter2 refused, see http://me:pw@node/a?b=c. Use http://USER:PASSWORD@HOST:PORT."
    redacted = "Bearer *** and *** refused, see http://***@node/a?***. Use http://USER:PASSWORD@HOST:PORT."
    assert redact(text, secrets=["hunter2"]) == redacted


@pytest.mark.parametrize(
    "error",
    [
        SettingsError("me:a SECRET@node is wrong", url="me:a SECRET@node"),
        ValueError("me:a SECRET@node"),
        UnicodeEncodeError("utf-8", "SECRET\udcff", 6, 7, "surrogates not allowed"),
    ],
)
def test_errors_are_redacted_whether_they_are_expected_or_not(error):
    with pytest.raises(type(error)), redacted_errors(argparse.Namespace(url="me:a SECRET@node")):
        raise error
    assert "SECRET" not in f"{error!r} {vars(error)}"


@pytest.mark.parametrize(
    "words", [["me:a SECRET@node"], ["go", "--n", "me:SECRET@node"], ["go", "--password", "SECRET"]]
)
def test_usage_errors_are_redacted(words, capsys):
    parser = RedactingParser()
    parser.add_subparsers().add_parser("go").add_argument("--n", type=int)
    with pytest.raises(SystemExit):
        parser.parse_args(words)
    printed = capsys.readouterr().err
    assert "***" in printed or "--password ..." in printed
    assert "SECRET" not in printed


@pytest.mark.parametrize("words", [["-p", "SECRET"], ["-aSECRET"], ["--pw=SECRET"]])
def test_the_value_of_an_unknown_option_is_not_quoted(words, capsys):
    with pytest.raises(SystemExit):
        RedactingParser().parse_args(words)
    message = capsys.readouterr().err
    assert (f"unrecognized arguments: {words[0][:2]}" in message, "SECRET" in message) == (True, False)


def test_a_token_from_a_file_is_hidden_like_one_from_the_environment(tmp_path, monkeypatch):
    (tmp_path / "token").write_text("m0unted\n")
    monkeypatch.setenv(tokens.CLIENT_FILE_VARIABLE, str(tmp_path / "token"))
    assert redact(f"unknown: Bearer {tokens.from_environment()}") == "unknown: Bearer ***"


@pytest.mark.parametrize(
    "mistyped",
    [
        "http:/{}@localhost:1",
        "http:/:{}@localhost:1",
        "https//{}@localhost:1",
        "retinue:/{}@localhost:1",
        "redis:/:{}@localhost:1/0",
        "http://localhost:1,http:/{}@localhost:2",
        "http://:{}localhost:1",
        "http://localhost:1/{}",
        "retinue://{}",
        "retinue://{}localhost",
        "retinue://localhost@{}",
        "{}",
    ],
)
@pytest.mark.parametrize("token", [tokens.operator_token(b"secret"), "0aZ_-" * 8 + "end"])
def test_a_mistyped_url_is_refused_without_its_token(mistyped, token, monkeypatch, capsys):
    url = mistyped.format(token)
    with pytest.raises(SettingsError) as refused:
        Client(url)
    monkeypatch.setenv("RETINUE_URL", url)
    for words in ["doctor"], ["doctor", "--json"], ["status"], ["ca", f"--url={url}"], ["verify", f"--url={url}"]:
        assert main(words) == refused.value.exit_code
    assert token.lower() not in f"{refused.value} {capsys.readouterr()}".lower()


@pytest.mark.parametrize("url", ["http:/:hunter2@localhost", "http//hunter2@localhost"])
def test_a_password_of_any_form_stays_hidden_if_the_scheme_is_mistyped(url):
    with pytest.raises(SettingsError, match=r"^'\*\*\*@localhost' is not a valid"):
        Client(url)


@pytest.mark.parametrize(
    "words",
    [
        "restore redis://{}localhost",
        "restore {}@localhost:1",
        "serve --followers=x://{}",
        "serve --advertise-url=x:{}:localhost:1",
        "backup http://x:{}@localhost:1",
        "backup --check http:/x:{}@localhost:1",
    ],
)
def test_other_addresses_do_not_show_a_misplaced_token(words, capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    token = tokens.new_secret().decode().replace("-", "_")
    assert main(words.format(token).split()) == SettingsError.exit_code
    assert token.lower() not in str(capsys.readouterr()).lower()


def test_a_token_in_the_place_of_an_argument_is_not_shown(capsys):
    token = tokens.operator_token(b"secret")
    with pytest.raises(SystemExit):
        main(["status", token])
    assert token not in capsys.readouterr().err


def test_an_address_may_have_a_generated_host_name_or_a_path_with_an_at_sign():
    host = "internal-Prod-Retinue-LoadBalancer-1234567890.example.org"
    assert parse_address(f"https://{host}").host == host.lower()
    assert parse_address("https://hub/user/ann@example.org/proxy/8000").prefix == "/user/ann@example.org/proxy/8000"
