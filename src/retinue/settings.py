"""Every setting once: name, default, environment names, allowed values, meaning.

A value comes from a flag, else the environment, else a TOML or env file, else the default. Each environment name that
`Setting.environment` lists means the same setting; two of them with different values are refused.
Defaults that depend on other settings are filled in when a `Settings` is made.

To add a setting, add a field to `Settings`, and write docs/settings.md again:
`./run.sh retinue settings --markdown > docs/settings.md`.
"""

from __future__ import annotations

import dataclasses
import difflib
import ipaddress
import re
import socket
import tomllib
from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, get_args
from urllib.parse import urlsplit

from retinue.errors import SettingsError
from retinue.parsing import (
    PERCENT,
    Parse,
    choice,
    cleaned,
    host_name,
    host_names,
    integer,
    member_name,
    milliseconds,
    node_url,
    node_urls,
    number,
    numbers,
    optional,
    path,
    seconds,
    size,
    switch,
)
from retinue.parsing import is_ip_address as is_ip_address
from retinue.parsing import join_address as join_address
from retinue.redaction import redact_url

PREFIX = "RETINUE_"
PEER_PORT_OFFSET = 1000
RESP_PORT_OFFSET = 1600
DEFAULT_WRITE_QUORUM = 3

MIB = 1 << 20
KEY_LIMIT_BYTES = 1024
TIMEOUT_LEAST_MS, TIMEOUT_LIMIT_MS = 1.0, 60_000.0  # of a request
PORT_MAX = 65535
HTTP_PORT_MAX = PORT_MAX - PEER_PORT_OFFSET
COUNT_MAX, BYTES_MAX, MS_MAX = 1 << 31, 1 << 40, 86_400_000
# Above an hour a delay is a cut; the limit keeps a mistyped number from filling the queues with entries never sent.
DELAY_MAX_MS = 3_600_000
Distribution = Literal["uniform", "fixed", "exponential", "lognormal"]
RANDOM_DELAYS = ("min_delay_ms", "max_delay_ms", "delay_distribution")
"""The settings that `distances_ms` excludes."""

MAKE_SECRET = "(umask 077; head -c 32 /dev/urandom | base64 > peer-secret)"  # noqa: S105 - a command

# Variables that are no settings of a node: of the command, of the Compose file, of the test run.
_OTHER_VARIABLES = ("TOKEN", "URL", "FOLLOWER_COUNT", "IMAGE", "LONG", "CONTAINERS", "CONTAINER_SETUP")
_INJECTED_NAME = re.compile(r"_SERVICE_(HOST|PORT)|_PORT_[0-9]+_(TCP|UDP)|_ENV_|RETINUE_NAME$")

_ASSIGNMENT = re.compile(r"(?:export\s+)?([\w-]+)\s*=\s*(\"[^\"]*\"|'[^']*'|[^\"'\s].*?)?(?:\s+#.*)?")


def is_loopback(name: str) -> bool:
    """Whether only this machine can reach that address."""
    return name.lower() == "localhost" or (is_ip_address(name) and ipaddress.ip_address(name).is_loopback)


_ROLE = choice(
    "leader", "follower", primary="leader", master="leader", replica="follower", secondary="follower", slave="follower"
)
_SECONDS = seconds(0.01, 86_400)


@dataclass(frozen=True)
class Setting:
    """The definition of one setting. `default_text` replaces the default in documentation where that is computed.

    `ceiling`: a larger value that `parse` takes, because an earlier release did, is lowered to it with a warning.
    """

    name: str
    parse: Parse
    help: str
    unit: str
    aliases: tuple[str, ...]
    default: object
    default_text: str
    derive: Callable[[Settings], object] | None
    ceiling: float | None

    def read(self, called: str, raw: object) -> Any:
        """The value that the user gave under the name `called`. Raises `SettingsError`."""
        try:
            return self.parse(raw)
        except ValueError as error:
            raise SettingsError(f"{called}={_shown(raw)} is not allowed: {error}.") from None

    def warning(self, called: str, value: Any) -> str:
        """What to tell the user about a value that is lowered; empty for any other."""
        if self.ceiling is None or value <= self.ceiling:
            return ""
        return f"{called}={value:.10g} is above the limit of this release: {self.ceiling:.10g} is used instead."

    @property
    def environment(self) -> tuple[str, ...]:
        """Every environment name of this setting, the canonical one first."""
        names = [PREFIX + self.name.upper(), *(PREFIX + alias for alias in self.aliases), *self.aliases]
        return tuple(dict.fromkeys(names))

    @property
    def flag(self) -> str:
        """The option of `retinue serve`."""
        return "--" + self.name.replace("_", "-")

    @property
    def is_switch(self) -> bool:
        """Whether the option takes no value."""
        return self.parse is switch


