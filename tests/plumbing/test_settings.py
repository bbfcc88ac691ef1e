"""Settings: precedence, validation and error messages."""

import contextlib
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from retinue.errors import SettingsError
from retinue.plumbing.settings import DEFINITIONS, Settings, load, peer_address, unknown_variables

pytestmark = pytest.mark.quick

FIVE = "127.0.0.1:8001,127.0.0.1:8002,127.0.0.1:8003,127.0.0.1:8004,127.0.0.1:8005"


def refusal(environ: dict[str, str], **flags: object) -> str:
    with pytest.raises(SettingsError) as caught:
        load(flags, environ)
    assert caught.value.exit_code == 2
    assert caught.value.detail.endswith(".")
    return caught.value.detail


def test_defaults_of_a_leader() -> None:
    settings = load({}, {"FOLLOWERS": FIVE})
    assert (settings.role, settings.name, settings.host, settings.port) == ("leader", "leader", "127.0.0.1", 8000)
    assert (settings.peer_port, settings.write_quorum, settings.data_dir) == (9000, 3, Path(".retinue/leader"))
    assert settings.advertise_url == "http://127.0.0.1:8000"
    assert settings.members == ("leader", "follower1", "follower2", "follower3", "follower4", "follower5")
    assert settings.explicit == {"followers"}


def test_defaults_of_a_follower() -> None:
    settings = load({}, {"ROLE": "follower", "FOLLOWER_ID": "3"})
    assert (settings.name, settings.port, settings.peer_port) == ("follower3", 8001, 9001)
    assert settings.data_dir == Path(".retinue/follower3")
    assert load({}, {"ROLE": "follower", "PORT": "8004"}).name == "follower-8004"


@pytest.mark.parametrize(("count", "quorum"), [(0, 0), (1, 1), (2, 2), (3, 3), (5, 3)])
def test_default_quorum_fits_the_followers(count: int, quorum: int) -> None:
    assert load({}, {"FOLLOWERS": ",".join(FIVE.split(",")[:count])}).write_quorum == quorum


@pytest.mark.parametrize(
    ("names", "field", "text", "value"),
    [
        (("RETINUE_ROLE", "ROLE", "NODE_ROLE"), "role", "Follower", "follower"),
        (("RETINUE_PORT", "PORT"), "port", "8100", 8100),
        (("RETINUE_WRITE_QUORUM", "WRITE_QUORUM", "QUORUM_SIZE"), "write_quorum", "2", 2),
        (("RETINUE_MIN_DELAY_MS", "RETINUE_MIN_DELAY", "MIN_DELAY", "MIN_DELAY_MS"), "min_delay_ms", "0.5", 0.5),
        (
            ("RETINUE_DISTANCES_MS", "DISTANCES", "DISTANCES_MS"),
            "distances_ms",
            "1, 2,20,40,90.5",
            (1.0, 2.0, 20.0, 40.0, 90.5),
        ),
        (("RETINUE_MAX_DELAY_MS", "RETINUE_MAX_DELAY", "MAX_DELAY", "MAX_DELAY_MS"), "max_delay_ms", "7", 7.0),
        (
            ("FOLLOWERS", "FOLLOWER_HOSTS", "FOLLOWER_URLS"),
            "followers",
            "a:1,http://b:2/",
            ("http://a:1", "http://b:2"),
        ),
        (("FOLLOWERS",), "followers", '["a:1", "http://b:2"]', ("http://a:1", "http://b:2")),
        (("FOLLOWER_ID", "RETINUE_FOLLOWER_ID"), "follower_id", "3", "follower3"),
        (("DATA_DIR", "RETINUE_DATA_DIR"), "data_dir", "/somewhere", Path("/somewhere")),
        (("RETINUE_MEMORY",), "memory", "yes", True),
        (("RETINUE_SEED",), "seed", "7", 7),
        (("RETINUE_SYNCHRONOUS",), "synchronous", "off", "OFF"),
        (("RETINUE_ALLOWED_HOSTS",), "allowed_hosts", "a.example, b.example", ("a.example", "b.example")),
    ],
)
def test_every_name_of_a_setting_means_the_same(names: tuple[str, ...], field: str, text: str, value: object) -> None:
    others = {"MAX_DELAY": "9"} if field == "min_delay_ms" else {} if field == "followers" else {"FOLLOWERS": FIVE}
    for name in names:
        settings = load({}, others | {name: text})
        assert getattr(settings, field) == value
        assert settings.sources[field] == name


