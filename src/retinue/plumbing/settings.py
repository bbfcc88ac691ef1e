"""Settings of a node: name, default, environment names, parser and help text of each.

Precedence, from highest: flag, environment, TOML or env file, default. All names in `Setting.environment` are
equivalent; conflicting values are refused. Defaults that depend on other settings are derived when a `Settings` is
created.

To add a setting, add a field to `Settings` and regenerate docs/reference/settings.md:
`python -m docs.tools.generate`.
"""

import dataclasses
import difflib
import ipaddress
import json
import os
import re
import socket
import tomllib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, Literal, get_args
from urllib.parse import urlsplit

from retinue.core.keyspace.names import TEXT_KEY_BYTES
from retinue.errors import SettingsError
from retinue.plumbing.files import read_at_most
from retinue.plumbing.parsing import (
    PERCENT,
    Parse,
    acknowledgements,
    choice,
    cleaned,
    host_name,
    host_names,
    integer,
    is_ip_address,
    join_address,
    key_patterns,
    member_name,
    milliseconds,
    node_url,
    node_urls,
    number,
    numbers,
    optional,
    path,
    quorum,
    seconds,
    size,
    switch,
)
from retinue.plumbing.redaction import has_misplaced_token, redact_url

PREFIX = "RETINUE_"
PEER_PORT_OFFSET = 1000
RESP_PORT_OFFSET = 1600
DEFAULT_WRITE_QUORUM = 3
DATA_PARENT = Path(".retinue")
IMAGE_VOLUME = Path("/data")
"""The data directory of the container image."""
HOME_IDENTITY_FILE = "node.json"
"""The file that makes a directory a node's home."""
START_GRACE_S = 15.0
"""Nodes that are started together come up within this time. Until then, a missing one is no cause for a warning."""

MIB = 1 << 20
VALUE_BYTES_MAX, ENTRY_BYTES_MAX = 64 * MIB, 200 * MIB
ENTRY_BYTES_PER_VALUE_BYTE = 3
"""The factor by which a log entry may have to be larger than the largest value.

The entry of a blocking pop holds a sorted set's member twice in Base64: as the removal, and in the receipt.
"""
KEY_LIMIT_BYTES = TEXT_KEY_BYTES
TIMEOUT_MIN_MS, TIMEOUT_LIMIT_MS = 1.0, 60_000.0  # range of a request timeout
PORT_MAX = 65535
HTTP_PORT_MAX = PORT_MAX - PEER_PORT_OFFSET
COUNT_MAX, BYTES_MAX, MS_MAX = 1 << 31, 1 << 40, 86_400_000
# A delay above an hour is a partition; the limit keeps a typo from filling the queues with entries never sent.
DELAY_MAX_MS = 3_600_000
Distribution = Literal["uniform", "fixed", "exponential", "lognormal"]
RANDOM_DELAYS = ("min_delay_ms", "max_delay_ms", "delay_distribution")
"""The settings of random network delays, which cannot be combined with `distances_ms`."""
SIMULATED_NETWORK = (*RANDOM_DELAYS, "distances_ms", "loss", "in_order_delivery", "seed")
NETWORK_FAULTS = ("links", "cut", "held_back")
"""The fields of `PATCH /config` that are no settings, because only a running node has them."""
FILES_BY_PROTECTION = {
    "tls": ("peer_secret_file", "tls_cert_file", "tls_key_file"),
    "require_token": ("peer_secret_file",),
    "token_file": ("peer_secret_file",),
}
"""The settings that turn on TLS or tokens, each with the settings of the files that it uses."""
PROTECTIONS = tuple(sorted(set(FILES_BY_PROTECTION).union(*FILES_BY_PROTECTION.values())))
"""The settings for tokens and TLS, which keep others from the data and are off by default.

Their environment variables also work without the prefix `RETINUE_`.
"""

CREATE_SECRET_COMMAND = "(umask 077; head -c 32 /dev/urandom | base64 > peer-secret)"  # noqa: S105 - a command