def _setting(
    parse: Parse,
    help_text: str,
    default: object = None,
    *,
    unit: str = "",
    aliases: tuple[str, ...] = (),
    default_text: str = "",
    derive: Callable[[Settings], object] | None = None,
    ceiling: float | None = None,
) -> Any:
    definition = Setting("", parse, help_text, unit, aliases, default, default_text, derive, ceiling)
    return field(default=default, metadata={"setting": definition})


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The settings of one node. Making one checks every value; `SettingsError` names what is wrong and the cure.

    `sources` has, for each setting that was given and not left at its default, how the user called it.
    `warnings` tell of values that were lowered.
    """

    role: str = _setting(_ROLE, "what this node starts as", "leader", aliases=("ROLE", "NODE_ROLE"))
    host: str = _setting(host_name, "address to listen on; see `insecure`", "127.0.0.1")
    port: int = _setting(
        integer(0, PORT_MAX),
        "HTTP port; 0 takes a free one",
        aliases=("PORT",),
        default_text="8000, on a follower 8001",
        derive=lambda s: 8000 if s.role == "leader" else 8001,
    )
    peer_port: int = _setting(
        integer(0, PORT_MAX),
        "port of the links between nodes; the others expect it at the HTTP port + 1000",
        default_text="`port` + 1000",
        derive=lambda s: s.port + PEER_PORT_OFFSET if s.port else 0,
    )
    resp_port: int = _setting(
        integer(0, PORT_MAX),
        "port of the Redis protocol; 0 takes a free one",
        default_text="`port` - 1600, where that is above 1023; a node that finds it in use goes on without",
        derive=lambda s: s.port - RESP_PORT_OFFSET if s.port >= RESP_PORT_OFFSET + 1024 else 0,
    )
    resp: bool = _setting(
        switch,
        "listen for clients of the Redis protocol as well",
        default_text="true where `host` is loopback and there is a `resp_port`",
        derive=lambda s: is_loopback(s.host) and (s.resp_port > 0 or not s.port or "resp_port" in s.explicit),
    )
    followers: tuple[str, ...] = _setting(
        node_urls,
        "HTTP addresses of the followers, separated by commas; needed on the leader only",
        (),
        aliases=("FOLLOWERS", "FOLLOWER_HOSTS", "FOLLOWER_URLS"),
        default_text="none",
    )
    follower_id: str = _setting(
        member_name,
        "name of a follower until the leader tells it its name; a number `3` means `follower3`",
        "",
        aliases=("FOLLOWER_ID",),
        default_text="none",
    )
    advertise_url: str = _setting(
        node_url,
        "address of this node as clients reach it; followers tell the leader's to clients that want to write",
        default_text="`http://<host>:<port>`",
        derive=lambda s: f"http://{join_address(s.reachable_host, s.port)}",
    )
    peer_host: str = _setting(
        host_name,
        "host under which the other nodes reach this node's peer port",
        default_text="`host`, or the host name when listening on every address",
        derive=lambda s: s.reachable_host,
    )
    data_dir: Path = _setting(
        path,
        "directory of this node's data; made when it is missing",
        aliases=("DATA_DIR",),
        default_text="`.retinue/<name of the node>`",
        derive=lambda s: Path(".retinue") / s.name,
    )
    memory: bool = _setting(switch, "keep everything in memory: a restart forgets it", default=False)
    synchronous: str = _setting(
        choice("FULL", "NORMAL", "OFF"),
        "FULL: a commit survives a power cut; NORMAL: one may lose acknowledged writes; OFF: for tests",
        "FULL",
    )
    write_quorum: int = _setting(
        integer(0, 1000),
        "followers that must acknowledge a write before it is committed",
        aliases=("WRITE_QUORUM", "QUORUM_SIZE"),
        default_text="3, or the number of followers where there are fewer",
        derive=lambda s: min(DEFAULT_WRITE_QUORUM, len(s.followers)) if s.role == "leader" else DEFAULT_WRITE_QUORUM,
    )
    min_delay_ms: float = _setting(
        milliseconds(0, MS_MAX),
        "smallest simulated delay of a replicated entry",
        0.0,
        unit="ms",
        aliases=("MIN_DELAY", "MIN_DELAY_MS"),
        ceiling=float(DELAY_MAX_MS),
    )
    max_delay_ms: float = _setting(
        milliseconds(0, MS_MAX),
        "largest simulated delay of a replicated entry",
        0.0,
        unit="ms",
        aliases=("MAX_DELAY", "MAX_DELAY_MS"),
        ceiling=float(DELAY_MAX_MS),
    )
    delay_distribution: str = _setting(
        choice(*get_args(Distribution), constant="fixed", exp="exponential"),
        "law of the delays: `uniform` between the smallest and the largest, `fixed` at the largest, `exponential` with "
        "the largest as its mean, or `lognormal` with its median halfway",
        "uniform",
    )
    distances_ms: tuple[float, ...] = _setting(
        numbers(milliseconds(0, DELAY_MAX_MS)),
        "fixed delay of the entries to each follower, separated by commas, in place of random ones: near and far "
        "data centres",
        (),
        unit="ms",
        aliases=("DISTANCES", "DISTANCES_MS"),
        default_text="none",
    )
    loss: float = _setting(
        number(0, 1, PERCENT, ", or a percentage such as 5%"),
        "share of the frames on a link that the simulated network loses",
        0.0,
    )
    in_order_delivery: bool = _setting(
        switch, "let no replicated entry overtake another on a link with simulated delays", default=False
    )
    seed: int | None = _setting(
        optional(integer(0, 2**63 - 1)), "makes the simulated network draw the same delays again", default_text="random"
    )
    write_timeout_ms: float = _setting(
        milliseconds(1, MS_MAX), "a write without a quorum after this long is answered as `unknown`", 4000.0, unit="ms"
    )
    peer_timeout_ms: float = _setting(
        milliseconds(10, MS_MAX), "a link that is silent for this long is closed and dialled again", 10_000.0, unit="ms"
    )
    failover_ms: float = _setting(
        milliseconds(0, MS_MAX),
        "how long a leader may be silent before the others elect another; 0: a person promotes one",
        1500.0,
        unit="ms",
    )
    leader_returns: bool = _setting(
        switch, "after a start, the node with `role=leader` takes the leadership back from an elected one", default=True
    )
    heartbeat_ms: float = _setting(milliseconds(1, MS_MAX), "time between two heartbeats on a link", 100.0, unit="ms")
    value_limit_bytes: int = _setting(size(1, 64 * MIB), "largest value", MIB, unit="bytes")
    batch_limit: int = _setting(integer(1, 1_000_000), "most writes in one batch, up to 1024", 1000, ceiling=1024)
    batch_limit_bytes: int = _setting(
        size(1, 64 * MIB), "largest body of one batch, up to 12 MiB", 4 * MIB, unit="bytes", ceiling=12 * MIB
    )
    max_pending_writes: int = _setting(integer(1, COUNT_MAX), "writes that may wait at once; more are refused", 65_536)
    max_pending_bytes: int = _setting(
        size(1, BYTES_MAX),
        "bytes of values that may wait at once; more are refused",
        unit="bytes",
        default_text="`67108864`, or room for two of the largest values or batches",
        derive=lambda s: max(64 * MIB, 2 * s.value_limit_bytes, 2 * s.batch_limit_bytes),
    )
    log_retention: int = _setting(
        integer(0, COUNT_MAX), "versions of history to keep for catching up and for retries", 100_000, unit="versions"
    )
    min_free_bytes: int = _setting(
        size(0, BYTES_MAX), "writes are refused while the disk has less free space than this", 64 * MIB, unit="bytes"
    )
    max_connections: int = _setting(integer(1, 1_000_000), "client connections that may be open at once", 1000)
    header_timeout_s: float = _setting(_SECONDS, "time a client may take to send headers", 5.0, unit="s")
    idle_timeout_s: float = _setting(
        _SECONDS, "time after which a connection without requests is closed", 120.0, unit="s"
    )
    token_file: Path | None = _setting(
        optional(path), "file of client tokens, see `retinue token create`", default_text="none: no token asked"
    )
    peer_secret_file: Path | None = _setting(
        optional(path),
        "file with the secret that all nodes share on their links: at least 32 random characters; needed beside "
        "`token_file`",
        default_text="none; a local cluster with a `token_file` makes its own",
    )
    insecure: bool = _setting(switch, "listen on other addresses than loopback without token and secret", default=False)
    allowed_hosts: tuple[str, ...] = _setting(
        host_names,
        "further names that a request may use for this node in its `Host` header, separated by commas",
        (),
        default_text="loopback and the node's own addresses",
    )
    log_level: str = _setting(
        choice("debug", "info", "warning", "error", warn="warning", err="error"),
        "least level of what is logged: debug, info, warning or error",
        "info",
    )

    sources: Mapping[str, str] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list, init=False, compare=False)

    def __post_init__(self) -> None:
        """Normalise every value, fill in the defaults that depend on others, check them together."""
        for definition in DEFINITIONS:
            value = getattr(self, definition.name)
            if value is None and definition.derive is not None:
                value = definition.derive(self)
            else:
                value = definition.read(self._called(definition.name), value)
            if warning := definition.warning(self._called(definition.name), value):
                self.warnings.append(warning)
                value = definition.ceiling
            object.__setattr__(self, definition.name, value)
        self._check()

    @property
    def explicit(self) -> frozenset[str]:
        """The settings that were given, as opposed to left at their defaults."""
        return frozenset(self.sources)

    @property
    def name(self) -> str:
        """The name this node starts with: `leader`, `follower3`, or `follower-<port>` when it was given no number."""
        if self.role == "leader":
            return "leader"
        return self.follower_id or f"follower-{self.port}"

    @property
    def members(self) -> tuple[str, ...]:
        """The names of all members as the leader's settings say: itself first, then the followers in their order."""
        return names_of(len(self.followers))

    @property
    def reachable_host(self) -> str:
        """A host under which other machines may reach this node."""
        return socket.gethostname() if self.host in ("0.0.0.0", "::", "") else self.host  # noqa: S104 - compared, not bound

    def to_plain(self) -> dict[str, object]:
        """All settings as JSON values."""
        return {d.name: _plain(getattr(self, d.name)) for d in DEFINITIONS}

    def _check(self) -> None:
        if self.role == "follower" and self.follower_id == "leader":
            raise self._refuse("follower_id", "this is the name of the leader: use the follower's number")
        if self.role == "leader" and self.write_quorum > len(self.followers):
            count = len(self.followers)
            allowed = f"use 0 to {count}" if count else "use 0"
            raise self._refuse("write_quorum", f"the number of followers is {count}: {allowed}, or have more followers")
        if self.min_delay_ms > self.max_delay_ms:
            low, high = self._called("min_delay_ms"), self._called("max_delay_ms")
            shown = f"{low}={self.min_delay_ms:g} is above {high}={self.max_delay_ms:g}"
            raise SettingsError(f"{shown}: make the smallest delay the smaller one.")
        self._check_distances()
        if self.peer_port > PORT_MAX:
            raise self._refuse("port", f"its peer port would be {self.peer_port}: use a port up to {HTTP_PORT_MAX}")
        if self.port and not self.peer_port:
            raise self._refuse("peer_port", f"the other nodes must know this port: use one from 1 to {PORT_MAX}")
        for name, others in (("peer_port", {self.port}), ("resp_port", {self.port, self.peer_port})):
            if getattr(self, name) in others - {0}:
                raise self._refuse(name, "this is the HTTP port, or that of the peer links: choose another one")
        for url in self.followers:
            if not PEER_PORT_OFFSET < peer_address(url)[1] <= PORT_MAX:
                raise self._refuse("followers", f"{url} has no port from 1 to {HTTP_PORT_MAX}: use one of those")
            if self.role == "leader" and url == self.advertise_url:
                raise self._refuse("followers", f"{url} is this node itself: name only the others")
        self._check_exposure()

    def _check_distances(self) -> None:
        count, followers = len(self.distances_ms), len(self.followers)
        if not count:
            return
        for name in RANDOM_DELAYS:
            if getattr(self, name) != getattr(Settings, name):
                both = f"{self._called('distances_ms')} and {self._called(name)}"
                raise SettingsError(f"{both} exclude each other: set fixed distances or random delays.")
        if self.role == "leader" and count != followers:
            called = self._called("distances_ms")
            raise SettingsError(f"{called} has {count} and there are {followers} followers: give a distance for each.")

    def _check_exposure(self) -> None:
        if self.token_file is not None and self.peer_secret_file is None and (self.followers or self.role != "leader"):
            raise self._refuse(
                "token_file",
                "without peer_secret_file the peer port gives every value to callers without a token; make a secret "
                f"with `{MAKE_SECRET}`, copy it to all nodes, and set peer_secret_file to it",
            )
        if self.insecure or is_loopback(self.host):
            return
        for name in ("token_file", "peer_secret_file"):
            if getattr(self, name) is None:
                why = f"other machines reach this address and {name} is not set"
                raise self._refuse("host", f"{why}: set it, or give --insecure")

    def _called(self, name: str) -> str:
        return self.sources.get(name, name)

    def _refuse(self, name: str, why_and_cure: str) -> SettingsError:
        value = getattr(self, name)
        shown = ",".join(value) if isinstance(value, tuple) else value
        return SettingsError(f"{self._called(name)}={shown} is not allowed: {why_and_cure}.")