def test_flags_win_over_environment_and_environment_over_file(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('port = 8100\nheartbeat_ms = 50\nwrite_timeout_ms = 1.5\nfollowers = ["a:1"]\nmemory = true\n')
    settings = load({"port": "8300"}, {"PORT": "8200", "RETINUE_HEARTBEAT_MS": "70"}, file)
    assert (settings.port, settings.heartbeat_ms, settings.write_timeout_ms) == (8300, 70.0, 1.5)
    assert (settings.followers, settings.memory) == (("http://a:1",), True)


def test_an_empty_variable_counts_as_not_set() -> None:
    assert load({}, {"PORT": " ", "RETINUE_PORT": "", "SEED": ""}).explicit == frozenset()


def test_variables_injected_for_a_service_called_retinue_are_ignored() -> None:
    kubernetes = {
        "RETINUE_SERVICE_HOST": "10.0.0.1",
        "RETINUE_SERVICE_PORT": "8000",
        "RETINUE_SERVICE_PORT_HTTP": "8000",
        "RETINUE_PORT": "tcp://10.0.0.1:8000",
        "RETINUE_PORT_8000_TCP": "tcp://10.0.0.1:8000",
        "RETINUE_PORT_8000_TCP_PROTO": "tcp",
        "RETINUE_PORT_8000_TCP_PORT": "8000",
        "RETINUE_PORT_8000_TCP_ADDR": "10.0.0.1",
        "RETINUE_PEER_PORT": "tcp://10.0.0.2:9000",  # of a service called retinue-peer
        "RETINUE_PEER_SERVICE_HOST": "10.0.0.2",
    }
    docker = {"RETINUE_NAME": "/client/retinue", "RETINUE_ENV_PORT": "8000"}
    assert load({}, kubernetes | docker).explicit == frozenset()
    assert unknown_variables(kubernetes | docker) == []
    assert load({}, kubernetes | {"PORT": "8100"}).port == 8100


def test_a_misspelled_variable_is_reported_with_the_closest_name() -> None:
    right = {
        "RETINUE_WRITE_QUORUM": "1",
        "RETINUE_MIN_DELAY": "1",
        "RETINUE_TOKEN": "t",
        "RETINUE_URL": "u",
        "HOME": "/",
    }
    (message,) = unknown_variables(right | {"RETINUE_WRITE_QUORM": "2"})
    assert message == "RETINUE_WRITE_QUORM is not a setting and is ignored: did you mean RETINUE_WRITE_QUORUM?"


def test_two_names_may_agree_but_not_conflict() -> None:
    agreeing = {"FOLLOWERS": FIVE, "MIN_DELAY": "5", "MIN_DELAY_MS": "5.0", "MAX_DELAY": "5"}
    assert load({}, agreeing).min_delay_ms == 5
    message = refusal({"FOLLOWERS": FIVE, "WRITE_QUORUM": "2", "QUORUM_SIZE": "3"})
    assert "WRITE_QUORUM=2" in message
    assert "QUORUM_SIZE=3" in message


@pytest.mark.parametrize(
    ("environ", "parts"),
    [
        ({"FOLLOWERS": FIVE, "WRITE_QUORUM": "6"}, ("WRITE_QUORUM=6", "use 0 to 5")),
        ({"FOLLOWERS": FIVE, "QUORUM_SIZE": "-1"}, ("QUORUM_SIZE=-1", "use a whole number")),
        ({"WRITE_QUORUM": "1"}, ("WRITE_QUORUM=1", "use 0,")),
        ({"MIN_DELAY": "10", "MAX_DELAY": "5"}, ("MIN_DELAY=10", "MAX_DELAY=5", "smaller")),
        ({"MIN_DELAY": "nan"}, ("MIN_DELAY=nan", "use a number")),
        ({"MAX_DELAY": "inf"}, ("MAX_DELAY=inf", "use a number")),
        ({"DISTANCES": "1,far"}, ("DISTANCES=1,far", "use a number")),
        ({"FOLLOWERS": FIVE, "DISTANCES": "1,2"}, ("DISTANCES has 2", "for 5 followers")),
        ({"DISTANCES": "1", "MAX_DELAY": "5"}, ("DISTANCES and MAX_DELAY are mutually exclusive",)),
        ({"DISTANCES": "1", "RETINUE_DELAY_DISTRIBUTION": "fixed"}, ("RETINUE_DELAY_DISTRIBUTION are mutually",)),
        ({"ROLE": "king"}, ("ROLE=king", "leader, follower")),
        ({"PORT": "eighty"}, ("PORT=eighty", "use a whole number")),
        ({"PORT": "65000"}, ("PORT=65000", "64535")),
        ({"PORT": "8000", "RETINUE_PEER_PORT": "8000"}, ("RETINUE_PEER_PORT=8000", "HTTP port")),
        ({"FOLLOWERS": "a:1,a:1"}, ("FOLLOWERS=", "twice")),
        ({"FOLLOWERS": "127.0.0.1:8000"}, ("FOLLOWERS=", "this node itself")),
        ({"FOLLOWERS": "a:65000"}, ("FOLLOWERS=", "64535")),
        ({"FOLLOWERS": "a:0"}, ("FOLLOWERS=", "64535")),
        ({"FOLLOWERS": "a:x"}, ("FOLLOWERS=a:x", "such as")),
        ({"FOLLOWERS": "http://u:p@a:1"}, ("FOLLOWERS=", "password")),
        ({"FOLLOWERS": "ftp://a:1"}, ("FOLLOWERS=", "such as")),
        ({"FOLLOWERS": "[1]"}, ("FOLLOWERS=", "list")),
        ({"FOLLOWERS": "[oops"}, ("FOLLOWERS=", "JSON")),
        ({"FOLLOWER_ID": "../x"}, ("FOLLOWER_ID=../x", "letters")),
        ({"RETINUE_HOST": "a b"}, ("RETINUE_HOST=a b", "host name")),
        ({"RETINUE_HOST": "127.0.0.1:8000"}, ("without a port",)),
        ({"RETINUE_HOST": "0.0.0.0"}, ("RETINUE_HOST=0.0.0.0", "token_file", "--insecure")),
        ({"RETINUE_PEER_PORT": "0"}, ("RETINUE_PEER_PORT=0", "1 to 65535")),
        ({"RETINUE_MEMORY": "perhaps"}, ("RETINUE_MEMORY=perhaps", "true or false")),
        ({"RETINUE_LOSS": "1.5"}, ("RETINUE_LOSS=1.5", "0 to 1")),
        ({"RETINUE_BATCH_LIMIT": "0"}, ("RETINUE_BATCH_LIMIT=0", "use a whole number")),
        ({"FOLLOWERS": FIVE, "RETINUE_TOKEN_FILE": "t"}, ("RETINUE_TOKEN_FILE=t", "peer_secret_file")),
    ],
)
def test_errors_name_the_setting_value_and_remedy(environ: dict[str, str], parts: tuple[str, ...]) -> None:
    message = refusal(environ)
    for part in parts:
        assert part in message


def test_a_flag_is_named_as_a_flag() -> None:
    assert "--write-quorum=9" in refusal({"FOLLOWERS": FIVE}, write_quorum="9")


def test_a_follower_accepts_a_quorum_for_when_it_leads() -> None:
    assert load({}, {"ROLE": "follower", "WRITE_QUORUM": "3"}).write_quorum == 3


def test_non_loopback_addresses_need_token_and_secret_or_insecure(tmp_path: Path) -> None:
    token_file = str(tmp_path / "tokens")
    assert "peer_secret_file" in refusal({"RETINUE_HOST": "10.0.0.1", "RETINUE_TOKEN_FILE": token_file})
    both = {"RETINUE_HOST": "10.0.0.1", "RETINUE_TOKEN_FILE": token_file, "RETINUE_PEER_SECRET_FILE": token_file}
    assert load({}, both).advertise_url == "http://10.0.0.1:8000"
    open_to_all = load({"insecure": True}, {"RETINUE_HOST": "0.0.0.0"})
    assert "0.0.0.0" not in open_to_all.advertise_url + open_to_all.peer_host
    assert load({}, {"RETINUE_HOST": "::1"}).advertise_url == "http://[::1]:8000"


def test_a_settings_file_is_checked(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    for content, part in (
        ("prot = 1", "prot"),
        ("port = ", "TOML"),
        ('port = "x"', "port=x"),
        ("port = true", "port="),
    ):
        file.write_text(content)
        with pytest.raises(SettingsError, match=part):
            load({}, {}, file)
    with pytest.raises(SettingsError, match="cannot be read"):
        load({}, {}, tmp_path / "missing.toml")


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({}, (True, 6400)),
        ({"port": 8003}, (True, 6403)),
        ({"port": 2624}, (True, 1024)),
        ({"port": 2623}, (False, 0)),
        ({"port": 80, "resp_port": 7000, "sources": {"resp_port": "resp_port"}}, (True, 7000)),
        ({"port": 80, "resp": True}, (True, 0)),
        ({"port": 0}, (True, 0)),
        ({"host": "0.0.0.0", "insecure": True}, (False, 6400)),
        ({"host": "0.0.0.0", "insecure": True, "resp": True}, (True, 6400)),
        ({"resp": False}, (False, 6400)),
    ],
)
def test_the_redis_port_follows_the_http_port(given: dict[str, Any], expected: tuple[bool, int]) -> None:
    settings = Settings(memory=True, **given)
    assert (settings.resp, settings.resp_port) == expected


