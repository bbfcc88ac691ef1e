"""Parsers of setting values. They accept units, quotes and lists with any usual separator.

An ambiguous value is refused, never guessed.
"""

import ipaddress
import json
import os
import re
from collections.abc import Callable, Mapping
from decimal import Decimal
from pathlib import Path
from urllib.parse import urlsplit

from retinue.core.keyspace.names import TEXT_KEY_BYTES

Parse = Callable[[object], object]
"""Parses one value, from text or from TOML. The message of its `ValueError` states what to use instead.

Parsing is idempotent: a parsed value is returned unchanged.
"""

Units = Mapping[str, Decimal]
"""The factor of each unit, in lower case."""


def _units(factors: Mapping[str, int | str]) -> Units:
    return {name: Decimal(factor) for names, factor in factors.items() for name in names.split()}


MILLISECONDS = _units(
    {
        "us \u00b5s \u03bcs usec microsecond microseconds": "0.001",
        "ms msec msecs millis millisecond milliseconds": 1,
        "s sec secs second seconds": 1000,
        "m min mins minute minutes": 60_000,
        "h hr hrs hour hours": 3_600_000,
        "d day days": 86_400_000,
    }
)
SECONDS = {name: factor / 1000 for name, factor in MILLISECONDS.items()}
# Powers of 1024 throughout, as MB is in the settings of Redis, PostgreSQL and Docker.
BYTES = _units({"b byte bytes": 1} | {f"{p} {p}b {p}i {p}ib": 1024**n for n, p in enumerate("kmgt", 1)})
COUNTS = _units({"k": 1000, "m": 1_000_000})
PERCENT = _units({"%": "0.01"})

_SPACE = " \t\r\n\u00a0\u202f\u200b\ufeff"
_QUOTES = {'"': '"', "'": "'", "\u201c": "\u201d", "\u2018": "\u2019"}
_COMMENT = re.compile(r"\s+#.*")
_TERM = re.compile(r"([+-]?[0-9.][0-9.,_' ]*(?:e[+-]?[0-9]{1,3})?) *([^0-9 .,+-]*) *")
_GROUPED = re.compile(r"[+-]?[1-9][0-9]{0,2}([,' ])[0-9]{3}(?:\1[0-9]{3})*(\.[0-9]+)?")
_AMBIGUOUS = re.compile(r"[+-]?[1-9][0-9]{0,2}[.,][0-9]{3}")

TTL_MIN_S, TTL_LIMIT_S = 0.001, 100 * 365 * 86_400
QUORUM_RULES = ("majority", "all")

_ON = ("1", "true", "t", "yes", "y", "on", "enable", "enabled")
_OFF = ("0", "false", "f", "no", "n", "off", "disable", "disabled")
_NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
_HOST_PATTERN = re.compile(r"[A-Za-z0-9._:%-]{1,255}")


def unquoted(text: str) -> str:
    """Strip surrounding whitespace and quotes, which `docker run --env-file` and similar tools pass through."""
    text = text.strip(_SPACE)
    closing, inner = _QUOTES.get(text[:1]), text[1:-1]
    return inner.strip(_SPACE) if len(text) > 1 and text[-1] == closing and closing not in inner else text


def cleaned(raw: object) -> str:
    """Convert to text, and strip quotes and the trailing comments of an env file."""
    return unquoted(_COMMENT.sub("", str(raw)))


# --- numbers ---


def quantity(raw: object, units: Units, *, whole: bool = False) -> Decimal | None:
    """Parse a number with an optional unit; `None` for other text. A duration may be a sum, such as 1m30s.

    `whole`: a number without a unit has no decimals, so 1,000 is a thousand. Raises `ValueError` if it is ambiguous.
    """
    text = re.sub(r"[\u00a0\u202f\t]", " ", cleaned(raw)).lower()
    matches = list(_TERM.finditer(text)) if len(text) < 100 else []
    if not matches or "".join(match[0] for match in matches) != text:
        return None
    factors = [units.get(match[2]) if match[2] or len(matches) > 1 else Decimal(1) for match in matches]
    numbers = [_decimal(match[1].strip(), whole=whole and not match[2]) for match in matches]
    if len(matches) > 1 and ("ms" not in units or "-" in text):
        return None
    total = Decimal(0)
    for value, factor in zip(numbers, factors, strict=True):
        if value is None or factor is None:
            return None
        total += value * factor
    return total