# Variables that are not node settings: those of the command, a local cluster, the image, Compose and the tests.
_OTHER_VARIABLES = (
    "TOKEN",
    "CLIENT_TOKEN_FILE",
    "URL",
    "CA",
    "COMMAND",
    "HOME",
    "FOLLOWER_COUNT",
    "IMAGE",
    "LONG",
    "CONTAINERS",
    "CONTAINER_SETUP",
    "IN_IMAGE",
    "ADDRESS_FILE",
    "LOCAL_MEMBERS",
    "PRIVATE_DIRECTORY",
)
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
    """The definition of one setting."""

    name: str
    parse: Parse
    help: str
    unit: str
    aliases: tuple[str, ...]
    """Further names of the setting's environment variable."""
    default: object
    default_text: str
    """The text that the documentation shows instead of `default`."""
    derive: Callable[[Settings], object] | None
    """The function that computes the default from other settings, if the default depends on them."""
    ceiling: float | None
    """The highest value in effect. A larger one that older releases allowed is lowered to this, with a warning."""

    def read(self, source: str, raw: object) -> Any:
        """Parse a value given under the flag or variable `source`. Raises `SettingsError`."""
        try:
            return self.parse(raw)
        except ValueError as error:
            raise SettingsError(f"{source}={_display(raw)} is not allowed: {error}.") from None

    def warning(self, source: str, value: Any) -> str:
        """The warning for a value above `ceiling`; empty for any other."""
        if self.ceiling is None or value <= self.ceiling:
            return ""
        return f"{source}={value:.10g} is above the limit of this release: {self.ceiling:.10g} is used instead."

    @cached_property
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


