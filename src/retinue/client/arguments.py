"""Arguments of the clients. One of a near type is converted where its meaning is clear, and refused otherwise.

Nothing here blindly falls back to `str()`: that would turn `b"a"` into the key `b'a'`, and `None` into the key `None`.
"""

from __future__ import annotations

import math
import re
import uuid
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import date
from pathlib import PurePath
from typing import Any

from retinue.client.exchange import Address, is_visible, parse_address
from retinue.errors import BadRequest, SettingsError
from retinue.parsing import switch

BYTES_TYPES = (bytes, bytearray, memoryview)
MAX_TIMEOUT_S = 1e7
"""Stands in for an infinite timeout, which sockets do not accept."""

_SESSION_TOKEN = re.compile(r"([0-9]+\.)?[0-9]+")
_ENTITY_TAG = re.compile(r'(?:W/)?("?)([0-9]+(?:-[0-9]+)?)\1')


def addresses(nodes: object) -> tuple[Address, ...]:
    """The addresses in a comma-separated string, or in a list of such strings. Raises `SettingsError`."""
    urls = list(nodes) if isinstance(nodes, Iterable) and not isinstance(nodes, (str, *BYTES_TYPES)) else [nodes]
    found: list[Address] = []
    for url in urls:
        if not isinstance(url, str):
            raise SettingsError(f'nodes must be strings such as "http://127.0.0.1:8000", not {type(url).__name__}.')
        found += [parse_address(part) for part in url.split(",") if part.strip()]
    if not found:
        raise SettingsError("A client needs the address of a node, such as http://127.0.0.1:8000.")
    return tuple(found)


def access_token(token: object) -> str:
    """A token without the whitespace that reading it from a file leaves; empty for `None`. Raises `SettingsError`."""
    if isinstance(token, bytes):
        token = token.decode("latin-1")
    if token is not None and not isinstance(token, str):
        raise SettingsError(f"token must be a string, not {type(token).__name__}.")
    return (token or "").strip()


def seconds(given: Any) -> float:
    """The value of a `timeout_s`. Raises `SettingsError`."""
    with suppress(TypeError, ValueError):
        if float(given) >= 0:
            return min(float(given), MAX_TIMEOUT_S)
    raise SettingsError(f"timeout_s must be a number of seconds from 0 on, not {given!r}.")


def milliseconds(given: Any) -> float | None:
    """The value of a `timeout_ms`. The node checks its range."""
    if given is None or type(given) is int:
        return given
    with suppress(TypeError, ValueError):
        return float(given)
    raise BadRequest(f"timeout_ms must be a number of milliseconds, not {given!r}.")


def whole_number(given: Any, name: str) -> int:
    """An integer, also from its digits or from a float without a fraction."""
    with suppress(TypeError, ValueError):
        if not isinstance(given, bool) and (isinstance(given, str) or (math.isfinite(given) and given == int(given))):
            return int(given)
    raise BadRequest(f"{name} must be a whole number, not {given!r}.")


def flag(given: object, name: str) -> bool:
    """A truth value. A string must mean true: `"false"` is refused, because in Python it counts as true."""
    if given and isinstance(given, (str, *BYTES_TYPES)):
        with suppress(ValueError):
            if switch(given):
                return True
        raise BadRequest(f"{name} must be True or False, not {given!r}.")
    return bool(given)


def key_text(given: object, name: str = "A key") -> str:
    """A key, or a part of one, from a string or from its UTF-8 bytes."""
    if not isinstance(given, (str, *BYTES_TYPES)):
        raise BadRequest(f"{name} must be a string, not {type(given).__name__}: convert it with str().")
    try:
        # Encoding a string checks it, and gives the value of an enum member in place of its name.
        return (given.encode() if isinstance(given, str) else bytes(given)).decode()
    except UnicodeError:
        raise BadRequest(f"{name} must be UTF-8 text: write other bytes into the value.") from None


def prefix_text(given: object, name: str = "prefix") -> str:
    """A place among the keys, which may also be a number, a UUID or a path; `None` means all keys."""
    if isinstance(given, int | float | uuid.UUID | PurePath | date):
        return str(given)
    return "" if given is None else key_text(given, name)


def key_list(given: object) -> list[str]:
    """The keys in `deletes`. One string is one key, not a list of its characters."""
    if isinstance(given, (str, *BYTES_TYPES)):
        return [key_text(given)] if given else []
    if given is not None and not isinstance(given, Iterable):
        raise BadRequest(f"deletes must be a list of keys, not {type(given).__name__}.")
    return [] if given is None else [key_text(key) for key in given]


def key_value_pairs(given: Any) -> list[tuple[str, object]]:
    """The keys and values in `puts`: a mapping, or pairs."""
    if given is None:
        return []
    pairs = given.items() if isinstance(given, Mapping) or hasattr(given, "items") else given
    found = list(pairs) if isinstance(pairs, Iterable) else [pairs]
    if not all(isinstance(pair, tuple | list) and len(pair) == 2 for pair in found):
        raise BadRequest('puts must map keys to values, such as {"color": "blue"}.')
    return [(key_text(key), value) for key, value in found]


def session_token(given: object) -> str:
    """The value of `min_version`: a session token or a version; empty for none."""
    if given is None or given == "":
        return ""
    # A float is refused: as a number, the token 1.10 equals 1.1.
    text = str(given) if isinstance(given, str | int) else ""
    if not _SESSION_TOKEN.fullmatch(text):
        raise BadRequest(f'min_version must be a session token such as "1.42", or a version, not {given!r}.')
    return text


def entity_tag(version: object) -> str:
    """The `If-Match` header for the value of `if_version`: a version, or the `ETag` of a response."""
    if isinstance(version, str) and (tag := _ENTITY_TAG.fullmatch(version)):
        return f'"{tag[2]}"'
    return f'"{whole_number(version, "if_version")}"'


def idempotency_key(given: object) -> str:
    """The value of `request_id`, which may also be a UUID or a number; empty for none."""
    if given is None:
        return ""
    if isinstance(given, bytes):
        given = given.decode("latin-1")
    elif isinstance(given, uuid.UUID) or type(given) is int:
        given = str(given)
    if not isinstance(given, str) or not is_visible(given):
        raise BadRequest("request_id must be a UUID, an integer, or 1 to 255 visible ASCII characters without spaces.")
    return key_text(given)