def _decimal(text: str, *, whole: bool) -> Decimal | None:
    if _AMBIGUOUS.fullmatch(text) and ("." if whole else ",") in text:
        digits = re.sub("[.,]", "", text)
        raise ValueError(f"{text} may mean {digits} or {float(text.replace(',', '.')):g}, so write one of those")
    if grouped := _GROUPED.fullmatch(text):
        text = text.replace(grouped[1], "")
    if whole and "," in text:
        return None
    try:
        return Decimal(text.replace(",", "."))
    except ArithmeticError:
        return None


def integer(low: int, high: int) -> Parse:
    """A parser of a whole number from `low` to `high`."""

    def parse(raw: object) -> int:
        value = quantity(raw, COUNTS, whole=True)
        if value is None or not low <= value <= high or value != int(value):
            raise ValueError(f"use a whole number from {low} to {high}")
        return int(value)

    return parse


def size(low: int, high: int) -> Parse:
    """A parser of a size from `low` to `high` bytes, with an optional unit."""

    def parse(raw: object) -> int:
        value = quantity(raw, BYTES, whole=True)
        if value is None or not low <= value <= high or (value != int(value) and value == quantity(raw, {})):
            raise ValueError(f"use a whole number of bytes from {low} to {high}, or a size such as 512kB or 2MB")
        return int(value)

    return parse


def number(low: float, high: float, units: Units, unit_hint: str) -> Parse:
    """A parser of a finite number from `low` to `high`. `unit_hint` describes the units in the error message."""

    def parse(raw: object) -> float:
        value = quantity(raw, units)
        if value is None or not low <= float(value) <= high:
            raise ValueError(f"use a number from {low:.10g} to {high:.10g}{unit_hint}")
        return float(value)

    return parse


def milliseconds(low: float, high: float) -> Parse:
    """A parser of a duration, which returns milliseconds. A number without a unit is in milliseconds too."""
    return number(low, high, MILLISECONDS, " (milliseconds), or a duration such as 250ms or 1.5s")


def seconds(low: float, high: float) -> Parse:
    """A parser of a duration, which returns seconds. A number without a unit is in seconds too."""
    return number(low, high, SECONDS, " (seconds), or a duration such as 500ms or 2m")


def number_items(raw: object) -> list[object]:
    """The items of a list of numbers, which may have units."""
    if isinstance(raw, list | tuple):
        return list(raw)
    text = cleaned(raw)
    text = text[1:-1] if text[:1] + text[-1:] in ("[]", "()") else text
    if re.search(r"[0-9],[0-9]", text) and re.search(r";|[^,\s]\s+[0-9]", text):
        raise ValueError("a comma may be a decimal point here: use one kind of separator, and . for decimals")
    return [item.strip() for item in re.split(r"[,;]|\s+(?=[0-9.\"'])", text) if item.strip()]


def numbers(parse_item: Parse) -> Parse:
    """A parser of a list of numbers, each of which is parsed by `parse_item`."""
    return lambda raw: tuple(map(parse_item, number_items(raw)))


# --- words ---


def choice(*names: str, **synonyms: str) -> Parse:
    """A parser of one of the words in `names`, or of a synonym of one. It ignores case."""
    meanings = {name.lower(): name for name in names} | synonyms

    def parse(raw: object) -> str:
        word = re.sub("[-_ ]", "", cleaned(raw).lower())
        if word not in meanings:
            raise ValueError(f"use one of {', '.join(names)}")
        return meanings[word]

    return parse


def quorum(raw: object) -> int | str:
    """Parse a write quorum: a number of followers, or one of `QUORUM_RULES`."""
    if (word := cleaned(raw).lower()) in QUORUM_RULES:
        return word
    try:
        return int(str(integer(0, 1000)(raw)))
    except ValueError as error:
        raise ValueError(f"{error}, or majority or all") from None


def acknowledgements(w: int | str, followers: int) -> int:
    """How many followers a number or one of `QUORUM_RULES` stands for.

    `majority` is a majority of all nodes, of which the leader is one.
    """
    if isinstance(w, str):
        return followers if w == "all" else (followers + 1) // 2
    return w


def switch(raw: object) -> bool:
    """Parse a Boolean value, such as `true`, `on`, `no` or `0`."""
    word = cleaned(raw).lower()
    if word not in _ON + _OFF:
        raise ValueError("use true or false")
    return word in _ON