def _local_members() -> dict[str, str]:
    return dict(re.findall(r"([^,=]+)=([^,]+)", os.environ.get(f"{PREFIX}LOCAL_MEMBERS", "")))


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The settings of one node, validated on creation. Raises `SettingsError` with the setting and the remedy."""

    role: str = _setting(
        _ROLE,
        "initial role of this node",
        "leader",
        aliases=("ROLE", "NODE_ROLE"),
        default_text="`leader`, but `follower` if the node has a `follower_id`, has no `followers`, and its data "
        "directory is not a leader's",
    )
    host: str = _setting(
        host_name,
        "address to listen on; beyond loopback, the node needs either tokens and a `peer_secret_file`, or `insecure`",
        "127.0.0.1",
    )
    port: int = _setting(
        integer(0, PORT_MAX),
        "HTTP port; 0 picks a free one",
        aliases=("PORT",),
        default_text="8000, on a follower 8001",
        derive=lambda s: 8000 if s.role == "leader" else 8001,
    )
    peer_port: int = _setting(
        integer(0, PORT_MAX),
        "port of the connections between nodes (links); the other nodes expect this port to be the HTTP port + 1000",
        default_text="`port` + 1000",
        derive=lambda s: s.port + PEER_PORT_OFFSET if s.port else 0,
    )
    resp_port: int = _setting(
        integer(0, PORT_MAX),
        "port of the Redis protocol; 0 picks a free one",
        default_text="`port` - 1600, if that is above 1023; if this port is in use, the node has no Redis port",
        derive=lambda s: s.port - RESP_PORT_OFFSET if s.port >= RESP_PORT_OFFSET + 1024 else 0,
    )
    resp: bool = _setting(
        switch,
        "also serve the Redis protocol",
        default_text="true if `host` is loopback and there is a `resp_port`",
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
        "name of a follower until the leader assigns one; a number `3` means `follower3`",
        "",
        aliases=("FOLLOWER_ID",),
        default_text="none",
    )
    advertise_url: str = _setting(
        node_url,
        "address at which clients reach this node; while it leads, followers refer writes to this address",
        default_text="`http://<host>:<port>`, or `https` with `tls`; a leader that listens on all addresses uses "
        "`peer_host`, or else the machine's name",
        derive=lambda s: f"http://{join_address(s.reachable_host, s.port)}",
    )
    peer_host: str = _setting(
        host_name,
        "host at which the other nodes reach this node's peer port",
        default_text="`host`; a leader that listens on all addresses uses the address from which it reaches its "
        "followers",
        derive=lambda s: s.reachable_host,
    )
    data_dir: Path = _setting(
        path,
        "directory of this node's data; created if missing",
        aliases=("DATA_DIR",),
        default_text="`.retinue/<name of the node>`",
        derive=lambda s: DATA_PARENT / s.name,
    )
    memory: bool = _setting(switch, "keep the data only in memory, so that a restart loses it", default=False)
    synchronous: str = _setting(
        choice("FULL", "NORMAL", "OFF"),
        "how writes are synced to disk: FULL survives a power cut, NORMAL may lose acknowledged writes in a power "
        "cut, and OFF is for tests",
        "FULL",
    )
    write_quorum: int = _setting(
        quorum,
        "how many followers must acknowledge a write before it is committed: a number, `all` or `majority`; "
        "`majority` puts each write on more than half of all nodes, and stays available through the most failures",
        aliases=("WRITE_QUORUM", "QUORUM_SIZE"),
        default_text="3, or the number of followers if there are fewer",
        derive=lambda s: min(DEFAULT_WRITE_QUORUM, len(s.followers)) if s.role == "leader" else DEFAULT_WRITE_QUORUM,
    )
    min_delay_ms: float = _setting(
        milliseconds(0, MS_MAX),
        "minimum simulated delay of a replicated entry",
        0.0,
        unit="ms",
        aliases=("MIN_DELAY", "MIN_DELAY_MS"),
        ceiling=float(DELAY_MAX_MS),
    )
    max_delay_ms: float = _setting(
        milliseconds(0, MS_MAX),
        "maximum simulated delay of a replicated entry",
        0.0,
        unit="ms",
        aliases=("MAX_DELAY", "MAX_DELAY_MS"),
        ceiling=float(DELAY_MAX_MS),
    )
    delay_distribution: str = _setting(
        choice(*get_args(Distribution), constant="fixed", exp="exponential"),
        "distribution of the simulated delays: `uniform` between the minimum and maximum delay, `fixed` at the "
        "maximum, `exponential` with the maximum as its mean, or `lognormal` with its median halfway between minimum "
        "and maximum",
        "uniform",
    )
    distances_ms: tuple[float, ...] = _setting(
        numbers(milliseconds(0, DELAY_MAX_MS)),
        "a fixed delay for each follower, separated by commas; replaces the random delays, to imitate near and far "
        "data centres",
        (),
        unit="ms",
        aliases=("DISTANCES", "DISTANCES_MS"),
        default_text="none",
    )
    loss: float = _setting(
        number(0, 1, PERCENT, ", or a percentage such as 5%"),
        "fraction of the frames between nodes that the simulated network drops",
        0.0,
    )
    in_order_delivery: bool = _setting(
        switch, "deliver replicated entries in order despite simulated delays", default=False
    )
    seed: int | None = _setting(
        optional(integer(0, 2**63 - 1)),
        "random seed of the simulated network, for repeatable delays",
        default_text="random",
    )
    write_timeout_ms: float = _setting(
        milliseconds(1, MS_MAX),
        "how long a write waits for its quorum before its outcome is reported as `unknown`",
        4000.0,
        unit="ms",
    )
    peer_timeout_ms: float = _setting(
        milliseconds(10, MS_MAX), "a link that is silent for this long is closed and reopened", 10_000.0, unit="ms"
    )
    failover_ms: float = _setting(
        milliseconds(0, MS_MAX),
        "how long a leader may be silent before the other nodes elect a new one; with 0 there are no elections, and "
        "an operator must promote a node",
        1500.0,
        unit="ms",
    )
    leader_returns: bool = _setting(
        switch,
        "when the node with `role=leader` restarts, it takes the leadership back from a node elected in its place",
        default=True,
    )
    forward_writes: bool = _setting(
        switch,
        "a follower forwards HTTP writes and reads of keys to the leader; `retinue init` turns it on",
        default=False,
    )
    heartbeat_ms: float = _setting(milliseconds(1, MS_MAX), "heartbeat interval on a link", 100.0, unit="ms")
    asyncio_keepalives: bool = _setting(
        switch,
        "keep redis-py's asyncio client from timing out behind a long step; this can make a worker of RQ exit",
        default=False,
    )
    pop_receipt_ms: float = _setting(
        milliseconds(0, MS_MAX),
        "if the leader fails within this time after a blocking pop such as `BLPOP`, the popped element is put back, "
        "in case the client never got it; 0 turns this off",
        5000.0,
        unit="ms",
    )
    no_pop_receipt_keys: tuple[str, ...] = _setting(
        key_patterns,
        "keys in any database whose popped elements are never put back, such as semaphores; patterns as for `KEYS`, "
        "separated by commas",
        (),
        default_text="none",
    )
    value_limit_bytes: int = _setting(
        size(1, VALUE_BYTES_MAX),
        "maximum size of a value, of an element of a collection, or of a published message",
        20 * MIB,
        unit="bytes",
        default_text="`20971520`, or less if the node has little memory",
    )
    entry_limit_bytes: int = _setting(
        size(MIB, ENTRY_BYTES_MAX),
        "maximum size of what a command, transaction or script writes, as encoded in the log",
        64 * MIB,
        unit="bytes",
        default_text="the larger of `67108864` and room for three values of the maximum size, or less if the node has "
        "little memory",
    )
    step_limit_ms: float = _setting(
        milliseconds(100, 600_000), "maximum CPU time of a command, transaction or script", 30_000.0, unit="ms"
    )
    slowlog_threshold_ms: float = _setting(
        milliseconds(0, 600_000),
        "`SLOWLOG` records the Redis commands that take at least this long; 0 records all commands",
        10.0,
        unit="ms",
    )
    slowlog_max_len: int = _setting(integer(0, 4096), "number of commands that `SLOWLOG` keeps; 0 keeps none", 128)
    batch_limit: int = _setting(
        integer(1, 1_000_000),
        "maximum number of writes in an HTTP batch, up to 1024; if set explicitly, it also limits an `MSET`, a "
        "transaction and a script",
        1000,
        ceiling=1024,
    )
    batch_limit_bytes: int = _setting(
        size(1, 64 * MIB),
        "maximum size of an HTTP batch, up to 12 MiB; if set explicitly, it also limits an `MSET`, a transaction "
        "and a script",
        4 * MIB,
        unit="bytes",
        ceiling=12 * MIB,
    )
    max_pending_writes: int = _setting(
        integer(1, COUNT_MAX),
        "maximum number of writes that wait for their quorum; further writes are refused, except that Redis "
        "pipelines wait",
        65_536,
    )
    max_pending_bytes: int = _setting(
        size(1, BYTES_MAX),
        "maximum total size of the values that wait for their quorum; further writes are refused",
        unit="bytes",
        default_text="the larger of `67108864` and room for two values or batches of the maximum size",
        derive=lambda s: max(64 * MIB, 2 * s.value_limit_bytes, 2 * s.batch_limit_bytes),
    )
    max_data_bytes: int | None = _setting(
        optional(size(0, BYTES_MAX)),
        "writes that would take the data above this size are refused; 0: no limit",
        unit="bytes",
        default_text="about two thirds of the memory that the node may use, less its buffers",
    )
    log_retention: int = _setting(
        integer(0, COUNT_MAX),
        "number of past versions to keep for watches, for followers that catch up, and for automatic request ids",
        100_000,
        unit="versions",
    )
    history_s: float = _setting(
        seconds(1, 365 * 86_400),
        "age at which past changes are no longer served to watches, and leave the disk",
        3600.0,
        unit="s",
    )
    request_id_ttl_s: float = _setting(
        seconds(1, 365 * 86_400),
        "time for which a request id that the caller chose is remembered, so that a repeated write is applied once",
        86_400.0,
        unit="s",
    )
    min_free_bytes: int = _setting(
        size(0, BYTES_MAX), "writes are refused while the disk has less free space than this", 64 * MIB, unit="bytes"
    )
    scrub_interval_s: float = _setting(
        seconds(0, 30 * 86_400),
        "pause between two background checks of the data file for damage; 0 turns the checks off",
        30.0,
        unit="s",
    )
    max_connections: int = _setting(integer(1, 1_000_000), "maximum open client connections", 1000)
    header_timeout_s: float = _setting(_SECONDS, "time a client may take to send headers", 5.0, unit="s")
    idle_timeout_s: float = _setting(_SECONDS, "time after which an idle connection is closed", 120.0, unit="s")
    token_file: Path | None = _setting(
        optional(path),
        "file of client tokens, see `retinue token create`",
        default_text="none, so clients need no token unless `require_token` is set",
    )
    require_token: bool = _setting(
        switch,
        "require a token even without a `token_file`; clients then use the tokens that the cluster stores; needs "
        "`peer_secret_file`",
        default=False,
    )
    peer_secret_file: Path | None = _setting(
        optional(path),
        "file with the secret with which the nodes authenticate each other: at least 32 random characters; "
        "required with `token_file`",
        default_text="none; a local cluster with tokens or `tls` generates one",
    )
    tls: bool = _setting(
        switch,
        "encrypt all ports, with certificates derived from `peer_secret_file`; must be the same on all nodes",
        default=False,
    )
    tls_cert_file: Path | None = _setting(
        optional(path),
        "your own certificate chain for clients, as PEM; reloaded when it changes",
        default_text="none, so the node signs its own certificate",
    )
    tls_key_file: Path | None = _setting(optional(path), "the key of `tls_cert_file`, as PEM", default_text="none")
    insecure: bool = _setting(
        switch, "allow listening beyond loopback without client tokens and a peer secret", default=False
    )
    allowed_hosts: tuple[str, ...] = _setting(
        host_names,
        "further names of this node to accept in the `Host` header, separated by commas",
        (),
        default_text="loopback and the node's own addresses",
    )
    log_level: str = _setting(
        choice("debug", "info", "warning", "error", warn="warning", err="error"),
        "minimum log level: debug, info, warning or error",
        "info",
    )

    sources: Mapping[str, str] = field(default_factory=dict)
    """The flag or variable that each explicit setting came from."""
    local_members: Mapping[str, str] = field(default_factory=_local_members)
    """In a local cluster, the present URL of each node of the directory, by name. See `node/driver/moves.py`."""
    is_private: bool = False
    """Whether the node's ports refuse the other users of the machine. `run_node` decides that."""
    quorum_rule: str = ""
    """`majority` or `all` if `write_quorum` was given as that word, and otherwise empty. See `quorum_for`."""
    warnings: list[str] = field(default_factory=list, init=False, compare=False)
    """A message for each value that was lowered to its ceiling."""

    def __post_init__(self) -> None:
        """Normalise every value, derive the dependent defaults, and validate the combination."""
        for definition in DEFINITIONS:
            value = getattr(self, definition.name)
            if value is None and definition.derive is not None:
                value = definition.derive(self)
            else:
                value = definition.read(self._source(definition.name), value)
            if warning := definition.warning(self._source(definition.name), value):
                self.warnings.append(warning)
                value = definition.ceiling
            object.__setattr__(self, definition.name, value)
        self._apply_quorum_rule()
        if self.tls:
            object.__setattr__(self, "advertise_url", _with_tls(self.advertise_url))
            object.__setattr__(self, "followers", tuple(map(_with_tls, self.followers)))
        self._check_tls()
        self._check()

    def _apply_quorum_rule(self) -> None:
        """Turn `majority` or `all` into a number.

        A follower does not know the number of nodes, so it gets the default.
        """
        given: int | str = self.write_quorum
        if rule := given if isinstance(given, str) else self.quorum_rule:
            count = acknowledgements(rule, len(self.followers)) if self.role == "leader" else DEFAULT_WRITE_QUORUM
            object.__setattr__(self, "quorum_rule", rule)
            object.__setattr__(self, "write_quorum", count)

    def quorum_for(self, nodes: int) -> int | None:
        """The write quorum for a cluster of `nodes`; `None` if it is a rule and `nodes` is 0, for unknown."""
        if self.quorum_rule and not nodes:
            return None
        return acknowledgements(self.quorum_rule or self.write_quorum, nodes - 1)

    @property
    def explicit(self) -> frozenset[str]:
        """The settings that were given, as opposed to left at their defaults."""
        return frozenset(self.sources)

    def is_given(self, name: str) -> bool:
        """Whether a setting was given: by a flag, variable or file, or as a non-default constructor argument."""
        definition = self.__dataclass_fields__[name].metadata["setting"]
        default = definition.default if definition.derive is None else definition.derive(self)
        return name in self.sources or getattr(self, name) != default

    @property
    def name(self) -> str:
        """The node's initial name: `leader`, `follower3`, or `follower-<port>` without a `follower_id`."""
        if self.role == "leader":
            return "leader"
        return self.follower_id or f"follower-{self.port}"

    @property
    def members(self) -> tuple[str, ...]:
        """The member names according to the leader's settings: the leader, then the followers in order."""
        return names_of(len(self.followers))

    @property
    def reachable_host(self) -> str:
        """`host`, or the machine's name if `host` is a wildcard.

        `node/advertising.py` looks for a better one at startup.
        """
        return socket.gethostname() if self.listens_everywhere else self.host

    @property
    def listens_everywhere(self) -> bool:
        """Whether `host` is a wildcard, which stands for every address of this machine."""
        return is_ip_address(self.host) and ipaddress.ip_address(self.host).is_unspecified

    @property
    def listening_hosts(self) -> tuple[str, ...]:
        """The addresses to bind.

        `::` covers only IPv6, so a node that peers know by a host name also binds `0.0.0.0`.
        """
        is_named = "peer_host" in self.explicit and not is_ip_address(self.peer_host)
        return ("::", "0.0.0.0") if self.host == "::" and is_named else (self.host,)  # noqa: S104

    @property
    def scheme(self) -> str:
        """The scheme of the nodes' URLs."""
        return "https" if self.tls else "http"

    @property
    def needs_token(self) -> bool:
        """Whether clients must authenticate."""
        return self.require_token or self.token_file is not None

    @property
    def own_hosts(self) -> set[str]:
        """The names and addresses that the settings give this node."""
        return {self.host, self.peer_host, urlsplit(self.advertise_url).hostname or self.host, *self.allowed_hosts}

    def to_json_object(self) -> dict[str, object]:
        """All settings as JSON values."""
        return {d.name: _json_value(getattr(self, d.name)) for d in DEFINITIONS}

    def _check(self) -> None:
        if self.role == "follower" and self.follower_id == "leader":
            raise self._invalid("follower_id", "this is the name of the leader: use the follower's number")
        if self.role == "leader" and self.write_quorum > len(self.followers):
            count = len(self.followers)
            allowed = f"use 0 to {count}" if count else "use 0"
            raise self._invalid(
                "write_quorum", f"the number of followers is {count}: {allowed}, or have more followers"
            )
        if self.min_delay_ms > self.max_delay_ms:
            low, high = self._source("min_delay_ms"), self._source("max_delay_ms")
            shown = f"{low}={self.min_delay_ms:g} is above {high}={self.max_delay_ms:g}"
            raise SettingsError(f"{shown}: the minimum delay must be the smaller one.")
        self._check_distances()
        self._check_entry_limit()
        if self.peer_port > PORT_MAX:
            raise self._invalid("port", f"its peer port would be {self.peer_port}: use a port up to {HTTP_PORT_MAX}")
        if self.port and not self.peer_port:
            raise self._invalid("peer_port", f"the other nodes must know this port: use one from 1 to {PORT_MAX}")
        for name, others in (("peer_port", {self.port}), ("resp_port", {self.port, self.peer_port})):
            if getattr(self, name) in others - {0}:
                raise self._invalid(name, "this is the HTTP port, or that of the peer links: choose another one")
        for url in self.followers:
            if not PEER_PORT_OFFSET < peer_address(url)[1] <= PORT_MAX:
                raise self._invalid("followers", f"{url} has no port from 1 to {HTTP_PORT_MAX}: use one of those")
            if self.role == "leader" and url == self.advertise_url:
                raise self._invalid("followers", f"{url} is this node itself: list only the others")
        self._check_exposure()

    def _check_entry_limit(self) -> None:
        needed_bytes = ENTRY_BYTES_PER_VALUE_BYTE * self.value_limit_bytes if self.is_given("value_limit_bytes") else 0
        if self.is_given("entry_limit_bytes") and self.entry_limit_bytes < needed_bytes:
            raise self._invalid(
                "entry_limit_bytes",
                f"the largest value could not be popped: use at least {needed_bytes}, or lower value_limit_bytes",
            )

    def _check_tls(self) -> None:
        if self.tls and self.peer_secret_file is None:
            raise SettingsError(
                f"{self._source('tls')} needs peer_secret_file, from which the certificates follow: create a secret "
                f"with `{CREATE_SECRET_COMMAND}`, copy it to all nodes, and set peer_secret_file to it."
            )
        for name, other in (("tls_cert_file", "tls_key_file"), ("tls_key_file", "tls_cert_file")):
            if getattr(self, name) is not None and not (self.tls and getattr(self, other)):
                raise self._invalid(name, f"it needs {other} and tls=true: set them too")

    def _check_distances(self) -> None:
        count, followers = len(self.distances_ms), len(self.followers)
        if not count:
            return
        for name in RANDOM_DELAYS:
            if getattr(self, name) != getattr(Settings, name):
                both = f"{self._source('distances_ms')} and {self._source(name)}"
                raise SettingsError(f"{both} are mutually exclusive: set fixed distances or random delays.")
        if self.role == "leader" and count != followers:
            source = self._source("distances_ms")
            raise SettingsError(f"{source} has {count} values for {followers} followers: give one for each.")

    def _check_exposure(self) -> None:
        if self.require_token and self.peer_secret_file is None:
            raise SettingsError(
                f"{self._source('require_token')} needs peer_secret_file, from which the first admin token follows: "
                f"create a secret with `{CREATE_SECRET_COMMAND}`, copy it to all nodes, and set peer_secret_file to it."
            )
        if self.token_file is not None and self.peer_secret_file is None and (self.followers or self.role != "leader"):
            raise self._invalid(
                "token_file",
                "without peer_secret_file the peer port exposes every value to unauthenticated callers; create a "
                f"secret with `{CREATE_SECRET_COMMAND}`, copy it to all nodes, and set peer_secret_file to it",
            )
        if self.insecure or self.require_token or is_loopback(self.host):
            return
        for name in ("token_file", "peer_secret_file"):
            if getattr(self, name) is None:
                reason = f"other machines reach this address and {name} is not set"
                raise self._invalid("host", f"{reason}: set it, or pass --insecure")

    def _source(self, name: str) -> str:
        return self.sources.get(name, name)

    def _invalid(self, name: str, reason: str) -> SettingsError:
        value = getattr(self, name)
        shown = ",".join(value) if isinstance(value, tuple) else value
        return SettingsError(f"{self._source(name)}={shown} is not allowed: {reason}.")