DEFINITIONS: tuple[Setting, ...] = tuple(
    dataclasses.replace(declared.metadata["setting"], name=declared.name)
    for declared in dataclasses.fields(Settings)
    if "setting" in declared.metadata
)


def load(flags: Mapping[str, object], environ: Mapping[str, str], toml_path: Path | None = None) -> Settings:
    """The settings from flags (by setting name; `None` means not given), the environment and a TOML file.

    Raises `SettingsError` for a value that is not allowed, for an unknown name in the file, and for two environment
    names of one setting that contradict each other.
    """
    values, sources = collect(flags, environ, toml_path)
    return Settings(**values, sources=sources)


def collect(
    flags: Mapping[str, object], environ: Mapping[str, str], toml_path: Path | None = None
) -> tuple[dict[str, Any], dict[str, str]]:
    """The values that were given, each checked by itself, and how the user called each."""
    values: dict[str, Any] = {}
    sources: dict[str, str] = {}
    in_file = _read_file(toml_path) if toml_path is not None else []
    for definition in DEFINITIONS:
        found = _agreed(definition, _from_environment(definition, environ))
        if flags.get(definition.name) is not None:
            found = _agreed(definition, [(definition.flag, flags[definition.name])])
        elif found is None:
            found = _agreed(definition, [(name, value) for name, value in in_file if named(name) is definition])
        if found is not None:
            sources[definition.name], values[definition.name] = found
    return values, sources


