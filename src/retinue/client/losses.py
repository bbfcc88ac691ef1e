"""Finding data that a conversion between JSON and a typed value would lose. A loss is reported by its path."""

import dataclasses
from collections import deque
from collections.abc import Iterable, Set
from datetime import datetime
from typing import Any

import msgspec

from retinue.client.interruptions import suppress_own

_CONTAINERS = (dict, list)

_DERIVED = object()
"""The placeholder for a value that a type derives itself: a struct's tag, or a pydantic computed field.

The type derives such a field again, so it never counts as lost.
"""


def is_model(value: object) -> bool:
    """Whether this is an instance of a pydantic model."""
    return hasattr(type(value), "model_dump")


def unread_field(stored: object, value: object) -> str | None:
    """The path of the first part of the `stored` JSON that `value`, which was read from it, lacks; or `None`."""
    # Most values encode back to what is stored, and that test is much faster than the search.
    with suppress_own(TypeError, ValueError, RecursionError):
        if msgspec.json.encode(value) == msgspec.json.encode(stored):
            return None
    return _unread_part(stored, value, "$")


def _unread_part(stored: object, value: Any, path: str, *, is_candidate: bool = False) -> str | None:
    """The path of the first part of `stored` that `value` lacks, or `None`. Both are at `path` in the document.

    With `is_candidate`, the value may have been read from other JSON, so a different structure is a loss too.
    """
    if not stored or not isinstance(stored, _CONTAINERS) or value is _DERIVED:
        return None
    if is_model(value) and type(value).__pydantic_root_model__:
        value = value.root
    parts = stored if isinstance(stored, dict) else dict(enumerate(stored))
    if isinstance(stored, list) and isinstance(value, Set):
        return _first(_unread_in_all(part, value, f"{path}.{index}") for index, part in parts.items())
    places = _named_places(stored, value) if isinstance(stored, dict) else _numbered_places(value)
    if places is None:
        return path if is_candidate else None
    for name, part in parts.items():
        if name not in places:
            return f"{path}.{name}"
        if not isinstance(part, _CONTAINERS):  # Most parts are scalars, and a call for each would dominate an update.
            continue
        if loss := _unread_part(part, places[name], f"{path}.{name}", is_candidate=is_candidate):
            return loss
    return None


def _unread_in_all(stored: object, elements: Set[object], path: str) -> str | None:
    """Find data of one `stored` JSON element that was lost when its array was read into the set `elements`.

    Returns the path of the lost part, or `None` if some element of the set has all of `stored`. Each element is tried,
    because a set has no order by which to pair it with the stored ones.
    """
    losses = []
    for element in elements:
        loss = _unread_part(stored, element, path, is_candidate=True)
        if loss is None:
            return None
        losses.append(loss)
    return max(losses, key=len, default=path)  # The longest path is from the element that fits best.


def _named_places(stored: dict[str, object], value: Any) -> dict[Any, object] | None:
    """The fields or items of `value`, under the names that they have in `stored`, the JSON object it was read from."""
    if not isinstance(value, dict):
        return _fields_of(value)
    if len(value) == len(stored) and value.keys() != stored.keys():  # The keys were converted to another type.
        return dict(zip(stored, value.values(), strict=True))
    return value


def _numbered_places(value: Any) -> dict[Any, object] | None:
    """The parts of a value that was read from a JSON array, under their positions."""
    if isinstance(value, msgspec.Struct):
        tag = [] if value.__struct_config__.tag is None else [_DERIVED]
        value = [*tag, *msgspec.structs.astuple(value)]
    return dict(enumerate(value)) if isinstance(value, list | tuple | deque) else None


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
    """The path of the first part of a pydantic model that differs in the copy read back from its JSON, or `None`."""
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
