"""Strict JSON parsing, the check of a key, and conversion between JSON values and stored bytes.

Rejected: text that is not UTF-8, JSON that two parsers may read differently (duplicate keys, NaN, numbers beyond a
double, lone surrogates, a byte order mark), and nesting deeper than `DEPTH_LIMIT`.
"""

import json
import math
from typing import Any, Literal, NoReturn

import msgspec

from retinue.core.entries import Change, Encoding
from retinue.core.events import Condition
from retinue.core.keyspace.names import is_internal
from retinue.errors import BadRequest, InvalidValue, TooLarge
from retinue.plumbing.settings import KEY_LIMIT_BYTES

# JSON may escape one byte of a value as six characters (\u0041), and a body also has a key and field names.
ESCAPE_FACTOR = 6
ENVELOPE_BYTES = 8192

DEPTH_LIMIT = 32
_BRACES_AS_BRACKETS = bytes.maketrans(b"{}", b"[]")
_NO_QUOTE_OR_BRACKET = bytes(byte for byte in range(256) if byte not in b'"[]{}')
_SPACES = " \t\n\r"
_SMALL_BYTES = 4096

# Looking up an enum member on every request is slow.
_BYTES, _RAW, _JSON = Encoding.BYTES, Encoding.RAW, Encoding.JSON


def parse_json(body: bytes, noun: str = "body") -> object:
    """Parse JSON strictly. Raises `BadRequest` for invalid JSON, `InvalidValue` for ambiguous JSON.

    Their messages call the text `noun`.
    """
    # msgspec is three times as fast, but overlooks duplicate keys. A body has none if its document encodes back to it,
    # apart from the spaces between its tokens. A failed try costs time. So it is left out for escapes that msgspec
    # would not write, and for a large body that begins with spaces between its tokens.
    try:
        if body.find(b"\\u") < 0 and (len(body) <= _SMALL_BYTES or b'": ' not in body[:32]):
            compact = msgspec.json.encode(document := msgspec.json.decode(body))
            if compact == body or compact == msgspec.json.format(body, indent=-1):
                return document
    except ValueError, RecursionError:
        pass
    return _parse_with_checks(body, noun)


def _parse_with_checks(body: bytes, noun: str) -> object:
    try:
        text = body.decode()
    except UnicodeDecodeError:
        raise BadRequest(f"The {noun} is not valid UTF-8: send JSON in UTF-8.") from None
    if text.startswith("\ufeff"):
        raise BadRequest(f"The {noun} starts with a byte order mark: send JSON without one.")
    try:
        # Equivalent to `decode`, without its regular expressions for whitespace.
        text = text.rstrip(_SPACES)
        document, end = _decoder.raw_decode(text, len(text) - len(text.lstrip(_SPACES)))
        if end < len(text):
            raise json.JSONDecodeError("Extra data", text, end)
        return document
    except json.JSONDecodeError as error:
        reason = error.msg.removesuffix(" at")
        raise BadRequest(f"The {noun} is not valid JSON ({reason} at character {error.pos}): correct it.") from None
    except RecursionError:
        raise _too_deep() from None
    except ValueError:
        raise InvalidValue("A number has too many digits: use fewer, or send it as a string.") from None


def _refuse_constant(name: str) -> NoReturn:
    raise BadRequest(f"{name} is not valid JSON: use a finite number, a string or null.")


def _unique(pairs: list[tuple[str, object]]) -> dict[str, object]:
    fields = dict(pairs)
    if len(fields) != len(pairs):
        raise InvalidValue("A JSON object has a duplicate key: use each key once.")
    return fields


def _finite(text: str) -> float:
    if math.isinf(number := float(text)):
        raise InvalidValue("A number is beyond what a double can hold: send it as a string.")
    return number


_decoder = json.JSONDecoder(object_pairs_hook=_unique, parse_constant=_refuse_constant, parse_float=_finite)


def _too_deep() -> InvalidValue:
    return InvalidValue(
        f"The JSON is nested deeper than {DEPTH_LIMIT} levels: make it flatter, or send it as a string."
    )


