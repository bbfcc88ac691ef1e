"""An update with a type keeps the stored fields that the type lacks: another version of the program may need them."""

from __future__ import annotations

from typing import Any


class FieldsWouldBeLost(ValueError):
    """A changed list has unknown fields in its elements, so nobody can tell to which new element each belongs."""


def with_unknown_fields(stored: Any, known: Any, new: Any, path: str = "$") -> Any:
    """Add to `new` what `stored` has beyond `known`, which is the part of it that the type has read. All are JSON."""
    if isinstance(stored, dict) and isinstance(known, dict) and isinstance(new, dict):
        merged = {name: value for name, value in stored.items() if name not in known}
        for name, value in new.items():
            merged[name] = with_unknown_fields(stored.get(name), known.get(name), value, f"{path}.{name}")
        return merged
    if isinstance(new, list) and _has_unknown_fields(stored, known):
        if new != known:
            raise FieldsWouldBeLost(path)
        return stored
    return new


def _has_unknown_fields(stored: Any, known: Any) -> bool:
    if isinstance(stored, dict) and isinstance(known, dict):
        return any(name not in known or _has_unknown_fields(value, known[name]) for name, value in stored.items())
    return isinstance(stored, list) and isinstance(known, list) and any(map(_has_unknown_fields, stored, known))