def path(raw: object) -> Path:
    """Parse a path; `~` is the home directory. Surrounding quotes and whitespace are kept only if that file exists."""
    if isinstance(raw, str) and not os.path.lexists(raw):
        raw = unquoted(raw)
    if not isinstance(raw, str | Path) or not str(raw).strip() or "\0" in str(raw):
        raise ValueError("use a path")
    try:
        return Path(raw).expanduser()
    except RuntimeError:
        raise ValueError("there is no such home directory: use a full path") from None


def optional(parse: Parse) -> Parse:
    """A parser that passes `None` through, and gives any other value to `parse`."""
    return lambda raw: None if raw is None else parse(raw)


# --- names and addresses ---


def host_name(raw: object) -> str:
    """Parse a host name or an IP address, without a port."""
    text = cleaned(raw).removeprefix("[").removesuffix("]")
    if not _HOST_PATTERN.fullmatch(text) or (":" in text and not is_ip_address(text)):
        raise ValueError("use a host name or an IP address, without a port")
    return text


def member_name(raw: object) -> str:
    """Parse a follower's name: letters, digits, dots, dashes and underscores.

    A bare number means `follower<number>`.
    """
    text = cleaned(raw)
    if text.isascii() and text.isdigit() and 1 <= int(text) <= 9999:
        return f"follower{int(text)}"
    if text and not _NAME_PATTERN.fullmatch(text):
        raise ValueError("use a positive number, or a name of letters, digits, dots, dashes and underscores")
    return text


def node_url(raw: object) -> str:
    """Parse the HTTP address of a node: scheme, host and port. `http://` is added where there is no scheme."""
    text = cleaned(raw).rstrip("/")
    if "://" not in text:
        text = f"http://{text}"
    try:
        parts = urlsplit(text)
        port = parts.port
    except ValueError:
        raise ValueError(_URL_HINT) from None
    more = parts.path or parts.query or parts.fragment or "@" in parts.netloc
    if more or parts.scheme not in ("http", "https") or not parts.hostname:
        raise ValueError(_URL_HINT)
    name = host_name(parts.hostname)
    return f"{parts.scheme}://{join_address(name, port)}"


_URL_HINT = "use addresses such as http://127.0.0.1:8001, without path or password"


def node_urls(raw: object) -> tuple[str, ...]:
    """Parse a list of node addresses. Raises `ValueError` if an address appears twice."""
    items = address_items(raw)
    if any(item.isdigit() for item in items):
        raise ValueError(f"a bare number is not an address: {_URL_HINT}")
    urls = tuple(map(node_url, items))
    if len(set(urls)) != len(urls):
        raise ValueError("an address appears twice: list each follower once")
    return urls


def host_names(raw: object) -> tuple[str, ...]:
    """Parse a list of host names or IP addresses."""
    return tuple(host_name(item) for item in address_items(raw))


def key_patterns(raw: object) -> tuple[str, ...]:
    """Parse glob patterns of keys.

    Only commas separate them, because keys may have spaces and patterns have brackets.
    """
    items = cleaned(raw).split(",") if isinstance(raw, str) else raw
    if not isinstance(items, list | tuple) or not all(isinstance(item, str) for item in items):
        raise ValueError("use a list of patterns")
    if any("," in item or len(item.encode()) > TEXT_KEY_BYTES for item in items):
        raise ValueError(f"a pattern has at most {TEXT_KEY_BYTES} bytes, and ? in place of a comma")
    if any(item.startswith(('["', "['")) for item in items):
        raise ValueError("separate the patterns by commas, without brackets around the list")
    return tuple(filter(None, map(unquoted, items)))


def address_items(raw: object) -> list[str]:
    """Split a list of addresses: separated by commas, semicolons or spaces, and optionally in brackets."""
    items = _split_addresses(cleaned(raw)) if isinstance(raw, str) else raw
    if not isinstance(items, list | tuple) or not all(isinstance(item, str) for item in items):
        raise ValueError("use a list of addresses")
    return [text for item in items if (text := unquoted(item))]


def _split_addresses(text: str) -> object:
    if text.startswith("[") and not is_ip_address(text[1:].partition("]")[0]):
        try:
            return json.loads(text)
        except ValueError:
            if not text.endswith("]"):
                raise ValueError("this is not a valid JSON list") from None
        text = text[1:-1]
    return re.split(r"[,;\s]+", text)


def is_ip_address(text: str) -> bool:
    """Whether this is an IPv4 or IPv6 address, without brackets or port."""
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def join_address(host: str, port: int | None) -> str:
    """Join host and port as in a URL, with brackets around an IPv6 address."""
    name = f"[{host}]" if ":" in host else host
    return name if port is None else f"{name}:{port}"