def _named(definition: Setting, name: str) -> Setting:
    return dataclasses.replace(
        definition, name=name, aliases=(name.upper(),) if name in PROTECTIONS else definition.aliases
    )


DEFINITIONS: tuple[Setting, ...] = tuple(
    _named(declared.metadata["setting"], declared.name)
    for declared in dataclasses.fields(Settings)
    if "setting" in declared.metadata
)


def load(flags: Mapping[str, object], environ: Mapping[str, str], toml_path: Path | None = None) -> Settings:
    """Load the settings from flags (by setting name; `None` means unset), the environment and a file.

    Raises `SettingsError` for an invalid value, an unknown name in the file, and conflicting environment names of one
    setting.
    """
    values, sources = collect(flags, environ, toml_path)
    return Settings(**values, sources=sources)


def collect(
    flags: Mapping[str, object], environ: Mapping[str, str], toml_path: Path | None = None
) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the explicit values, each validated on its own, and the flag or variable that each came from."""
    values: dict[str, Any] = {}
    sources: dict[str, str] = {}
    in_file = _by_setting(_read_file(toml_path) if toml_path is not None else [])
    for definition in DEFINITIONS:
        found = _common_value(definition, _from_environment(definition, environ))
        if flags.get(definition.name) is not None:
            found = _common_value(definition, [(definition.flag, flags[definition.name])])
        elif found is None:
            found = _common_value(definition, in_file.get(definition.name, []))
        if found is not None:
            sources[definition.name], values[definition.name] = found
    return values, sources


def named(name: str) -> Setting | None:
    """Find a setting by its name or an environment name, case-insensitive and with dashes for underscores."""
    wanted = name.upper().replace("-", "_")
    return next((d for d in DEFINITIONS if wanted in d.environment or PREFIX + wanted in d.environment), None)


def by_own_names[T](given: Iterable[tuple[str, T]], others: Collection[str] = ()) -> dict[str, T]:
    """The given values by the settings' own names, whichever name of a setting each was given under.

    `others` are further names that are allowed, and stay as they are. Raises `SettingsError` for any other name, and
    for conflicting values of one setting.
    """
    values = {}
    for name, group in _by_setting(given).items():
        if (setting := named(name)) is None and name not in others:
            raise unknown_setting(name, *others)
        if setting is not None and len(group) > 1:
            _common_value(setting, group)
        values[name] = group[-1][1]
    return values


def _by_setting[T](given: Iterable[tuple[str, T]]) -> dict[str, list[tuple[str, T]]]:
    """Group names and values by the own name of their setting. A name of no setting is a group of its own."""
    groups: dict[str, list[tuple[str, T]]] = {}
    for name, value in given:
        setting = named(name)
        groups.setdefault(name if setting is None else setting.name, []).append((name, value))
    return groups


def unknown_setting(name: str, *others: str) -> SettingsError:
    """The error for a name that belongs to no setting, and is none of `others`."""
    return SettingsError(f"{name} is not a setting: {suggestion_for(name, *others)}")


def suggestion_for(name: str, *others: str) -> str:
    """The advice for an unknown setting's name: the closest name among the settings and `others`."""
    near = difflib.get_close_matches(name.lower(), [*(definition.name for definition in DEFINITIONS), *others], 1)
    return f"did you mean {near[0]}?" if near else "see `retinue settings`."


