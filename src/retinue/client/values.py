"""Values between Python and JSON. msgspec converts the types that JSON lacks, and a pydantic model converts itself."""

import base64
import dataclasses
import json
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from uuid import UUID

import msgspec

from retinue.client.arguments import BYTES_TYPES
from retinue.client.interruptions import reraise_interruption, suppress_own
from retinue.client.losses import changed_field, is_model
from retinue.client.results import KeyValue
from retinue.errors import BadRequest, WrongType

# --- writing ---


def value_fields(value: object) -> dict[str, object]:
    """Encode a value as fields of a JSON object."""
    if isinstance(value, BYTES_TYPES):
        return {"value": base64.b64encode(value).decode(), "encoding": "base64"}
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
        raise BadRequest(f"{subject} cannot be encoded as JSON: {error}.") from None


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
    return msgspec.to_builtins(value, str_keys=True, enc_hook=_dump_model)


def _dump_model(model: Any) -> object:
    """Convert a pydantic model to plain JSON values. Raises `TypeError` unless they would read back as the same model.

    A secret, an excluded field or a validator may make them differ.
    """
    name = type(model).__name__
    if not is_model(model):
        raise TypeError(
            f"it has an object of type {name}. Pass JSON, bytes, a dataclass, or a msgspec or pydantic model"
        )
    fields = model.model_dump(mode="json", by_alias=False, round_trip=True)
    if path := changed_field(model, _load_model(type(model), fields), name):
        raise TypeError(f'{path} would read back with another value. To accept that, pass model_dump(mode="json")')
    return fields


_JSON_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=_builtins_of)

# --- reading ---


def typed(item: KeyValue, value_type: Any) -> KeyValue:
    """A copy of `item` with a value of `value_type`. Raises `WrongType`, and `BadRequest` for an unsupported type."""
    try:
        with _supported(item.key, value_type):
            return dataclasses.replace(item, value=_converted(item, value_type))
    except msgspec.ValidationError as error:
        reraise_interruption(error)
        raise WrongType(
            f"The value of key {item.key!r} does not fit the type {_name_of(value_type)} ({error}): read it without "
            "`type` to see it.",
            key=item.key,
        ) from None


def exactly(key: str, value: object, value_type: Any) -> object:
    """Convert a plain JSON value or bytes to `value_type`. Raises `msgspec.ValidationError`.

    Unlike in a typed read, a string is not parsed as a number or as JSON.
    """
    with _supported(key, value_type):
        return _convert(value, value_type, builtin_types=BYTES_TYPES if isinstance(value, str | bytes) else None)


@contextmanager
def _supported(key: str, value_type: Any) -> Iterator[None]:
    try:
        yield
    except (TypeError, NameError, NotImplementedError) as error:
        reraise_interruption(error)
        raise BadRequest(
            f"Key {key!r} cannot be read as {_name_of(value_type)} ({error}): give a dataclass, a model of msgspec or "
            "pydantic, or another type that msgspec supports."
        ) from None


def _name_of(value_type: Any) -> str:
    return value_type.__name__ if isinstance(value_type, type) else repr(value_type)


def _convert(value: object, value_type: Any, **options: Any) -> object:
    return msgspec.convert(value, value_type, str_keys=True, dec_hook=_load_model, **options)


def _converted(item: KeyValue, value_type: Any) -> object:
    """Convert a value. Redis clients store only strings, so a string may stand for bytes, a number or any JSON.

    Only a string inside a JSON value can be base64.
    """
    value = item.value
    if item.type == "string" and not isinstance(value, str | bytes):
        return _convert(value, value_type)
    try:
        return _convert(value, value_type, builtin_types=BYTES_TYPES)
    except msgspec.ValidationError as error:
        reraise_interruption(error)
        with suppress_own(msgspec.ValidationError):
            # Unless `UUID` is listed, msgspec takes any 16 bytes for one.
            return _convert(_as_bytes(value), value_type, builtin_types=(*BYTES_TYPES, UUID))
        if item.type == "string":
            if parsed(value) is value:
                raise
            return msgspec.json.decode(value, type=value_type, dec_hook=_load_model)
    result = _convert(value, value_type, strict=False)
    if _has_bytes(result):
        raise msgspec.ValidationError(f"The elements of a {item.type} must be read all as bytes, or none")
    return result


def parsed(value: object) -> object:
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


def _load_model(model_type: Any, fields: object) -> Any:
    if not hasattr(model_type, "model_validate_json"):
        raise NotImplementedError(f"{model_type!r} is no such type")
    try:
        return model_type.model_validate_json(msgspec.json.encode(fields), by_alias=True, by_name=True)
    except ValueError as error:
        reraise_interruption(error)
        # pydantic's own text quotes the stored value, which would then appear in logs.
        problem = error.errors()[0]  # type: ignore[attr-defined]
        raise ValueError(f"{problem['msg']} - in `{'.'.join(map(str, ('$', *problem['loc'])))}`") from None
