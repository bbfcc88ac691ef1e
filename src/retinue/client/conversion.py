"""Conversion between typed values and JSON. msgspec does it, but pydantic converts its own models and dataclasses.

An unsupported type raises one of `UNSUPPORTED`, and JSON that does not fit a type raises `msgspec.ValidationError`.
"""

import typing
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Any

import msgspec

from retinue.client.interruptions import reraise_interruption
from retinue.client.parts import annotations_of, field_names, is_model

UNSUPPORTED = (TypeError, NameError, NotImplementedError)

_DUMP_OPTIONS: dict[str, Any] = {"mode": "json", "by_alias": False, "round_trip": True, "warnings": False}


class _AmbiguousBytesError(TypeError):
    """A type has bytes that msgspec stores as base64, and pydantic would take that text for the bytes themselves."""


def cure_for_unsupported(error: Exception) -> str:
    """What a program can do about one of the `UNSUPPORTED` errors."""
    if isinstance(error, _AmbiguousBytesError):
        return 'keep the bytes in a pydantic dataclass whose config sets ser_json_bytes and val_json_bytes to "base64"'
    return "use only annotations that are defined at run time, and that msgspec or pydantic supports"


class Parameter:
    """The stand-in for a type parameter of a generic class. Any JSON can be read as one."""


def to_text(value: object, value_type: Any) -> bytes:
    """Encode a value of `value_type` as JSON text, without a check that it would read back."""
    if (adapter := _adapter(value_type)) is not None:
        value = adapter.dump_python(value, **_DUMP_OPTIONS)
    return _ENCODER.encode(value)


def from_json(fields: object, value_type: Any, **options: Any) -> Any:
    """Convert decoded JSON to `value_type`. The `options` are those of `msgspec.convert`."""
    if (adapter := _adapter(value_type)) is not None:
        return _validated(adapter.validate_json, msgspec.json.encode(fields))
    return msgspec.convert(fields, value_type, str_keys=True, dec_hook=_load_model, **options)


def from_text(text: str | bytes, value_type: Any) -> Any:
    """Decode JSON text as `value_type`."""
    if (adapter := _adapter(value_type)) is not None:
        return _validated(adapter.validate_json, text)
    return msgspec.json.decode(text, type=value_type, dec_hook=_load_model)


def _dump_model(model: Any) -> object:
    if not is_model(type(model)):
        raise TypeError(f"it has an object of type {type(model).__name__}")
    return model.model_dump(**_DUMP_OPTIONS)


_ENCODER = msgspec.json.Encoder(enc_hook=_dump_model)


def _load_model(model_type: Any, fields: object) -> Any:
    if model_type is Parameter:
        return Parameter()
    if not is_model(model_type):
        raise NotImplementedError(f"msgspec does not support {model_type!r}")
    return _validated(model_type.model_validate_json, msgspec.json.encode(fields))


def _validated(validate: Callable[..., object], text: str | bytes) -> object:
    try:
        return validate(text, by_alias=True, by_name=True)
    except ValueError as error:
        reraise_interruption(error)
        # pydantic's own text quotes the stored value, which would then appear in logs.
        problem = error.errors()[0]  # type: ignore[attr-defined]
        path = ".".join(map(str, ("$", *problem["loc"])))
        raise msgspec.ValidationError(f"{problem['msg']} - in `{path}`") from None


@lru_cache(maxsize=1024)
def _adapter(value_type: Any) -> Any:
    """The `TypeAdapter` of a type that has a pydantic dataclass outside of any model, and `None` for other types.

    msgspec has no hook for such a class. It would take it for a plain dataclass, and skip its rules and defaults.
    """
    if not any(hasattr(each, "__is_pydantic_dataclass__") for each in _named_types(value_type, set())):
        return None
    if not {bytes, bytearray}.isdisjoint(_named_types(value_type, set(), skips=_has_base64)):
        raise _AmbiguousBytesError("it has a pydantic dataclass, and bytes that pydantic would misread")
    import pydantic  # It is installed, because the program has such a class.

    try:
        return pydantic.TypeAdapter(value_type)
    except pydantic.PydanticUserError as error:
        reraise_interruption(error)
        raise TypeError("it has a pydantic dataclass, so pydantic must support all its parts") from error


def _has_base64(named: object) -> bool:
    return bool(getattr(named, "__pydantic_config__", {}).get("val_json_bytes") == "base64")


def _named_types(annotation: Any, seen: set[object], skips: Callable[[object], bool] | None = None) -> Iterator[object]:
    """The classes and aliases in an annotation at any depth, but none within a model, or within one that it `skips`."""
    parts: list[Any] = []
    if (origin := typing.get_origin(annotation)) is not None:
        parts = [origin, *typing.get_args(annotation)]
    elif isinstance(annotation, type | typing.TypeAliasType | typing.NewType) and annotation not in seen:
        seen.add(annotation)
        yield annotation
        parts = [] if skips is not None and skips(annotation) else _types_in(annotation)
    for part in parts:
        yield from _named_types(part, seen, skips)


def _types_in(named: Any) -> list[Any]:
    """The types that an alias stands for, or that msgspec would read the fields of a class as."""
    if isinstance(named, typing.TypeAliasType):
        return [named.__value__]
    if isinstance(named, typing.NewType):
        return [named.__supertype__]
    has_fields = issubclass(named, dict) or (field_names(named) is not None and not is_model(named))
    return list(annotations_of(named).values()) if has_fields else []