def named(name: str) -> Setting | None:
    """The setting with this name or environment name, in any case and also with dashes."""
    wanted = name.upper().replace("-", "_")
    return next((d for d in DEFINITIONS if wanted in d.environment or PREFIX + wanted in d.environment), None)


def _from_environment(definition: Setting, environ: Mapping[str, str]) -> list[tuple[str, object]]:
    """The variables that give a setting, with their values; one that is empty counts as not set."""
    given = [(name, environ[name]) for name in definition.environment if cleaned(environ.get(name, ""))]
    return [(name, text) for name, text in given if not (name.startswith(PREFIX) and _is_injected(name, text))]


def _agreed(definition: Setting, given: Sequence[tuple[str, object]]) -> tuple[str, object] | None:
    """The first of these names of one setting, and the value that all of them have."""
    parsed = [definition.read(name, raw) for name, raw in given]
    for (name, raw), value in zip(given, parsed, strict=True):
        if value != parsed[0]:
            both = f"{given[0][0]}={_shown(given[0][1])} and {name}={_shown(raw)} contradict each other"
            raise SettingsError(f"{both}: both mean {definition.name}, so set one.")
    return (given[0][0], parsed[0]) if given else None


def _shown(raw: object) -> str:
    """A value as the user gave it, without the password of a URL."""
    text = str(raw).strip()
    return redact_url(text) if "@" in text else text