def _check_depth(text: bytes) -> None:
    """Check the nesting of valid JSON by its brackets. A walk over its elements would take as long as parsing."""
    without_escapes = text.replace(b"\\\\", b"").replace(b'\\"', b"")
    marks = without_escapes.translate(_BRACES_AS_BRACKETS, delete=_NO_QUOTE_OR_BRACKET)
    marks = marks.replace(b'""', b"")  # Most strings have no brackets, and need not be split off.
    brackets = b"".join(marks.split(b'"')[::2])  # The other parts are inside strings.
    for _ in range(DEPTH_LIMIT):
        brackets = brackets.replace(b"[]", b"")  # This removes the innermost level.
        if not brackets:
            return
    raise _too_deep()


def checked_key(key: object) -> str:
    """Return `key` if it is valid: a string of 1 to `KEY_LIMIT_BYTES` bytes of UTF-8."""
    if not isinstance(key, str):
        raise BadRequest("The key must be a string.")
    try:
        size_bytes = len(key.encode())
    except UnicodeEncodeError:
        raise InvalidValue("The key contains a lone surrogate: send valid Unicode.") from None
    if not 1 <= size_bytes <= KEY_LIMIT_BYTES:
        raise BadRequest(f"The key has {size_bytes} bytes: use one of 1 to {KEY_LIMIT_BYTES} bytes.")
    if is_internal(key):
        raise InvalidValue(f"Key {key!r} is reserved: use another one.")
    return key


def value_too_large(limit_bytes: int) -> TooLarge:
    """The error for a value above `value_limit_bytes`."""
    return TooLarge(f"The value is larger than {limit_bytes} bytes (value_limit_bytes): store less in one key.")


def stored_from_json(value: object, encoding_name: object = None) -> tuple[bytes, Encoding]:
    """Convert a JSON value to its stored form: a string's UTF-8 bytes, or the compact JSON text of anything else.

    `encoding_name` is the body's field `encoding`: absent, or `base64` for a string that encodes bytes. Raises
    `InvalidValue`.
    """
    if encoding_name is not None:
        return _bytes_from_base64(value, encoding_name), Encoding.RAW
    try:
        if isinstance(value, str):
            return value.encode(), _RAW
        text = msgspec.json.encode(value)
    except UnicodeEncodeError:
        raise InvalidValue("A string in the value contains a lone surrogate: send valid Unicode.") from None
    except RecursionError:
        raise _too_deep() from None
    _check_depth(text)
    return text, _JSON


def _bytes_from_base64(value: object, encoding_name: object) -> bytes:
    if encoding_name != "base64" or not isinstance(value, str):
        raise InvalidValue('The field "encoding" may only be "base64", with a value that is a base64 string.')
    try:
        return msgspec.convert(value, bytes)
    except ValueError:
        raise InvalidValue("The value is not valid base64: correct it, or omit the field encoding.") from None


def json_from_stored(value: bytes, encoding: int) -> tuple[Any, Literal["base64"] | msgspec.UnsetType]:
    """Convert a stored value for msgspec's JSON. The second result is `base64` for bytes, which it encodes so."""
    if encoding == _JSON:
        return msgspec.Raw(value), msgspec.UNSET
    if encoding != _BYTES:
        try:
            return value.decode(), msgspec.UNSET
        except UnicodeDecodeError:
            pass
    return value, "base64"


def sparing_collections(condition: Condition, change: Change) -> Condition:
    """Extend the condition of a change, so that a compare-and-set cannot replace a collection by a JSON container.

    That protects against a read-modify-write that ignores the field `type`.
    """
    if condition.versions and change.encoding == _JSON and change.value[:1] in (b"{", b"["):
        return msgspec.structs.replace(condition, no_collection=True)
    return condition


def without_fraction(document: dict[str, object], *names: str) -> None:
    """Convert whole floats in these fields to integers: in JSON, 5.0 and 5 are the same number."""
    for name in names:
        number = document.get(name)
        if isinstance(number, float) and number.is_integer():
            document[name] = int(number)
