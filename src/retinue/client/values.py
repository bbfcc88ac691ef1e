"""Values between Python and JSON. msgspec converts the types that JSON lacks, and a pydantic model converts itself."""

from __future__ import annotations

import base64
import dataclasses
import json
from functools import partial
from typing import Any

import msgspec

from retinue.client.arguments import BYTES_TYPES
from retinue.client.interruptions import reraise_interruption, suppress_own
from retinue.client.results import KeyValue
from retinue.errors import BadRequest, WrongType

# --- writing ---


def value_fields(value: object) -> dict[str, object]:
    """Encode a value as fields of a JSON object."""
    if isinstance(value, BYTES_TYPES):
        return {"value": base64.b64encode(value).decode(), "encoding": "base64"}
    return {"value": value}


def json_body(document: object, key: str = "", *, is_text: bool = False) -> bytes:
    """Encode a body. An error names `key`, whose value it has.

    msgspec is faster, but accepts and refuses the same as `json` only if the value `is_text`.
    """
    try:
        return msgspec.json.encode(document) if is_text else _JSON_ENCODER.encode(document).encode()
    except UnicodeEncodeError:
        raise BadRequest("A key or value is not UTF-8 text: pass binary data as a value of type bytes.") from None
    except (TypeError, ValueError, RecursionError) as error:
        reraise_interruption(error)
        subject = f"The value of key {key!r}" if key else "The value"
        raise BadRequest(
            f"{subject} cannot be encoded as JSON ({error}): pass a JSON value, bytes, a dataclass, or a model of "
            "msgspec or pydantic."
        ) from None


def plain(key: str, value: object) -> Any:
    """What a read without a type would return after a put of this value."""
    return bytes(value) if isinstance(value, BYTES_TYPES) else json.loads(json_body(value, key))


def _builtins_of(value: object) -> object:
    """Convert what `json` cannot encode. Bytes in a plain container are refused: they would return as base64 text."""
    if isinstance(value, BYTES_TYPES):
        raise TypeError("it has bytes inside a dict, a list or a set")
    if isinstance(value, set | frozenset):
        return list(value)
    return msgspec.to_builtins(value, str_keys=True, enc_hook=_dump_model)


def _dump_model(model: Any) -> object:
    """Convert a pydantic model that reads back unchanged. A secret, an excluded field or a validator may prevent it."""
    if not hasattr(model, "model_dump") or isinstance(model, type):
        raise TypeError(f"it has an object of type {type(model).__name__}")
    fields = model.model_dump(mode="json", by_alias=False, round_trip=True)
    loaded = dict(_load_model(type(model), fields))
    for name, value in model:
        if name not in loaded or loaded[name] != value:
            raise TypeError(
                f"the field {type(model).__name__}.{name} would read back with another value; to accept that, pass the "
                'result of model_dump(mode="json")'
            )
    return fields


_JSON_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=_builtins_of)

# --- reading ---


def typed(item: KeyValue, value_type: Any) -> KeyValue:
    """The same item with a value of `value_type`. Raises `WrongType`, and `BadRequest` for an unsupported type."""
    name = value_type.__name__ if isinstance(value_type, type) else repr(value_type)
    try:
        return dataclasses.replace(item, value=_converted(item, value_type))
    except msgspec.ValidationError as error:
        reraise_interruption(error)
        raise WrongType(
            f"The value of key {item.key!r} does not fit the type {name} ({error}): read it without `type` to see it.",
            key=item.key,
            cause=str(error),
        ) from None
    except (TypeError, NameError, NotImplementedError) as error:
        reraise_interruption(error)
        raise BadRequest(
            f"Key {item.key!r} cannot be read as {name} ({error}): give a dataclass, a model of msgspec or pydantic, "
            "or another type that msgspec supports."
        ) from None


def _converted(item: KeyValue, value_type: Any) -> object:
    """Convert a value. Redis clients store only strings, so a string may stand for bytes, a number or any JSON.

    Only a string inside a JSON value can be base64.
    """
    value, convert = item.value, partial(msgspec.convert, type=value_type, str_keys=True, dec_hook=_load_model)
    if item.type == "string" and not isinstance(value, str | bytes):
        return convert(value)
    try:
        return convert(value, builtin_types=BYTES_TYPES)
    except msgspec.ValidationError as error:
        reraise_interruption(error)
        with suppress_own(msgspec.ValidationError):
            return convert(_as_bytes(value), builtin_types=BYTES_TYPES)
        if item.type == "string":
            if (document := parsed(value)) is value:
                raise
            return convert(document)
    result = convert(value, strict=False)
    if _has_bytes(result):
        raise msgspec.ValidationError(f"The elements of a {item.type} must be read all as bytes, or none")
    return result


def parsed(value: object) -> object:
    """The JSON that a string spells; any other value unchanged."""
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
    builtins = partial(msgspec.to_builtins, value, enc_hook=_dump_model)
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
