"""Parsing of setting values from flags, the environment and files."""

from pathlib import Path

import pytest

from retinue import tokens
from retinue.cluster.local.lookup import addresses
from retinue.errors import SettingsError
from retinue.lab.options import parse
from retinue.plumbing.settings import load, named

pytestmark = pytest.mark.quick

TWO = ("http://a:1", "http://b:2")
TYPED = {
    ("max_delay_ms", 1000.0): ["1000ms", "1000 ms", "1s", "1 Second", "1e3", "1_000", "1 000", "1000  # one second"],
    ("write_timeout_ms", 90_000.0): ["1m30s", "1.5 min", "1,5min", '"90s"', "'90 s'", "\u201c90s\u201d", "90\u00a0s\r"],
    ("heartbeat_ms", 1.5): ["1500us", "1500 \u00b5s", "1,5", "1.500", ".0015s"],
    ("idle_timeout_s", 0.5): ["500ms", "0.5", "0.5s"],
    ("value_limit_bytes", 2 << 20): ["2MB", "2 MiB", "2m", "2Mi", "2048kB", "2,097,152", "2097152 bytes", "2.0MB"],
    ("min_free_bytes", 3 << 29): ["1.5GB", "1,5 G"],
    ("log_retention", 100_000): ["100k", "100,000", "100_000", "1e5", "100000.0", "100'000"],
    ("loss", 0.05): ["5%", "5 %", "0,05"],
    ("log_level", "warning"): ["WARN", "Warning", '"warn"'],
    ("role", "follower"): ["Replica", "secondary"],
    ("delay_distribution", "lognormal"): ["log-normal", "Log_Normal"],
    ("memory", True): ["Y", "enabled", '"true"', "TRUE # for tests"],
    ("followers", TWO): [
        *("a:1 b:2", "a:1;b:2", "a:1; b:2;", "a:1\nb:2", '"a:1,b:2"', '"a:1", "b:2"'),
        *("[a:1, b:2]", "['a:1', 'b:2']", '\'["a:1", "b:2"]\'', "HTTP://A:1/, b:2 # the others"),
    ],
    ("followers", ("http://[::1]:1", "http://[::1]:2")): ["[::1]:1 [::1]:2", "[[::1]:1, [::1]:2]"],
    ("no_pop_receipt_keys", ("[ab]:*", "c d")): ["[ab]:*, c d", "'[ab]:*','c d',"],
    ("allowed_hosts", ("a", "::1")): ["a ::1", "a;[::1]"],
    ("data_dir", Path("my data #1")): ["my data #1", '"my data #1"', "my data #1\r"],
    ("host", "::1"): ['"[::1]"'],
}


@pytest.mark.parametrize(
    ("name", "value", "text"), [(name, value, text) for (name, value), texts in TYPED.items() for text in texts]
)
def test_unambiguous_values_are_accepted(name: str, value: object, text: str) -> None:
    assert getattr(load({name: text}, {}), name) == value
    assert getattr(load({}, {f"RETINUE_{name.upper()}": text}), name) == value
    assert named(name).parse(value) == value


@pytest.mark.parametrize("text", ["1 20 1500", "1;20;1500", "1ms, 20 ms, 1.5s", "[1, 20, 1500]", "'1,20,1500'"])
def test_distances(text: str) -> None:
    assert load({}, {"ROLE": "follower", "DISTANCES": text}).distances_ms == (1, 20, 1500)


