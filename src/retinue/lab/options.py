"""Experiment settings, their command-line options, and presets (named sets of settings).

msgspec converts and validates an option's text. An option that was not given is `None`, so it does not override a
preset.
"""

import argparse
import enum
import math
import re
import secrets
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, ClassVar, get_args, get_origin

import msgspec
from msgspec import Meta

from retinue.errors import SettingsError
from retinue.node.links.network import LARGEST_DRAW, Delay, LinkConditions, NetworkPatch, fixed_delays
from retinue.plumbing.parsing import BYTES, MILLISECONDS, SECONDS, number_items, quantity
from retinue.plumbing.settings import Distribution

# An entry still missing this long after the longest delay is lost, not late.
SETTLING_MARGIN_MS = 1000.0
# Everything counted is held in memory, so a larger number must be a typo.
LARGEST = 1_000_000


class Delivery(enum.StrEnum):
    """The delivery order of the links, which decides the theory that applies."""

    INDEPENDENT = "independent"
    """Each replicated entry has its own delay, so entries can overtake each other."""
    IN_ORDER = "in-order"
    """Like one TCP connection: a late entry blocks the next."""
    UNKNOWN = "unknown"
    """The network is not simulated, so no theory applies."""

    @classmethod
    def under(cls, conditions: LinkConditions | None) -> Delivery:
        """The delivery order under these conditions."""
        return cls.UNKNOWN if conditions is None else cls.IN_ORDER if conditions.in_order_delivery else cls.INDEPENDENT


ENGINES = {
    "valkey": "Valkey has one stream for each replica: a late packet delays the next write too.",
    "postgres": "PostgreSQL's log is one queue for each standby: no commit overtakes another.",
    "etcd": "On etcd a write waits for a majority: you choose the members, not the quorum.",
}
"""Other engines that the lab can start, each with its main lesson. Each has a module in `lab/targets/engines/`."""

PROMOTING = ("valkey", "postgres")
"""Engines in which any replica can be promoted. etcd elects its leader, and never one that lacks a write."""


class NetworkConditions(LinkConditions, frozen=True):
    """The simulated links to all followers: the same conditions on each, or one fixed delay per follower."""

    distances_ms: tuple[float, ...] = ()

    @property
    def delayed(self) -> bool:
        """Whether any delay is simulated."""
        return self.max_delay_ms > 0 or any(self.distances_ms)

    def patch(self, followers: Sequence[str]) -> NetworkPatch:
        """A patch that makes a `Network` simulate exactly these conditions. Packet loss is left unchanged."""
        return NetworkPatch(
            delay_distribution=self.delay_distribution,
            min_delay_ms=self.min_delay_ms,
            max_delay_ms=self.max_delay_ms,
            in_order_delivery=self.in_order_delivery,
            links=dict.fromkeys(followers) | fixed_delays(dict(zip(followers, self.distances_ms, strict=False))),
        )


Count = Annotated[int, Meta(ge=1, le=LARGEST)]
"""The type of a setting that counts items which are held in memory, and therefore has an upper limit."""

Followers = Annotated[int, Meta(ge=1, le=99, description="followers of the cluster")]

LargestDelay = Annotated[
    Delay,
    Meta(description="largest simulated delay of an entry; for other distributions see docs/reference/settings.md"),
]


NETWORK_FIELDS = ("distribution", "min_delay_ms", "max_delay_ms", "distances_ms", "delivery")

UNKNOWN_DELAYS = {"delay_known": False, "min_delay_ms": 0.0, "max_delay_ms": 0.0, "delivery": Delivery.UNKNOWN}
"""The settings for a server whose delays are neither reported nor stated: no theory applies."""


def draw_seed() -> int:
    """A seed for a new run: six digits distinguish runs and are easy to type."""
    return secrets.randbelow(1_000_000)


FOUND_FIELDS = ("other_server", "delay_known", "delay_stated", "slowdown")
"""The fields of `ExperimentSettings` that a run finds out about its target and machine, and that no option sets."""


class ExperimentSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Settings shared by all experiments. Most fields are options: `min_delay_ms` is `--min-delay-ms`.

    msgspec checks the types' constraints when options and presets are read. Each `__post_init__` calls its base,
    validates combinations of values, and raises `SettingsError`.
    """

    takes_distances: ClassVar[bool] = True
    """Whether `distances_ms` is allowed. Experiments whose theory assumes random delays reject it."""
    takes_memory: ClassVar[bool] = True
    """Whether this experiment allows the setting `memory`."""
    on_engines: ClassVar[Mapping[str, Any] | None] = {}
    """The experiment's defaults that differ on other engines than retinue; `None` if it cannot run on those."""

    followers: Followers = 5
    distribution: Annotated[
        Distribution, Meta(description="distribution of the simulated delay: uniform, fixed, exponential or lognormal")
    ] = "uniform"
    min_delay_ms: Annotated[Delay, Meta(description="smallest simulated delay of an entry")] = 0.0
    max_delay_ms: LargestDelay = 0.0
    distances_ms: Annotated[
        tuple[Delay, ...],
        Meta(description="a fixed delay for each follower in place of random ones, such as 1,2,20,40,90"),
    ] = ()
    delivery: Annotated[
        Delivery,
        Meta(
            description="whether entries may overtake each other on a link: independent (default), in-order as on one "
            "TCP connection, or unknown (nothing is compared with theory)"
        ),
    ] = Delivery.INDEPENDENT
    memory: Annotated[bool, Meta(description="keep everything in memory: nothing is synced to disk")] = False
    seed: Annotated[
        int,
        Meta(description="seed for keys, delays and faults (default: random)"),
    ] = msgspec.field(default_factory=draw_seed)
    other_server: bool = False
    """The target is a running server that reports neither its network nor its storage."""
    delay_known: bool = True
    """False if the delays of an `other_server` are unknown. They then count as 0, and `delivery` is unknown."""
    delay_stated: bool = False
    """True if the largest delay of an `other_server` comes from `--max-delay-ms`. A preset's delay is only assumed."""
    slowdown: float = 1.0
    """How much the lab was slowed down by waiting for a core during the run; see `SlowdownMeter`."""

    def __post_init__(self) -> None:
        if self.min_delay_ms > self.max_delay_ms:
            raise SettingsError(
                f"--min-delay-ms={self.min_delay_ms:g} is above --max-delay-ms={self.max_delay_ms:g}: raise the "
                "largest delay or lower the smallest."
            )
        if self.distances_ms:
            self._check_distances()

    def _check_distances(self) -> None:
        given = f"--distances-ms={','.join(map(_format, self.distances_ms))}"
        if not self.takes_distances:
            raise SettingsError(
                f"{given} is not possible here, because the theory of this experiment is about random delays: choose "
                "some with --max-delay-ms."
            )
        if self.max_delay_ms or self.distribution != "uniform":
            raise SettingsError(f"{given} excludes --min-delay-ms, --max-delay-ms and --distribution: leave those out.")
        if len(self.distances_ms) != self.followers:
            raise SettingsError(f"{given} does not fit {self.followers} followers: give one distance for each.")

    @property
    def has_spread(self) -> bool:
        """Whether the simulated delays vary."""
        return self.distribution != "fixed" and self.max_delay_ms > self.min_delay_ms

    @property
    def conditions(self) -> NetworkConditions:
        """The simulated network."""
        return NetworkConditions(
            self.distribution,
            self.min_delay_ms,
            self.max_delay_ms,
            in_order_delivery=self.delivery is Delivery.IN_ORDER,
            distances_ms=self.distances_ms,
        )

    @property
    def delays(self) -> str:
        """A short description of the simulated delays, for headings."""
        return f"{self.simulated_delay}, links in order" if self.delivery is Delivery.IN_ORDER else self.simulated_delay

    @property
    def simulated_delay(self) -> str:
        """A short description of one simulated delay."""
        if not self.delay_known:
            return "delay unknown"
        if self.distances_ms:
            return f"distances {', '.join(map(_format, self.distances_ms))} ms"
        low, high = f"{self.min_delay_ms:g}", f"{self.max_delay_ms:g}"
        if not self.has_spread:
            return f"delay {high} ms" if self.max_delay_ms else "no simulated delay"
        if self.distribution == "uniform":
            return f"random delay {low} to {high} ms"
        middle = "mean" if self.distribution == "exponential" else "about twice the median"
        return f"{self.distribution} delay from {low} ms, {middle} {high} ms"

    @property
    def delay_dist(self) -> Any:
        """The scipy.stats distribution of one simulated delay. Not defined for distances."""
        from retinue.lab.theory import delay_dist  # loads scipy, which takes a second

        return delay_dist(self.distribution, self.min_delay_ms, self.max_delay_ms)

    def latency_dist(self, quorum: int) -> Any:
        """The latency distribution at a write quorum, as caused by independent simulated delays."""
        from retinue.lab.theory import delay_dist, latency_dist

        if self.distances_ms:
            return delay_dist("fixed", 0.0, sorted(self.distances_ms)[quorum - 1])
        return latency_dist(self.delay_dist, quorum, self.followers)

    def longest_delay_ms(self, p: float = LARGEST_DRAW) -> float:
        """The longest simulated delay; for unbounded distributions, the `p` quantile."""
        if self.distances_ms:
            return max(self.distances_ms)
        _, end_ms = self.delay_dist.support()
        return round(float(end_ms if math.isfinite(end_ms) else self.delay_dist.icdf(p)), 3)

    @property
    def settled_ms(self) -> float:
        """The time after the last acknowledgement by which every entry must have arrived."""
        return self.longest_delay_ms() + SETTLING_MARGIN_MS


