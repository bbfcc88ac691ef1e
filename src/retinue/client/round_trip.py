"""The rule of every typed write: a value is stored only if a read would give it back the same.

A read may differ because it runs `__post_init__` and validators again, and builds each part from its annotation alone.
"""

import math
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

import msgspec

from retinue.client.conversion import UNSUPPORTED, Parameter, cure_for_unsupported, from_json, to_text
from retinue.client.interruptions import reraise_interruption
from retinue.client.parts import (
    ARRAYS,
    SCALARS,
    annotations_of,
    attributes_of,
    field_names,
    is_model,
    is_record,
    parts_of,
)

_ABSENT = msgspec.UNSET

_ATOMS = SCALARS | {date, datetime, timedelta, Decimal, UUID}
"""The types that have no parts, so that equal values are the same."""


class NotStorableError(ValueError):
    """A value would not read back the same. The message names the field and the cure."""


def checked_json(value: object) -> object:
    """Convert an object that JSON lacks. Raises `NotStorableError` unless a read with its class would return it."""
    if isinstance(value, UUID | Decimal):  # Their text is always exact, and a read need not know a subclass.
        return msgspec.to_builtins(value)
    value_type: Any = type(value)
    try:
        return _checked_as(value, value_type)
    except NotStorableError as error:
        reraise_interruption(error)
        if is_model(value_type) or not (parameters := getattr(value_type, "__parameters__", ())):
            raise
    # An object does not know its type parameters, but its reader will give them.
    return _checked_as(value, value_type[(Parameter,) * len(parameters)])


def checked_list(records: list[object]) -> object:
    """Convert a list of records of one class, as `checked_json` would convert each, but faster."""
    list_type: Any = list
    try:
        return _checked_as(records, list_type[type(records[0])])
    except NotStorableError as error:
        reraise_interruption(error)
    return [checked_json(record) for record in records]  # This names the class, or finds that it is generic.


def _checked_as(value: object, value_type: Any) -> object:
    with converting(value):
        text = to_text(value, value_type)
        check_same(value, from_json(msgspec.json.decode(text), value_type))
    return msgspec.json.decode(text)  # `__post_init__` may have changed the first copy.


def check_same(value: object, read_back: object) -> None:
    """Raise `NotStorableError` unless `read_back` has the same data as `value`. Call it in `converting`."""
    if (difference := _difference(value, read_back, set())) is not None:
        path, problem = difference
        raise NotStorableError(_not_finite(value) or f"{type(value).__name__}{path} {problem}")


# --- comparing ---


def _difference(value: Any, read_back: Any, seen: set[tuple[int, int]]) -> tuple[str, str] | None:
    """The path of the first part that differs in `read_back`, and how it differs; or `None`.

    A class's own `==` cannot decide that, because it may leave fields out, or compare identities. `seen` has the pairs
    of records that were compared, because an attribute may lead back to its owner.
    """
    kind = type(read_back)
    if kind is list and _ATOMS.issuperset(map(type, read_back)) and value == read_back:
        return None
    if kind is Parameter:
        _check_each(value)
        return None
    if type(value) is kind and (parts := attributes_of(value)) is not None:
        if (pair := (id(value), id(read_back))) in seen:
            return None
        seen.add(pair)
        other_parts = attributes_of(read_back) or {}
    elif (paired := _paired_elements(value, read_back)) is not None:
        parts, other_parts = paired
    else:
        return None if _is_equal(value, read_back) else ("", _problem(value, read_back))
    for name, part in parts.items():
        other = other_parts.get(name, _ABSENT)
        if type(other) in _ATOMS and part == other:  # Most parts end here, and a call for each would be slow.
            continue
        if (difference := _difference(part, other, seen)) is not None:
            if name not in other_parts or _is_undeclared(value, name):
                return f".{name}", "would not read back: declare it as a field, or keep it in a private attribute"
            return f".{name}{difference[0]}", difference[1]
    return None


