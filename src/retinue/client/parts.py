"""The parts of a typed value.

A *record* is an instance of a dataclass, an attrs class, a struct, a pydantic model, or a named tuple with annotations.
"""

import annotationlib
import dataclasses
import typing
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache, partial
from typing import Any

import msgspec

SCALARS = frozenset({str, int, float, bool, type(None)})
"""The types of JSON that have no parts."""

ARRAYS = (list, tuple, deque, set, frozenset)
"""The containers that are stored as JSON arrays."""


def is_model(value_type: Any) -> bool:
    """Whether this is the class of a pydantic model."""
    return hasattr(value_type, "model_validate_json")


@lru_cache(maxsize=1024)
def field_names(value_type: Any) -> tuple[str, ...] | None:
    """The declared fields of a class of records, and `None` for any other class."""
    if issubclass(value_type, msgspec.Struct):
        return tuple(value_type.__struct_fields__)
    if dataclasses.is_dataclass(value_type):
        return tuple(each.name for each in dataclasses.fields(value_type))
    if hasattr(value_type, "__attrs_attrs__"):
        return tuple(each.name for each in value_type.__attrs_attrs__)
    if issubclass(value_type, tuple) and hasattr(value_type, "_fields") and annotations_of(value_type):
        return tuple(value_type._fields)
    return tuple(value_type.model_fields) if is_model(value_type) else None


def annotations_of(record_type: type) -> dict[str, Any]:
    """The annotations of a class and its bases. A name that is not defined stays a `ForwardRef`."""
    return typing.get_type_hints(record_type, include_extras=True, format=annotationlib.Format.FORWARDREF)


def is_record(value: Any) -> bool:
    """Whether this is an instance of a class with fields."""
    return field_names(value.__class__) is not None


def attributes_of(value: Any) -> Mapping[str, object] | None:
    """The data of a record, or `None` if this is no record.

    That is its fields, and any other public attribute that it has been given. A cached property is no data.
    """
    record_type = value.__class__
    if (names := field_names(record_type)) is None:
        return None
    own, extra = getattr(value, "__dict__", {}), getattr(value, "__pydantic_extra__", None)
    if tuple(own) == names and not extra:  # Most records end here.
        return own
    attributes = {name: getattr(value, name, msgspec.UNSET) for name in names}
    for name, part in own.items():
        if name not in attributes and name[0] != "_" and not hasattr(getattr(record_type, name, None), "__get__"):
            attributes[name] = part
    return attributes | (extra or {})


def parts_of(value: object) -> Iterable[tuple[Any, object]]:
    """The parts of a record or a container, each with its name or position."""
    if (attributes := attributes_of(value)) is not None:
        return attributes.items()
    if isinstance(value, dict):
        return value.items()
    return enumerate(value) if isinstance(value, ARRAYS) else ()


def objects_in(value: object) -> Iterator[Any]:
    """A value and its parts at any depth, each once, except for the `SCALARS` among the parts."""
    pending, seen = [value], set()
    for part in pending:
        if id(part) not in seen:
            seen.add(id(part))
            pending += [inner for _, inner in parts_of(part) if type(inner) not in SCALARS]
            yield part


def set_defaults(value: object) -> None:
    """Give each dataclass in a value that msgspec has read its own copy of the defaults.

    msgspec leaves them to the class, and then omits them from the JSON. They would look changed in a copy of the value.
    """
    for part in objects_in(value):
        if hasattr(part, "__dataclass_fields__") and hasattr(part, "__dict__"):
            for name in field_names(part.__class__) or ():
                if name not in vars(part) and hasattr(part, name):
                    vars(part)[name] = getattr(part, name)


def factory_fields(value: Any) -> list[str]:
    """The names in JSON of a record's fields whose default comes from a function, and so may differ in each read."""
    return _factory_fields_in(value.__class__)


@lru_cache(maxsize=1024)
def _factory_fields_in(record_type: Any) -> list[str]:
    if hasattr(record_type, "__pydantic_fields__"):
        return [name for name, each in record_type.__pydantic_fields__.items() if each.default_factory]
    if issubclass(record_type, msgspec.Struct):
        return [each.encode_name for each in msgspec.structs.fields(record_type) if callable(each.default_factory)]
    if dataclasses.is_dataclass(record_type):
        return [each.name for each in dataclasses.fields(record_type) if callable(each.default_factory)]
    return [each.name for each in getattr(record_type, "__attrs_attrs__", ()) if hasattr(each.default, "factory")]


def named_parts(value: Any, fields: Mapping[str, object]) -> Mapping[str, object]:
    """The parts of a value under their names in `fields`, which is its JSON. A serializer may hide them."""
    value = _without_root_model(value)
    if isinstance(value, dict):
        if value.keys() == fields.keys():
            return value
        # msgspec encodes an `OrderedDict` in the order of a plain dict.
        return dict(zip(fields, dict.values(value), strict=True)) if len(value) == len(fields) else {}
    if isinstance(value, msgspec.Struct):
        return dict(zip(value.__struct_encode_fields__, msgspec.structs.astuple(value), strict=True))
    return attributes_of(value) or {}


def numbered_parts(value: Any, elements: list[object]) -> list[object]:
    """The parts of a value in the order of `elements`, which is its JSON. Each is `None` if a serializer hides them."""
    value = _without_root_model(value)
    if isinstance(value, ARRAYS) and len(value) == len(elements):
        return list(value)
    return [None] * len(elements)


def is_set(value: object) -> bool:
    """Whether this is a set, whose order is not that of its stored elements."""
    return isinstance(_without_root_model(value), set | frozenset)


def is_mapping(value: object) -> bool:
    """Whether this is a mapping, whose order the program chooses."""
    return isinstance(_without_root_model(value), dict)


def aliases_of(value: Any) -> dict[str, list[str]]:
    """The other names under which pydantic reads the fields of a record, in the order in which it tries them."""
    return _aliases_in(value.__class__)


@lru_cache(maxsize=1024)
def _aliases_in(record_type: Any) -> dict[str, list[str]]:
    aliases = {}
    for name, declared in getattr(record_type, "__pydantic_fields__", {}).items():
        choices = getattr(declared.validation_alias, "choices", [declared.validation_alias])
        if names := [choice for choice in choices if isinstance(choice, str)]:
            aliases[name] = names
    return aliases


def computed_fields(value: Any) -> dict[str, object]:
    """The JSON of the fields that pydantic computes for a record, under their names and under their aliases."""
    decorators = getattr(type(value), "__pydantic_decorators__", None)
    if decorators is None or not decorators.computed_fields:
        return {}
    dump = partial(value.__pydantic_serializer__.to_python, value, mode="json", include=set(decorators.computed_fields))
    return {**dump(by_alias=False), **dump(by_alias=True)}


def _without_root_model(value: Any) -> Any:
    return value.root if getattr(type(value), "__pydantic_root_model__", False) else value
