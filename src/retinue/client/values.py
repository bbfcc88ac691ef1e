"""Values in the bodies of requests, and stored values as the `type` that a read names."""

import base64
import dataclasses
import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from uuid import UUID

import msgspec

from retinue.client.arguments import BYTES_TYPES
from retinue.client.conversion import UNSUPPORTED, cure_for_unsupported, from_json, from_text
from retinue.client.interruptions import reraise_interruption, suppress_own
from retinue.client.parts import is_record
from retinue.client.results import KeyValue
from retinue.client.round_trip import checked_json, checked_list
from retinue.errors import BadRequest, WrongType

# --- writing ---


@dataclasses.dataclass
class _Unchecked:
    """A value that `json` must not take apart, with the function that checks and converts it."""

    convert: Callable[[], object]


def value_fields(value: object) -> dict[str, object]:
    """Encode a value as fields of a JSON object."""
    if isinstance(value, BYTES_TYPES):
        return {"value": base64.b64encode(value).decode(), "encoding": "base64"}
    if isinstance(value, tuple) and is_record(value):  # `json` would take a named tuple for a list.
        value = _Unchecked(partial(checked_json, value))
    elif type(value) is list and value and is_record(value[0]) and len(set(map(type, value))) == 1:
        value = _Unchecked(partial(checked_list, value))
    return {"value": value}


def json_body(document: object, key: str = "", *, is_text: bool = False) -> bytes:
    """Encode a request body as JSON. `key` is the key whose value is in the body, for the error message.

    msgspec is faster, but accepts and refuses the same as `json` only if the value `is_text`.
    """
    try:
        return msgspec.json.encode(document) if is_text else _encoded(document)
    except UnicodeEncodeError:
        raise BadRequest("A key or value is not UTF-8 text: pass binary data as a value of type bytes.") from None
    except (TypeError, ValueError, RecursionError) as error:
        reraise_interruption(error)
        subject = f"The value of key {key!r}" if key else "The value"
        raise BadRequest(f"{subject} cannot be stored as JSON: {error}.") from None


def _encoded(document: object) -> bytes:
    """Encode a document with `json`. If that refuses it, convert the keys of its dicts, for which there is no hook."""
    with suppress_own(TypeError):
        return _JSON_ENCODER.encode(document).encode()
    return _JSON_ENCODER.encode(_with_plain_keys(document)).encode()


def _with_plain_keys(value: object) -> object:
    """A copy of nested dicts and lists in which keys such as a `UUID` or a `date` are strings."""
    if isinstance(value, dict):
        return {
            msgspec.to_builtins(key, builtin_types=BYTES_TYPES): _with_plain_keys(each) for key, each in value.items()
        }
    if isinstance(value, list | tuple):
        return [_with_plain_keys(each) for each in value]
    return value


def plain(key: str, value: object) -> Any:
    """The value as a read without `type` would return it after a put: bytes, or plain JSON types."""
    return bytes(value) if isinstance(value, BYTES_TYPES) else json.loads(json_body(value, key))


def _builtins_of(value: object) -> object:
    """Convert what `json` cannot encode. Bytes in a plain container are refused: they would return as base64 text."""
    if isinstance(value, BYTES_TYPES):
        raise TypeError("it has bytes inside a dict, a list or a set. Store them under a key of their own")
    if isinstance(value, set | frozenset):
        return list(value)
    return value.convert() if isinstance(value, _Unchecked) else checked_json(value)


_JSON_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=_builtins_of)

# --- reading ---


def typed(item: KeyValue, value_type: Any) -> KeyValue:
    """A copy of `item` with a value of `value_type`. Raises `WrongType`, and `BadRequest` for an unsupported type."""
    try:
        with supported(item.key, value_type):
            return dataclasses.replace(item, value=converted(item, value_type))
    except msgspec.ValidationError as error:
        reraise_interruption(error)
        raise WrongType(
            f"The value of key {item.key!r} does not fit the type {_name_of(value_type)} ({error}): read it without "
            "`type` to see it.",
            key=item.key,
        ) from None


@contextmanager
def supported(key: str, value_type: Any) -> Iterator[None]:
    """Raise `BadRequest` if a conversion in the block does not support `value_type`."""
    try:
        yield
    except UNSUPPORTED as error:
        reraise_interruption(error)
        raise BadRequest(
            f"Key {key!r} cannot be read as {_name_of(value_type)} ({error}): {cure_for_unsupported(error)}."
        ) from None


def _name_of(value_type: Any) -> str:
    return value_type.__name__ if isinstance(value_type, type) else repr(value_type)


def converted(item: KeyValue, value_type: Any) -> object:
    """Convert a value. Raises `msgspec.ValidationError`.

    Redis clients store only strings, so a string may stand for bytes, a number or any JSON. Only a string inside a JSON
    value can be base64.
    """
    value = item.value
    if item.type == "string" and not isinstance(value, str | bytes):
        return from_json(value, value_type)
    try:
        return from_json(value, value_type, builtin_types=BYTES_TYPES)
    except msgspec.ValidationError as error:
        reraise_interruption(error)
        with suppress_own(msgspec.ValidationError):
            # Unless `UUID` is listed, msgspec takes any 16 bytes for one.
            return from_json(_as_bytes(value), value_type, builtin_types=(*BYTES_TYPES, UUID))
        if item.type == "string":
            if _parsed(value) is value:
                raise
            return from_text(value, value_type)
    result = from_json(value, value_type, strict=False)
    if _has_bytes(result):
        raise msgspec.ValidationError(f"The elements of a {item.type} must be read all as bytes, or none")
    return result


def _parsed(value: object) -> object:
    """Decode a string or bytes that contain JSON. Any other value is returned unchanged."""
    if isinstance(value, str | bytes):
        with suppress_own(ValueError, msgspec.DecodeError):
            return msgspec.json.decode(value)
    return value


def _as_bytes(value: object) -> object:
    """A string or the elements of a collection, with bytes in place of text. The fields of a hash stay."""
    if isinstance(value, dict):
        return {field: _as_bytes(each) for field, each in value.items()}
    if isinstance(value, list):
        return [_as_bytes(each) for each in value]
    return value.encode() if isinstance(value, str) else value


def _has_bytes(value: object) -> bool:
    builtins = partial(msgspec.to_builtins, value, enc_hook=repr)
    return bool(builtins() != builtins(builtin_types=BYTES_TYPES))
