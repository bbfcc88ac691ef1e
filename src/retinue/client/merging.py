"""The rule of a typed `update`: it writes only what the function has changed.

A type does not hold all of a stored document. It lacks unknown fields, fills in defaults, and respells names, numbers
and times. So the value's JSON from before the function is compared with that from after it, and only the differences
are applied to the stored JSON.

An object that the function keeps or moves takes its stored JSON along. A new object, such as a changed copy, takes that
of the object whose field or key it has got. A position in a list does not identify an object in that way.
"""

from collections import defaultdict, deque
from dataclasses import dataclass, field
from typing import Any

import msgspec

from retinue.client.parts import aliases_of, computed_fields, is_mapping, is_set, named_parts, numbered_parts

_CONTAINERS = (dict, list)

_text = msgspec.json.encode
"""JSON is compared as text, because `==` takes `True` for 1."""


class UnknownFieldError(Exception):
    """The function may have replaced an element of a list or a set by a copy, which lacks the stored field `path`."""

    def __init__(self, path: str) -> None:
        super().__init__(path)
        self.path = path


@dataclass(eq=False, slots=True)
class _Origin:
    """A JSON object or array of the stored document, and what was read from it."""

    stored: Any
    before: Any
    """The JSON of `value` before the function has got it."""
    value: object = None
    """The object that was read; `None` if a serializer hides it."""
    parts: dict[str | int, _Origin] = field(default_factory=dict)
    """The origins of the objects and arrays in `before`, by name or position."""
    names: dict[str, str] = field(default_factory=dict)
    """The name in `stored` of each field that is stored."""
    unknown: str | None = None
    """The path of a stored field that `value` itself lacks."""
    is_paired: bool = True
    """Whether it is known which stored part has become which part of `value`."""

    def lost_field(self, kept: set[_Origin]) -> str | None:
        """The path of an unknown field that is lost if only the origins in `kept` are written."""
        if self in kept:
            return None
        return self.unknown or next(filter(None, (part.lost_field(kept) for part in self.parts.values())), None)


class StoredDocument:
    """A stored JSON object or array, the typed `value` that was read from it, and that value's JSON `before`.

    Create it before the function gets the value. `stored` must share no part with the value.
    """

    def __init__(self, stored: object, value: object, before: object) -> None:
        self.origins: dict[int, _Origin] = {}
        """The origin of each object of the value, by its `id`."""
        self.uses_aliases = False
        self.root = self._trace(stored, value, before, "$")

    def merged(self, value: object, after: object, *, with_defaults: bool) -> object:
        """The stored JSON with the changes that lead to `value`, whose JSON is `after`. Raises `UnknownFieldError`.

        A field that is not stored and still has its default is written only `with_defaults`.
        """
        merge = _Merge(self, with_defaults=with_defaults)
        result = merge.part(self.root, value, after)
        for origin in merge.replaced:
            if path := origin.lost_field(merge.kept):
                raise UnknownFieldError(path)
        return result

    def _trace(self, stored: Any, value: object, before: Any, path: str) -> _Origin:
        origin = _Origin(stored, before, value)
        if value is not None:
            self.origins[id(value)] = origin
        are_lists = isinstance(stored, list) and isinstance(before, list) and not is_set(value)
        if isinstance(stored, dict) and isinstance(before, dict):
            self._trace_fields(origin, path)
        elif are_lists and len(stored) == len(before):
            for index, element in enumerate(numbered_parts(value, before)):
                if isinstance(before[index], _CONTAINERS):
                    origin.parts[index] = self._trace(stored[index], element, before[index], f"{path}.{index}")
        else:
            origin.is_paired = False
            if are_lists and len(stored) > len(before):
                origin.unknown = f"{path}.{len(before)}"
            elif unknown := _names_in(stored) - _names_in(before):
                origin.unknown = f"{path}.*.{min(unknown)}"
        return origin

    def _trace_fields(self, origin: _Origin, path: str) -> None:
        stored, before, names = origin.stored, origin.before, origin.names
        parts, aliases = named_parts(origin.value, before), aliases_of(origin.value)
        for name in before.keys() | parts.keys():
            for candidate in (*aliases.get(name, ()), name):
                if candidate in stored:
                    names[name] = candidate
                    self.uses_aliases |= candidate != name
                    break
        if len(names) < len(stored):
            known = {*names.values(), *computed_fields(origin.value)}
            others = [name for name in stored if name not in known]
            respelt = [name for name in before if name not in names]
            if is_mapping(origin.value) and len(respelt) == len(others):  # Keys such as times keep their order.
                names.update(zip(respelt, others, strict=True))
            elif others:
                origin.unknown = f"{path}.{others[0]}"
        for name, part in before.items():
            if isinstance(part, _CONTAINERS) and name in names:
                origin.parts[name] = self._trace(stored[names[name]], parts.get(name), part, f"{path}.{names[name]}")


