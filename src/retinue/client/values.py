"""Values between Python and JSON. msgspec converts the types that JSON lacks, and a pydantic model converts itself."""

from __future__ import annotations

import base64
import dataclasses
import json
from typing import Any

import msgspec

from retinue.client.arguments import BYTES_TYPES
from retinue.client.interruptions import reraise_interruption, suppress_own
from retinue.client.results import KeyValue
from retinue.errors import BadRequest, WrongType

_SECRET_MASK = "**********"  # noqa: S105 - what pydantic writes in place of a secret


def value_fields(value: object) -> dict[str, object]:
    """Encode a value as fields of a JSON object."""
    if isinstance(value, BYTES_TYPES):
        return {"value": base64.b64encode(value).decode(), "encoding": "base64"}
    return {"value": value}


def json_body(document: object, *, is_text: bool = False) -> bytes:
    """Encode a body. msgspec is faster, but accepts and refuses the same as `json` only if the value `is_text`."""
    try:
        return msgspec.json.encode(document) if is_text else _JSON_ENCODER.encode(document).encode()
    except UnicodeEncodeError:
        raise BadRequest("A key or value is not UTF-8 text: pass binary data as a value of type bytes.") from None
    except (TypeError, ValueError, RecursionError) as error:
        reraise_interruption(error)
        raise BadRequest(
            f"The value cannot be encoded as JSON ({error}): pass a JSON value, bytes, a dataclass, or a model of "
            "msgspec or pydantic."
        ) from None


def _builtins_of(value: object) -> object:
    """Convert what `json` cannot encode. Bytes in a plain container are refused: they would return as base64 text."""
    if isinstance(value, BYTES_TYPES):
        raise TypeError("it has bytes inside a dict or a list")
    return msgspec.to_builtins(value, str_keys=True, enc_hook=_dump_model)


def _dump_model(model: Any) -> object:
    if not hasattr(model, "model_dump") or isinstance(model, type):
        raise TypeError(f"it has an object of type {type(model).__name__}")
    fields = model.model_dump(mode="json", by_alias=False, round_trip=True)
    if _SECRET_MASK in str(fields) and _load_model(type(model), fields) != model:
        raise TypeError(f"pydantic replaces a secret of {type(model).__name__} by asterisks")
    return fields


_JSON_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=_builtins_of)


def _load_model(model_type: Any, fields: object) -> object:
    if not hasattr(model_type, "model_validate_json"):
        raise NotImplementedError
    try:
        return model_type.model_validate_json(msgspec.json.encode(fields), by_alias=True, by_name=True)
    except ValueError as error:
        reraise_interruption(error)
        # pydantic's own text quotes the stored value, which would then appear in logs.
        problem = error.errors()[0]  # type: ignore[attr-defined]
        raise ValueError(f"{problem['msg']} - in `{'.'.join(map(str, ('$', *problem['loc'])))}`") from None


def typed(item: KeyValue, value_type: Any) -> KeyValue:
    """The same item with a value of `value_type`. Raises `WrongType`."""
    try:
        return dataclasses.replace(item, value=_converted(item, value_type))
    except msgspec.ValidationError as error:
        reraise_interruption(error)
        name = value_type.__name__ if isinstance(value_type, type) else value_type
        raise WrongType(
            f"The value of key {item.key!r} does not fit the type {name} ({error}): read it without `type` to see it.",
            key=item.key,
        ) from None


def _converted(item: KeyValue, value_type: Any) -> object:
    """Convert a value. Redis clients can store only strings, so a string may stand for bytes, a number or any JSON."""
    value = item.value
    if isinstance(value, str) and value_type is bytes:
        return value.encode()
    try:
        return msgspec.convert(value, value_type, strict=item.type == "string", str_keys=True, dec_hook=_load_model)
    except msgspec.ValidationError as error:
        reraise_interruption(error)
        document = value
        if isinstance(value, str | bytes):
            with suppress_own(ValueError, msgspec.DecodeError):
                document = msgspec.json.decode(value)
        if document is value:
            raise
    return msgspec.convert(document, value_type, str_keys=True, dec_hook=_load_model)
