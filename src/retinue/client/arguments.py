"""Argument validation for the clients. A similar type is converted if its meaning is clear, and refused otherwise.

Nothing falls back to `str()`: that would turn `b"a"` into the key `b'a'`, and `None` into the key `None`.
"""

import math
import re
import uuid
from collections.abc import Iterable, Mapping
from datetime import date, timedelta
from pathlib import PurePath
from typing import Any, Literal, get_args

from retinue.client.exchange import Address, is_visible, parse_address
from retinue.client.interruptions import reraise_interruption, suppress_own
from retinue.errors import BadRequest, SettingsError
from retinue.plumbing.parsing import TTL_LIMIT_S, TTL_MIN_S, switch

ReadLevel = Literal["strong", "committed", "session", "local"]
READ_LEVELS = get_args(ReadLevel)

BYTES_TYPES = (bytes, bytearray, memoryview)
MAX_TIMEOUT_S = 1e7
"""Stands in for an infinite timeout, which sockets do not accept."""

Duration = float | timedelta
"""A number of seconds, or a `timedelta`."""

RequestId = str | uuid.UUID | int
"""An idempotency key. The empty string stands for none."""

_SESSION_TOKEN = re.compile(r"([0-9]+\.)?[0-9]+")
_ENTITY_TAG = re.compile(r'(?:W/)?("?)([0-9]+(?:-[0-9]+)?)\1')


def addresses(nodes: object) -> tuple[Address, ...]:
    """Parse a comma-separated string of addresses, or a list of such strings. Raises `SettingsError`."""
    urls = list(nodes) if isinstance(nodes, Iterable) and not isinstance(nodes, (str, *BYTES_TYPES)) else [nodes]
    parsed: list[Address] = []
    for url in urls:
        if not isinstance(url, str):
            raise SettingsError(f'nodes must be strings such as "http://127.0.0.1:8000", not {type(url).__name__}.')
        parsed += [parse_address(part) for part in url.split(",") if part.strip()]
    if not parsed:
        raise SettingsError("A client needs the address of a node, such as http://127.0.0.1:8000.")
    return tuple(parsed)


def access_token(token: object) -> str:
    """Strip the whitespace that a token has when read from a file; `None` becomes empty. Raises `SettingsError`."""
    if isinstance(token, bytes):
        token = token.decode("latin-1")
    if token is not None and not isinstance(token, str):
        raise SettingsError(f"token must be a string, not {type(token).__name__}.")
    return (token or "").strip()


def seconds(argument: Any) -> float:
    """Validate a `timeout_s`. Raises `SettingsError`."""
    with suppress_own(TypeError, ValueError):
        if float(argument) >= 0:
            return min(float(argument), MAX_TIMEOUT_S)
    raise SettingsError(f"timeout_s must be a non-negative number of seconds, not {argument!r}.")


def _duration_s(argument: Any) -> float:
    """A `Duration` in seconds; NaN for anything else."""
    if isinstance(argument, timedelta):
        return argument.total_seconds()
    with suppress_own(TypeError, ValueError, OverflowError):
        if not isinstance(argument, bool):
            return float(argument)
    return math.nan


def ttl_seconds(argument: object) -> float:
    """Validate a `ttl`."""
    if not TTL_MIN_S <= (ttl_s := _duration_s(argument)) <= TTL_LIMIT_S:
        raise BadRequest(f"ttl must be from 1 ms to 100 years, in seconds or as a timedelta, not {argument!r}.")
    return ttl_s


def timeout_seconds(argument: object) -> float | None:
    """Validate the `timeout` of a lock or watch. `None` means no timeout."""
    if argument is None:
        return None
    if not (timeout_s := _duration_s(argument)) >= 0:
        raise BadRequest(f"timeout must be a non-negative number of seconds, a timedelta or None, not {argument!r}.")
    return timeout_s


def milliseconds(argument: Any) -> float | None:
    """Validate a `timeout_ms`. The node checks its range."""
    if argument is None or type(argument) is int:
        return argument
    with suppress_own(TypeError, ValueError):
        return float(argument)
    raise BadRequest(f"timeout_ms must be a number of milliseconds, not {argument!r}.")


def whole_number(argument: Any, name: str) -> int:
    """Convert an integer, a string of digits or a float without a fraction to `int`."""
    with suppress_own(TypeError, ValueError):
        if not isinstance(argument, bool) and (
            isinstance(argument, str) or (math.isfinite(argument) and argument == int(argument))
        ):
            return int(argument)
    raise BadRequest(f"{name} must be a whole number, not {argument!r}.")


def flag(argument: object, name: str) -> bool:
    """Convert to `bool`. A string must mean true: `"false"` is refused, because it is truthy in Python."""
    if argument and isinstance(argument, (str, *BYTES_TYPES)):
        with suppress_own(ValueError):
            if switch(argument):
                return True
        raise BadRequest(f"{name} must be True or False, not {argument!r}.")
    return bool(argument)