def _toml_float(text: str) -> object:
    """`1.000` stays text: as a whole number it is ambiguous."""
    return text if re.fullmatch(r"[1-9][0-9]{0,2}\.[0-9]{3}", text) else float(text)


def _read_file(file: Path) -> list[tuple[str, object]]:
    """The names and values in a TOML file, or in an env file: that differs in needing no quotes."""
    try:
        content = file.read_bytes()
        text = content.decode("utf-16" if content.startswith((BOM_UTF16_LE, BOM_UTF16_BE)) else "utf-8-sig")
    except OSError as error:
        raise SettingsError(f"The settings file {file} cannot be read: {error.strerror}.") from None
    except UnicodeDecodeError as error:
        raise SettingsError(f"The settings file {file} is not valid TOML: {error}. Save it as UTF-8.") from None
    try:
        given: list[tuple[str, object]] = list(tomllib.loads(text, parse_float=_toml_float).items())
    except tomllib.TOMLDecodeError as error:
        lines = [line for line in map(str.strip, text.splitlines()) if line and not line.startswith("#")]
        # Only a variable may be left empty.
        matches = [match for match in map(_ASSIGNMENT.fullmatch, lines) if match and (match[2] or match[1].isupper())]
        if len(matches) < len(lines):
            raise SettingsError(f"The settings file {file} is not valid TOML: {error}.") from None
        given = [(match[1], match[2] or "") for match in matches]
        for name, value in given:
            if re.search(r"\$[{(A-Za-z_]", cleaned(value)):
                raise SettingsError(
                    f"The settings file {file} has a $ variable in {name}, which is not expanded: write its value."
                ) from None
    for name, _ in given:
        if named(name) is None:
            near = difflib.get_close_matches(name.lower(), [definition.name for definition in DEFINITIONS], 1)
            cure = f"did you mean {near[0]}?" if near else "see `retinue settings`."
            raise SettingsError(f"The settings file {file} has {name}, which is no setting: {cure}")
    return [(name, value) for name, value in given if cleaned(value) or not name.isupper()]