def _paired_elements(value: Any, read_back: Any) -> tuple[Mapping[Any, Any], Mapping[Any, Any]] | None:
    """The elements of two containers of one kind, under the same names. `None` for values that cannot be paired."""
    if isinstance(read_back, dict) and isinstance(value, Mapping):
        if value.keys() >= read_back.keys():
            return value, read_back
        value, read_back = list(value.items()), list(read_back.items())
    if not (isinstance(read_back, ARRAYS) and isinstance(value, ARRAYS)) or len(value) != len(read_back):
        return None
    if isinstance(value, set | frozenset) and value == read_back:
        equal = {element: element for element in read_back}
        return dict(enumerate(value)), dict(enumerate(equal[element] for element in value))
    is_ordered = any(isinstance(value, kind) and isinstance(read_back, kind) for kind in (list, tuple, deque))
    if is_ordered or (type(value) is type(read_back) and all(type(each) is Parameter for each in read_back)):
        return dict(enumerate(value)), dict(enumerate(read_back))
    return None


def _is_equal(value: object, read_back: object) -> bool:
    if isinstance(value, datetime) and isinstance(read_back, datetime) and value.tzinfo and read_back.tzinfo:
        return not value - read_back  # In a repeated hour, `==` is always false.
    return not is_record(value) and bool(value == read_back)


def _is_undeclared(value: Any, name: str) -> bool:
    names = field_names(value.__class__)
    return names is not None and name not in names and name in getattr(value, "__dict__", ())


def _problem(value: object, read_back: object) -> str:
    if type(value) is not type(read_back):
        return (
            f"would read back as {type(read_back).__name__}, not as {type(value).__name__}: annotate the exact type of "
            "the value, or convert the value"
        )
    return (
        "would read back with another value, because each read runs `__post_init__` and validators again: draw a value "
        "in a `default_factory`, derive it in a property, or build a changed object anew. A secret or an excluded "
        "field is not stored"
    )


def _check_each(value: object) -> None:
    """Check each object in plain containers as its own class would read it."""
    if isinstance(value, (dict, *ARRAYS)) and not is_record(value):
        for _, part in parts_of(value):
            _check_each(part)
    elif isinstance(value, float) and not math.isfinite(value):
        raise ValueError("JSON has no NaN or infinity")
    elif not isinstance(value, str | bytes | int | float | None):
        stored = msgspec.json.decode(to_text(value, Any))
        if checked_json(value) != stored:
            raise TypeError(f"msgspec would store its {type(value).__name__} in another form than pydantic reads")


# --- naming the cause ---


@contextmanager
def converting(value: object) -> Iterator[None]:
    """Raise `NotStorableError` if the block fails to convert `value` to JSON, or back."""
    try:
        yield
    except NotStorableError:
        raise
    except Exception as error:  # The program's `__post_init__` may raise anything.
        reraise_interruption(error)
        raise _unreadable(value, error) from error


def _unreadable(value: object, error: Exception) -> NotStorableError:
    if not is_record(value) and not isinstance(error, msgspec.ValidationError):
        return NotStorableError(f"{error}. Pass JSON, bytes, a dataclass, or a msgspec or pydantic model")
    if message := _not_finite(value):
        return NotStorableError(message)
    path, reason = type(value).__name__ + _unreadable_field(value), str(error) or type(error).__name__
    if isinstance(error, UNSUPPORTED):
        cure = cure_for_unsupported(error)
    else:
        cure = "give it a value that its annotation and its checks allow"
    return NotStorableError(f"{path} could not be read back ({reason}): {cure}")


def _unreadable_field(value: object) -> str:
    """The path of the first field that cannot be converted by its annotation. pydantic names that field itself."""
    record_type = type(value)
    if not is_record(value) or hasattr(record_type, "__pydantic_fields__"):
        return ""
    annotations = annotations_of(record_type)
    for name, part in parts_of(value):
        try:
            annotation = annotations.get(name, Any)
            from_json(msgspec.json.decode(to_text(part, annotation)), annotation)
        except Exception as error:
            reraise_interruption(error)
            return f".{name}{_unreadable_field(part)}"
    return ""


def _not_finite(value: object) -> str | None:
    """The message for the first NaN or infinity in a value, which has become `null`; or `None`."""
    pending, seen = [(type(value).__name__, value)], set()
    for path, part in pending:
        if isinstance(part, float) and not math.isfinite(part):
            return f"{path} is {part}, which JSON lacks: use None or a finite number"
        if id(part) not in seen:
            seen.add(id(part))
            pending += [(f"{path}.{name}", inner) for name, inner in parts_of(part)]
    return None
