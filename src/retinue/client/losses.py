"""What a conversion between JSON and a typed value would lose. Each function returns the path of the first loss."""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Iterable, Set
from datetime import datetime
from typing import Any

import msgspec

_DERIVED = object()
"""Stands for a tag or a computed field. The type derives it again, so it is never lost."""


def is_model(value: object) -> bool:
    """Whether this is an instance of a pydantic model."""
    return hasattr(type(value), "model_dump")


def unread_field(stored: object, value: Any, path: str = "$") -> str | None:
    """A part of the `stored` JSON that the `value` which was read from it has no place for."""
    if is_model(value) and type(value).__pydantic_root_model__:
        value = value.root
    if stored and isinstance(stored, dict | list) and value is None:
        return path
    if isinstance(stored, list) and isinstance(value, Set):
        return _first(_unread_in_all(part, value, f"{path}.{index}") for index, part in enumerate(stored))
    if isinstance(stored, dict):
        parts = stored.items()
        fields = _fields_of(value)
        if isinstance(value, dict):  # Its keys may have another type. Only a `TypedDict` has fewer.
            fields = dict(zip(stored, value.values(), strict=True)) if len(value) == len(stored) else value
    elif isinstance(stored, list) and isinstance(value, list | tuple | deque):
        parts, fields = dict(enumerate(stored)).items(), dict(enumerate(value))
    elif isinstance(stored, list) and isinstance(value, msgspec.Struct):
        tag = [] if value.__struct_config__.tag is None else [_DERIVED]
        return unread_field(stored, [*tag, *msgspec.structs.astuple(value)], path)
    else:
        return None
    if fields is None:
        return None
    return _first(
        unread_field(part, fields[name], f"{path}.{name}") if name in fields else f"{path}.{name}"
        for name, part in parts
    )


def _unread_in_all(stored: object, elements: Set[object], path: str) -> str | None:
    """A part of a stored element that no element of a set has a place for. A set has no order to pair them by."""
    loss: str | None = path
    for element in elements:
        loss = unread_field(stored, element, path)
        if loss is None:
            break
    return loss


def _fields_of(value: Any) -> dict[Any, object] | None:
    """The fields of an object under each name that they may have in JSON; `None` if it has no fields."""
    if isinstance(value, msgspec.Struct):
        fields = {each.encode_name: getattr(value, each.name) for each in msgspec.structs.fields(value)}
        return {value.__struct_config__.tag_field: _DERIVED, **fields}
    if dataclasses.is_dataclass(value):
        return {each.name: getattr(value, each.name) for each in dataclasses.fields(value)}
    if hasattr(value, "__attrs_attrs__"):
        return {each.name: getattr(value, each.name) for each in value.__attrs_attrs__}
    if not is_model(value):
        return None
    fields = _model_fields(value)
    for name, declared in type(value).model_fields.items():
        choices = getattr(declared.validation_alias, "choices", [declared.validation_alias])
        fields |= {alias: fields[name] for alias in choices if isinstance(alias, str)}
    return dict.fromkeys(type(value).model_computed_fields, _DERIVED) | fields


def _model_fields(model: Any) -> dict[str, object]:
    """The declared and the extra fields of a model. Its private attributes and caches are not data."""
    return {name: getattr(model, name) for name in type(model).model_fields} | (model.model_extra or {})


def changed_field(value: Any, read_back: Any, path: str) -> str | None:
    """A part of a pydantic model that is different in the copy which was read back from its JSON."""
    if is_model(value) and type(value) is type(read_back):
        value, read_back = _model_fields(value), _model_fields(read_back)
    elif isinstance(value, list | tuple) and type(value) is type(read_back):
        value, read_back = dict(enumerate(value)), dict(enumerate(read_back))
    elif isinstance(value, datetime) and isinstance(read_back, datetime) and value.tzinfo and read_back.tzinfo:
        value, read_back = value.timestamp(), read_back.timestamp()  # In a repeated hour, `==` is always false.
    if isinstance(value, dict) and isinstance(read_back, dict) and value.keys() == read_back.keys():
        return _first(changed_field(each, read_back[name], f"{path}.{name}") for name, each in value.items())
    return None if value == read_back else path


def _first(paths: Iterable[str | None]) -> str | None:
    return next(filter(None, paths), None)