def names_of(followers: int) -> tuple[str, ...]:
    """The names of all members of a cluster, in the order in which they own epochs."""
    return ("leader", *(f"follower{number}" for number in range(1, followers + 1)))


def unknown_variables(environ: Mapping[str, str]) -> list[str]:
    """A sentence for each `RETINUE_` variable that means nothing, with the name that may have been meant."""
    known = [name for definition in DEFINITIONS for name in definition.environment if name.startswith(PREFIX)]
    known += [PREFIX + name for name in _OTHER_VARIABLES]
    sentences = []
    for name in sorted(environ):
        if not name.startswith(PREFIX) or name in known or _is_injected(name, environ[name]):
            continue
        near = difflib.get_close_matches(name, known, 1)
        cure = f"did you mean {near[0]}?" if near else "see `retinue settings`."
        sentences.append(f"{name} is no setting and changes nothing: {cure}")
    return sentences


def _is_injected(name: str, text: str) -> bool:
    """Whether Kubernetes or Docker set this variable, as they do beside a service that is called retinue."""
    return bool(_INJECTED_NAME.search(name)) or (name.endswith("_PORT") and text.startswith(("tcp://", "udp://")))


def peer_address(url: str) -> tuple[str, int]:
    """Host and port of the peer links of the node at this HTTP address."""
    parts = urlsplit(url)
    default_port = 443 if parts.scheme == "https" else 80
    return parts.hostname or "", (default_port if parts.port is None else parts.port) + PEER_PORT_OFFSET


def _plain(value: object) -> object:
    if isinstance(value, Path):
        return str(value)
    return list(value) if isinstance(value, tuple) else value