def test_the_redis_port_must_differ_from_the_other_ports() -> None:
    with pytest.raises(SettingsError, match="resp_port=9000"):
        Settings(resp_port=9000)


def test_settings_can_be_made_directly_and_are_checked() -> None:
    assert Settings(port=0, memory=True).peer_port == 0
    with pytest.raises(SettingsError, match="loss=2"):
        Settings(loss=2)


def test_the_longest_delay() -> None:
    assert Settings(max_delay_ms=3_600_000).max_delay_ms == 3_600_000
    with pytest.raises(SettingsError, match="max_delay_ms=86400001"):
        Settings(max_delay_ms=86_400_001)


def test_distances_are_a_list_in_a_file_too(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('distances_ms = [1, 2.5]\nrole = "follower"\n')
    assert load({}, {}, file).distances_ms == (1.0, 2.5)
    with pytest.raises(SettingsError, match="distances_ms=True is not allowed: use a number"):
        Settings(distances_ms=True)


@pytest.mark.parametrize(
    ("name", "given", "used"),
    [
        ("batch_limit", 1025, 1024),
        ("batch_limit", 1_000_000, 1024),
        ("batch_limit_bytes", 64 << 20, 12 << 20),
        ("max_delay_ms", 86_400_000, 3_600_000),
    ],
)
def test_a_limit_that_an_older_release_accepted_is_lowered_with_a_warning(name: str, given: int, used: int) -> None:
    variable = f"RETINUE_{name.upper()}"
    settings = load({}, {variable: str(given)})
    assert getattr(settings, name) == used
    assert settings.warnings == [f"{variable}={given} is above the limit of this release: {used} is used instead."]
    assert load({}, {variable: str(used)}).warnings == []


def test_max_pending_bytes_fits_the_largest_value() -> None:
    assert Settings(value_limit_bytes=64 << 20).max_pending_bytes == 128 << 20


def test_peer_addresses() -> None:
    assert peer_address("http://a:8001") == ("a", 9001)
    assert peer_address("http://[::1]:8001") == ("::1", 9001)
    assert peer_address("http://a") == ("a", 1080)


def test_all_settings_are_json_values() -> None:
    values = load({}, {"FOLLOWERS": FIVE}).to_json_object()
    assert list(values) == [definition.name for definition in DEFINITIONS]
    assert all(isinstance(value, str | int | float | bool | list | None) for value in values.values())


def test_no_environment_name_means_two_settings() -> None:
    names = [name for definition in DEFINITIONS for name in definition.environment]
    assert len(set(names)) == len(names)


@given(name=st.sampled_from([d.name for d in DEFINITIONS]), text=st.text(max_size=20))
def test_any_text_is_accepted_or_raises_settings_error(name: str, text: str) -> None:
    with contextlib.suppress(SettingsError):
        settings = load({name: text}, {})
        assert Settings(**{name: getattr(settings, name)}, sources=settings.sources) == settings


@pytest.mark.parametrize("patterns", [[1], ["a,b"], "x" * 1025, '["a", "b"]'], ids=["number", "comma", "long", "JSON"])
def test_key_patterns_that_would_not_match_as_meant_are_refused(patterns):
    with pytest.raises(SettingsError, match="no_pop_receipt_keys"):
        Settings(no_pop_receipt_keys=patterns)