def _from_environment(definition: Setting, environ: Mapping[str, str]) -> list[tuple[str, object]]:
    """The variables that define a setting, with their values. An empty one counts as unset."""
    given = [(name, environ[name]) for name in definition.environment if cleaned(environ.get(name, ""))]
    return [(name, text) for name, text in given if not (name.startswith(PREFIX) and _is_injected(name, text))]


def _common_value(definition: Setting, given: Sequence[tuple[str, object]]) -> tuple[str, object] | None:
    """The first name and the common value of these definitions of one setting. Raises if they conflict."""
    parsed = [definition.read(name, raw) for name, raw in given]
    for (name, raw), value in zip(given, parsed, strict=True):
        if value != parsed[0]:
            both = f"{given[0][0]}={_display(given[0][1])} and {name}={_display(raw)} conflict"
            raise SettingsError(f"{both}: both mean {definition.name}, so set only one.")
    return (given[0][0], parsed[0]) if given else None


def _display(raw: object) -> str:
    """A value as the user gave it, without the password of a URL."""
    text = str(raw).strip()
    return redact_url(text) if "@" in text or has_misplaced_token(text) else text


def _toml_float(text: str) -> object:
    """Parse a TOML float. One like `1.000` stays text, so that a parser of whole numbers can refuse it as ambiguous."""
    return text if re.fullmatch(r"[1-9][0-9]{0,2}\.[0-9]{3}", text) else float(text)