def key_text(argument: object, name: str = "A key") -> str:
    """Convert a key, or a part of one, from a string or UTF-8 bytes."""
    if type(argument) is str and argument.isascii():
        return argument
    if not isinstance(argument, (str, *BYTES_TYPES)):
        raise BadRequest(f"{name} must be a string, not {type(argument).__name__}: convert it with str().")
    try:
        # Encoding validates a string, and yields the value of an enum member instead of its name.
        return (argument.encode() if isinstance(argument, str) else bytes(argument)).decode()
    except UnicodeError as error:
        reraise_interruption(error)
        raise BadRequest(f"{name} must be UTF-8 text: store binary data in the value.") from None


def prefix_text(argument: object, name: str = "prefix") -> str:
    """Convert a prefix or a start key, which may also be a number, UUID, path or date. `None` means all keys."""
    if isinstance(argument, int | float | uuid.UUID | PurePath | date):
        return str(argument)
    return "" if argument is None else key_text(argument, name)


def deleted_prefix(argument: object) -> str:
    """Validate the prefix of a delete. An empty one is more often an unset variable than a wish to delete all keys."""
    if not (prefix := prefix_text(argument)):
        raise BadRequest("The prefix is empty, which would delete all keys: give a prefix such as session/.")
    return prefix


def start_key(argument: object) -> str:
    """Validate `after`, the key after which a scan starts.

    `None` is refused: a caller's loop may mean the beginning by it, or may have taken it from the last page.
    """
    if argument is None:
        raise BadRequest('after must not be None: pass after="" for the first page, and stop when `next` is None.')
    return prefix_text(argument, "after")


def key_list(argument: object, name: str) -> list[str]:
    """Validate a list of keys. A single string is one key, not a list of characters."""
    if isinstance(argument, (str, *BYTES_TYPES)):
        return [key_text(argument)] if argument else []
    if argument is not None and not isinstance(argument, Iterable):
        raise BadRequest(f"{name} must be a list of keys, not {type(argument).__name__}.")
    return [] if argument is None else [key_text(key) for key in argument]


def key_value_pairs(argument: Any) -> list[tuple[str, object]]:
    """Validate `puts`: a mapping, or an iterable of pairs."""
    if argument is None:
        return []
    pairs = argument.items() if isinstance(argument, Mapping) or hasattr(argument, "items") else argument
    parsed = list(pairs) if isinstance(pairs, Iterable) else [pairs]
    if not all(isinstance(pair, tuple | list) and len(pair) == 2 for pair in parsed):
        raise BadRequest('puts must map keys to values, such as {"color": "blue"}.')
    return [(key_text(key), value) for key, value in parsed]


def key_versions(argument: object) -> dict[str, object]:
    """Validate the keys of `if_versions`, and that each has a version."""
    if argument is None:
        return {}
    usage = 'if_versions must map keys to versions, such as {"color": item.version}, with 0 for an absent key'
    if not isinstance(argument, Mapping):
        raise BadRequest(f"{usage}.")
    for key, version in argument.items():
        if not (type(version) is int or isinstance(version, str)) or not _ENTITY_TAG.fullmatch(str(version)):
            raise BadRequest(f"{usage}. The {type(version).__name__} for key {key!r} is no version.")
    return {key_text(key): version for key, version in argument.items()}


def read_level(level: str) -> str:
    """Check the argument `read`."""
    if level not in READ_LEVELS:
        raise BadRequest(f"read must be one of {', '.join(READ_LEVELS)}, not {level!r}.")
    return level


def session_token(argument: object) -> str:
    """Validate `min_version`: a session token or a version. Returns "" if there is none."""
    if argument is None or argument == "":
        return ""
    # A float is refused: as a number, the token 1.10 equals 1.1.
    text = str(argument) if isinstance(argument, str | int) else ""
    if not _SESSION_TOKEN.fullmatch(text):
        raise BadRequest(f'min_version must be a session token such as "1.42", or a version, not {argument!r}.')
    return text


def entity_tag(version: object) -> str:
    """Build the `If-Match` header from `if_version`: a version, or the `ETag` of a response."""
    if isinstance(version, str) and (tag := _ENTITY_TAG.fullmatch(version)):
        return f'"{tag[2]}"'
    return f'"{whole_number(version, "if_version")}"'


def idempotency_key(argument: object) -> str:
    """Validate `request_id`, which may also be a UUID or an integer. Returns "" if there is none."""
    if argument is None or argument == "":
        return ""
    if isinstance(argument, bytes):
        argument = argument.decode("latin-1")
    elif isinstance(argument, uuid.UUID) or type(argument) is int:
        argument = str(argument)
    if not isinstance(argument, str) or not is_visible(argument):
        raise BadRequest("request_id must be a UUID, an integer, or 1 to 255 visible ASCII characters without spaces.")
    return key_text(argument)