class _Merge:
    """One application of a function's changes to a `StoredDocument`."""

    def __init__(self, document: StoredDocument, *, with_defaults: bool) -> None:
        self._document, self._with_defaults = document, with_defaults
        self.kept: set[_Origin] = set()
        """The origins that the result has."""
        self.replaced: list[_Origin] = []
        """The origins that have left a list or a set which has got a new object. That may be a changed copy."""

    def part(self, place: _Origin | None, value: object, after: Any) -> object:
        """The JSON to store for `value`, whose own JSON is `after`. `place` is the origin of what was there before."""
        if not isinstance(after, _CONTAINERS):
            return after
        origin = self._origin_of(value, place)
        if origin is not None and _text(origin.before) == _text(after):
            if not (self._with_defaults and origin.is_paired):
                self.kept.add(origin)
                return origin.stored
        elif origin is not None and not (origin.is_paired and type(origin.before) is type(after)):
            self.replaced.append(origin)
            origin = None
        origin = origin or _Origin(type(after)(), type(after)())
        self.kept.add(origin)
        return self._fields(origin, value, after) if isinstance(after, dict) else self._elements(origin, value, after)

    def _origin_of(self, value: object, place: _Origin | None) -> _Origin | None:
        if id(value) in self._document.origins:
            return self._document.origins[id(value)]
        if place is None or type(place.value) is type(value) or (is_mapping(place.value) and is_mapping(value)):
            return place
        return None  # An object of another class is no copy.

    def _fields(self, origin: _Origin, value: object, after: dict[str, Any]) -> dict[str, object]:
        stored, before, names = origin.stored, origin.before, origin.names
        parts = named_parts(value, after)
        aliases = aliases_of(value) if self._document.uses_aliases else {}
        fields: dict[str, object] = {}
        for name, part in after.items():
            is_same = name in before and _text(before[name]) == _text(part)
            if name not in names:
                if self._with_defaults or not is_same:
                    fields[aliases.get(name, [name])[0]] = self.part(None, parts.get(name), part)
            elif is_same and not isinstance(part, _CONTAINERS):
                fields[names[name]] = stored[names[name]]
            else:
                fields[names[name]] = self.part(origin.parts.get(name), parts.get(name), part)
        fields |= {name: part for name, part in computed_fields(value).items() if name in stored}
        deleted = {names.get(name) for name in before if name not in after}
        remaining = {name: part for name, part in stored.items() if name not in deleted}
        if is_mapping(value):
            return fields | {name: part for name, part in remaining.items() if name not in fields}
        return remaining | fields

    def _elements(self, origin: _Origin, value: object, after: list[Any]) -> list[object]:
        spellings: defaultdict[bytes, deque[object]] = defaultdict(deque)
        if _text(origin.stored) != _text(origin.before):
            for stored, before in zip(origin.stored, origin.before, strict=True):
                if not isinstance(before, _CONTAINERS):
                    spellings[_text(before)].append(stored)
        elements, has_new_object = [], False
        for index, (element, part) in enumerate(zip(numbered_parts(value, after), after, strict=True)):
            if not isinstance(part, _CONTAINERS):
                spelt = spellings.get(_text(part)) if spellings else None
                elements.append(spelt.popleft() if spelt else part)
                continue
            place = origin.parts.get(index)
            if id(element) not in self._document.origins and (place is None or _text(place.before) != _text(part)):
                has_new_object = True
                if place is not None and place.lost_field(set()):  # It must not pass to another object.
                    place = None
            elements.append(self.part(place, element, part))
        if has_new_object:
            self.replaced += origin.parts.values()
        return elements


def _names_in(document: object) -> set[str]:
    """The names of all fields of a JSON value, at any depth."""
    if isinstance(document, dict):
        return {*document, *_names_in(list(document.values()))}
    return {name for part in document for name in _names_in(part)} if isinstance(document, list) else set()