def _read_file(file: Path) -> list[tuple[str, object]]:
    """Read the names and values of a TOML file, or of an env file, whose values need no quotes."""
    try:
        with file.open("rb") as opened:
            content = read_at_most(opened)
        text = content.decode(json.detect_encoding(content))
    except OSError as error:
        raise SettingsError(f"The settings file {file} cannot be read: {error.strerror}.") from None
    except UnicodeDecodeError as error:
        raise SettingsError(f"The settings file {file} is not valid TOML: {error}. Save it as UTF-8.") from None
    try:
        given: list[tuple[str, object]] = list(tomllib.loads(text, parse_float=_toml_float).items())
    except tomllib.TOMLDecodeError as error:
        lines = [line for line in map(str.strip, text.splitlines()) if line and not line.startswith("#")]
        # Only a name in capitals, as of an environment variable, may have an empty value.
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
            raise SettingsError(f"The settings file {file} has {name}, which is not a setting: {suggestion_for(name)}")
    return [(name, value) for name, value in given if cleaned(value) or not name.isupper()]


def names_of(followers: int) -> tuple[str, ...]:
    """The names of all members of a cluster, in the order in which they own epochs."""
    return ("leader", *(f"follower{number}" for number in range(1, followers + 1)))


def unknown_variables(environ: Mapping[str, str]) -> list[str]:
    """A warning for each unknown `RETINUE_` variable, with the closest known name."""
    known = [name for definition in DEFINITIONS for name in definition.environment if name.startswith(PREFIX)]
    known += [PREFIX + name for name in _OTHER_VARIABLES]
    messages = []
    for name in sorted(environ):
        if not name.startswith(PREFIX) or name in known or _is_injected(name, environ[name]):
            continue
        near = difflib.get_close_matches(name, known, 1)
        hint = f"did you mean {near[0]}?" if near else "see `retinue settings`."
        messages.append(f"{name} is not a setting and is ignored: {hint}")
    return messages