class SeveralQuorums(ExperimentSettings, frozen=True, kw_only=True):
    """Settings of an experiment that measures several write quorums in turn."""

    quorums: Annotated[tuple[int, ...], Meta(description="write quorums (default: 1 to the number of followers)")] = ()

    def __post_init__(self) -> None:
        super().__post_init__()
        check_quorums(self.chosen_quorums, "--quorums", self.followers)

    @property
    def chosen_quorums(self) -> tuple[int, ...]:
        """The write quorums to measure, in order."""
        return self.quorums or self.default_quorums

    @property
    def default_quorums(self) -> tuple[int, ...]:
        """The write quorums that are measured by default."""
        return tuple(range(1, self.followers + 1))


def some_quorums(followers: int) -> tuple[int, ...]:
    """The smallest, the middle and the largest write quorum."""
    return tuple(sorted({1, (followers + 1) // 2, followers}))


def check_quorums(quorums: Sequence[int], option: str, followers: int) -> None:
    """Raise `SettingsError` unless these are one or more distinct write quorums that so many followers allow."""
    if not quorums or min(quorums) < 1 or len(set(quorums)) != len(quorums):
        given = ",".join(map(str, quorums)) or "nothing"
        raise SettingsError(f"{option}={given} is not allowed: give different write quorums from 1, such as 1,3,5.")
    if max(quorums) > followers:
        raise SettingsError(f"{option}={max(quorums)} is above the number of followers ({followers}): choose less.")


# --- options on the command line ---

_RANGE = re.compile(r"(\d+)\.\.(\d+)")
_LONGEST_RANGE = 1000
_UNITS = {"ms": MILLISECONDS, "s": SECONDS, "duration": SECONDS, "bytes": BYTES}


# The settings that `--distances-ms` implies, in place of defaults and presets. It uses one client, because many clients
# with near followers would measure the machine.
_WITH_DISTANCES = {"distribution": "uniform", "min_delay_ms": 0.0, "max_delay_ms": 0.0, "concurrency": 1}


def option_name(field: str) -> str:
    """The option for a settings field, such as `--max-delay-ms`."""
    return f"--{field.replace('_', '-')}"


def add_options(parser: argparse.ArgumentParser, settings_type: type[ExperimentSettings]) -> None:
    """Add an option for each field except `followers`, which also accepts addresses, and the `FOUND_FIELDS`."""
    group = parser.add_argument_group("settings of the experiment")
    defaults = settings_type()
    for field in msgspec.structs.fields(settings_type):
        if field.name in ("followers", *FOUND_FIELDS):
            continue
        kind, about = _base_type(field.type), _description(field.type).replace("%", "%%")
        default = getattr(defaults, field.name)
        if kind is bool:
            group.add_argument(option_name(field.name), action=argparse.BooleanOptionalAction, default=None, help=about)
            continue
        if default not in ((), "") and "default" not in about:
            about += f" (default {','.join(map(_format, default)) if isinstance(default, tuple) else _format(default)})"
        metavar = "N,N,..." if get_origin(kind) is tuple else "N" if kind in (int, float) else "NAME"
        if field.name == "distances_ms" and not settings_type.takes_distances:
            about = argparse.SUPPRESS
        group.add_argument(option_name(field.name), default=None, metavar=metavar, help=about)


def given_options(parsed: argparse.Namespace, settings_type: type[ExperimentSettings]) -> dict[str, Any]:
    """The settings that were given as options. Raises `SettingsError` for a value that is not allowed."""
    given = {}
    for field in msgspec.structs.fields(settings_type):
        text = getattr(parsed, field.name, None)
        if text is not None and field.name != "followers":
            given[field.name] = parse(option_name(field.name), text, field.type)
    return given


def with_implied(given: dict[str, Any], settings_type: type[ExperimentSettings]) -> dict[str, Any]:
    """The `given` settings and, if they include `distances_ms`, the defaults that go with such fixed delays."""
    implied = _WITH_DISTANCES if given.get("distances_ms") else {}
    return {name: value for name, value in implied.items() if name in settings_type.__struct_fields__} | given


def parse(option: str, text: str | bool, annotation: Any) -> Any:
    """Parse an option's text as the type `annotation`. Lists are "1,2,3"; integer lists also "1..5"."""
    given: Any = text
    try:
        if isinstance(text, str) and get_origin(_base_type(annotation)) is tuple:
            given = [_without_unit(option, item) for part in number_items(text) for item in _range(str(part))]
        elif isinstance(text, str):
            given = _without_unit(option, text)
    except ValueError as error:
        raise SettingsError(f"{option}={text} is not allowed: {error}.") from None
    try:
        return msgspec.convert(given, annotation, strict=False)
    except msgspec.ValidationError as error:
        reason = str(error).partition(" - at")[0].replace("`int`", "a whole number").replace("`float`", "a number")
        about = f" ({_description(annotation)})" if _description(annotation) else ""
        raise SettingsError(f"{option}={text} is not allowed: {reason[:1].lower()}{reason[1:]}{about}.") from None


def _without_unit(option: str, text: str) -> str:
    """Convert an option's duration or size to a bare number in the unit with which the option's name ends.

    Other text is returned unchanged.
    """
    units = _UNITS.get(option.rpartition("-")[2])
    value = None if units is None or option.endswith("-per-s") else quantity(text, units, whole=units is BYTES)
    return text if value is None else f"{value.normalize():f}"


def _range(part: str) -> list[str]:
    """Expand "2..4". Other text, and empty or very long ranges, are returned unchanged."""
    ends = _RANGE.fullmatch(part)
    if ends is None or not 0 <= int(ends[2]) - int(ends[1]) <= _LONGEST_RANGE:
        return [part]
    return [str(number) for number in range(int(ends[1]), int(ends[2]) + 1)]


def _base_type(annotation: Any) -> Any:
    return get_args(annotation)[0] if get_origin(annotation) is Annotated else annotation


def _description(annotation: Any) -> str:
    """The description in a field's type annotation."""
    metas = get_args(annotation)[1:] if get_origin(annotation) is Annotated else ()
    return next((meta.description for meta in reversed(metas) if meta.description), "")


def _format(value: object) -> str:
    return f"{value:g}" if isinstance(value, float) else str(value)


# --- presets: the set-ups of five university labs, to reproduce their results ---


class Preset(msgspec.Struct, frozen=True):
    """A named set-up of one experiment: its non-default settings and a one-sentence description."""

    experiment: str
    settings: Mapping[str, Any]
    description: str


# In all five labs, each replicated entry has an independent delay.
_DELAYS = {"delivery": Delivery.INDEPENDENT, "min_delay_ms": 0.0, "max_delay_ms": 1000.0}

PRESETS = {
    "classic": Preset(
        "quorum",
        {"writes": 100, "keys": 10, "order": "by-key", "concurrency": 10, **_DELAYS},
        "100 writes on 10 keys, key by key, 10 at a time, delays 0 to 1000 ms: the set-up most often published.",
    ),
    "band": Preset(
        "quorum",
        {"writes": 100, "keys": 10, "concurrency": 10, **_DELAYS, "min_delay_ms": 50.0, "max_delay_ms": 800.0},
        "100 writes on 10 keys, 10 at a time, delays 50 to 800 ms: no entry arrives immediately.",
    ),
    "bulk": Preset(
        "quorum",
        {"writes": 10_000, "keys": 100, "concurrency": 20, "warm_up": 200}
        | _DELAYS
        | {"min_delay_ms": 0.1, "max_delay_ms": 1.0},
        "10,000 writes on 100 keys, 20 at a time, delays 0.1 to 1 ms: overhead shows, because delays are small.",
    ),
    "sqlite": Preset(
        "quorum",
        {
            "writes": 1000,
            "keys": 100,
            "concurrency": 100,
            "max_delay_ms": 0.0,
            "readers": 4,
            "memory": False,
            "warm_up": 100,
        },
        "1,000 writes, 100 at a time, synced to SQLite files, no delay, while 4 clients read: what the disk costs.",
    ),
    "tail": Preset(
        "quorum",
        {"writes": 1000, "keys": 10, "concurrency": 100, "warm_up": 100, **_DELAYS},
        "1,000 writes, 100 at a time, delays 0 to 1000 ms: enough of them for p95 and p99 to mean something.",
    ),
}


def preset(name: str, experiment: str) -> Preset:
    """Look up a preset. Raises `SettingsError` if it is unknown or belongs to another experiment."""
    found = PRESETS.get(name)
    if found is None:
        raise SettingsError(f"There is no preset {name}: choose one of {', '.join(PRESETS)}.")
    if found.experiment != experiment:
        raise SettingsError(
            f"The preset {name} belongs to {found.experiment}: run `retinue lab {found.experiment} --preset {name}`."
        )
    return found