@pytest.mark.parametrize(
    ("variable", "text", "advice"),
    [
        ("MAX_DELAY", "1,500", "may mean 1500 or 1.5"),
        ("MAX_DELAY", "100-500", "such as 250ms"),
        ("MAX_DELAY", "1m30", "such as 250ms"),
        ("MAX_DELAY", "1 2", "such as 250ms"),
        ("MAX_DELAY", "2MB", "such as 250ms"),
        ("MAX_DELAY", "2 days", "0 to 86400000 (milliseconds)"),
        ("MAX_DELAY", '"100', "use a number"),
        ("RETINUE_LOG_RETENTION", "100.000", "may mean 100000 or 100"),
        ("RETINUE_VALUE_LIMIT_BYTES", "1,500MB", "may mean"),
        ("RETINUE_VALUE_LIMIT_BYTES", "1.5", "whole number of bytes"),
        ("RETINUE_VALUE_LIMIT_BYTES", "1M2k", "such as 512kB"),
        ("RETINUE_LOSS", "5", "such as 5%"),
        ("RETINUE_SYNCHRONOUS", "1", "FULL, NORMAL, OFF"),
        ("WRITE_QUORUM", "1.5", "whole number"),
        ("DISTANCES", "1,5;2,5", "decimal point"),
        ("DISTANCES", "1,5 2,5", "decimal point"),
        ("FOLLOWERS", "a 8001", "a bare number is not an address"),
        ("DATA_DIR", "~no-such-user/data", "home directory"),
    ],
)
def test_the_rest_is_refused_with_name_value_and_advice(variable: str, text: str, advice: str) -> None:
    with pytest.raises(SettingsError) as refused:
        load({}, {variable: text})
    assert refused.value.detail.startswith(f"{variable}={text} is not allowed")
    assert advice in refused.value.detail


def test_two_spellings_of_one_value_agree_and_empty_quotes_are_not_set() -> None:
    settings = load({}, {"MAX_DELAY": "1s", "MAX_DELAY_MS": "1000", "WRITE_QUORUM": '""'})
    assert (settings.max_delay_ms, settings.explicit) == (1000, {"max_delay_ms"})


def test_data_in_a_directory_with_quotes_in_its_name_is_still_found(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path('"data"').mkdir()
    assert load({}, {"DATA_DIR": '"data"'}).data_dir == Path('"data"')


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    "content",
    [
        'max_delay_ms = "1s"\r\nfollowers = ["a:1", "b:2"]\r\ndata-dir = "my data"\r\n',
        "# the leader\nexport MAX_DELAY=1s\n\nFOLLOWERS='a:1 b:2'\nPORT=\nRETINUE_DATA_DIR=my data # here\n",
        "max_delay_ms = 1s\nfollowers = a:1, b:2\ndata_dir = my data\n",
    ],
)
def test_files(tmp_path: Path, content: str, encoding: str) -> None:
    (tmp_path / "file").write_bytes(content.encode(encoding))
    settings = load({}, {}, tmp_path / "file")
    assert (settings.max_delay_ms, settings.followers, settings.data_dir) == (1000, TWO, Path("my data"))


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("role = ''", "role= is not allowed"),
        ("port = 1\nport = 2", "conflict"),
        ('data_dir = "a', "not valid TOML"),
        ("quorum = 1", "did you mean write_quorum"),
    ],
)
def test_files_that_are_refused(tmp_path: Path, content: str, message: str) -> None:
    (tmp_path / "file").write_text(content)
    with pytest.raises(SettingsError, match=message):
        load({}, {}, tmp_path / "file")


def test_the_variables_of_the_command(monkeypatch: pytest.MonkeyPatch) -> None:
    assert addresses(None, {"RETINUE_URL": '"a:1; b:2"'}) == TWO
    monkeypatch.setenv("RETINUE_TOKEN", '"token"\r')
    assert tokens.from_environment() == "token"


def test_the_options_of_the_laboratory() -> None:
    assert parse("--max-delay-ms", "1s", float) == 1000
    assert parse("--duration-s", "500ms", float) == 0.5
    assert parse("--value-bytes", "100 1kB", tuple[int, ...]) == (100, 1024)
    assert parse("--quorums", "1..2; 5", tuple[int, ...]) == (1, 2, 5)
    with pytest.raises(SettingsError, match="--writes-per-s=1m is not allowed"):
        parse("--writes-per-s", "1m", float)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("RETINUE_DATA_DIR=$HOME/data", "not expanded"),
        ("RETINUE_DATA_DIR=${HOME}/data", "not expanded"),
        ("MAX_CONNECTIONS=1.000", "may mean 1000 or 1"),
        ("PORT=80,00", "whole number"),
        ("FOLLOWERS=http://me:SECRET@127.0.0.1:8001", "without path or password"),
    ],
)
def test_a_file_is_not_misread_and_its_passwords_are_not_shown(tmp_path, content, message):
    (tmp_path / "file").write_text(content)
    with pytest.raises(SettingsError, match=message) as refused:
        load({}, {}, tmp_path / "file")
    assert "SECRET" not in refused.value.detail