def selecting_settings(environ: Mapping[str, str]) -> tuple[dict[str, Any], dict[str, str]]:
    """The values and sources of the settings in the environment that make a subcommand choose local nodes over a home.

    These are all settings, except a variable for tokens or TLS (`PROTECTIONS`) without the prefix `RETINUE_`.
    """
    return collect({}, {variable: text for variable, text in environ.items() if variable.lower() not in PROTECTIONS})


def ignored_protections(settings: Settings, environ: Mapping[str, str]) -> dict[str, str]:
    """The token and TLS settings that the environment requests and `settings` lacks, each with its variable.

    This is for the warnings of nodes that take no setting from the environment.
    """
    ignored = {}
    for definition in DEFINITIONS:
        if definition.name in PROTECTIONS and not getattr(settings, definition.name):
            for variable, text in _from_environment(definition, environ):
                with suppress(ValueError):  # The variable is another program's.
                    if definition.parse(text):
                        ignored[definition.name] = variable
    return ignored


def _is_injected(name: str, text: str) -> bool:
    """Whether Kubernetes or Docker injected this variable for a service called retinue."""
    return bool(_INJECTED_NAME.search(name)) or (name.endswith("_PORT") and text.startswith(("tcp://", "udp://")))


def peer_address(url: str) -> tuple[str, int]:
    """Host and port of the peer links of the node at this HTTP address."""
    parts = urlsplit(url)
    default_port = 443 if parts.scheme == "https" else 80
    return parts.hostname or "", (default_port if parts.port is None else parts.port) + PEER_PORT_OFFSET


def _with_tls(url: str) -> str:
    """A node's URL with `https`. An address without a scheme was given `http` when it was parsed."""
    return urlsplit(url)._replace(scheme="https").geturl()


def _json_value(value: object) -> object:
    if isinstance(value, Path):
        return str(value)
    return list(value) if isinstance(value, tuple) else value
