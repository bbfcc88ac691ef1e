"""The rule of a typed `update`: it writes only what the function has changed.

A type does not hold all of a stored document. It lacks unknown fields, fills in defaults, and respells names, numbers
and times. So the value's JSON from before the function is compared with that from after it, and only the differences
are applied to the stored JSON.

An object that the function keeps or moves takes its stored JSON along. A new object, such as a changed copy, takes that
of the object of its class whose field or key it has got. A new object in any other place may be a copy too, or may be
unrelated. The update is refused if that object could be the successor of one with unknown fields.
"""

from collections import defaultdict, deque
from typing import Any

import msgspec

from retinue.client.origins import CONTAINERS, Origin, StoredDocument
from retinue.client.parts import (
    aliases_of,
    computed_fields,
    is_mapping,
    is_set,
    named_parts,
    numbered_parts,
)

_encoded = msgspec.json.encode
"""JSON is compared in its encoded form, because `==` takes `True` for 1."""


class UnknownFieldError(Exception):
    """The changes could lose the stored field `path`, which its type lacks, or give it to another object."""

    def __init__(self, path: str) -> None:
        super().__init__(path)
        self.path = path


def merged(document: StoredDocument, value: object, after: object) -> object:
    """The stored JSON with the changes that lead to `value`, whose JSON is `after`. Raises `UnknownFieldError`."""
    merge = _Merge(document)
    result = merge.part(document.root, value, after)
    if paths := merge.doubtful_fields():
        raise UnknownFieldError(paths[0])
    return result


class _Merge:
    """One application of a function's changes to a `StoredDocument`."""

    def __init__(self, document: StoredDocument) -> None:
        self._document = document
        self._whole: set[Origin] = set()
        """The origins that the result has unchanged."""
        self._surviving: set[Origin] = set()
        """The origins whose own objects are in the result."""
        self._inherited: set[Origin] = set()
        """The origins that a new object with other data has taken."""
        self._rewritten: set[Origin] = set()
        """The origins that have changed, and whose stored JSON could not be used."""
        self._lookalikes: set[Origin] = set()
        """The origins that no new object may take, because it could as well be a copy of another element."""
        self._new_kinds: set[tuple[type, str]] = set()
        """The `_kinds` of the new objects below the root, and those of the objects that they have displaced."""
        self._stray_kinds: set[tuple[type, str]] = set()
        """The `_kinds` of the new objects that have taken no origin."""

    def doubtful_fields(self) -> list[str]:
        """The paths of the unknown fields that the result may have lost, duplicated, or given to the wrong object."""
        changed = self._document.root.with_unknown_fields(self._whole)
        misplaced = [origin.unknown for origin in changed if self._may_misplace(origin)]
        duplicated = [origin.unknown for origin in self._surviving & self._inherited if origin.unknown]
        return misplaced + sorted(duplicated)

    def _may_misplace(self, origin: Origin) -> bool:
        if origin in self._rewritten:
            return True
        if origin in self._surviving:
            return False
        kinds = _kinds(origin.value, origin.before)
        if origin in self._inherited:
            return origin is not self._document.root and not kinds.isdisjoint(self._stray_kinds)
        return not kinds.isdisjoint(self._new_kinds)

    def part(self, place: Origin | None, value: object, after: Any, *, is_element: bool = False) -> object:
        """The JSON to store for `value`, whose own JSON is `after`. `place` is the origin of what was there before."""
        if not isinstance(after, CONTAINERS):
            return after
        if origin := self._document.origins.get(id(value)):
            self._surviving.add(origin)
        else:
            origin = self._origin_of_new(place, value, after, is_element=is_element)
        if origin is not None and _is_same(origin.before, after, value):
            self._whole.add(origin)
            return origin.stored
        if origin is not None and not (origin.is_paired and type(origin.before) is type(after)):
            self._rewritten.add(origin)
            origin = None
        origin = origin or Origin(type(after)(), type(after)())
        return self._fields(origin, value, after) if isinstance(after, dict) else self._elements(origin, value, after)

    def _origin_of_new(self, place: Origin | None, value: object, after: Any, *, is_element: bool) -> Origin | None:
        """The origin that an object which the function has made takes: that of its place, or none."""
        kinds = _kinds(value, after)
        if place is not None and place not in self._lookalikes and _may_be_copy(value, place.value):
            if _is_same(place.before, after, value):
                return place
            # A position identifies no object, so its unknown fields must not pass to another one.
            if not (is_element and any(place.with_unknown_fields())):
                self._inherited.add(place)
                if place is not self._document.root:
                    self._new_kinds |= kinds
                return place
        if place is not None:
            self._new_kinds |= _kinds(place.value, place.before)
        self._new_kinds |= kinds
        self._stray_kinds |= kinds
        return None

    def _fields(self, origin: Origin, value: object, after: dict[str, Any]) -> dict[str, object]:
        stored, before, names = origin.stored, origin.before, origin.names
        parts = named_parts(value, after)
        aliases = aliases_of(value) if self._document.uses_aliases else {}
        fields: dict[str, object] = {}
        for name, part in after.items():
            is_same = name in before and _encoded(before[name]) == _encoded(part)
            if name not in names:
                if not is_same:
                    fields[aliases.get(name, [name])[0]] = self.part(None, parts.get(name), part)
            elif is_same and not isinstance(part, CONTAINERS):
                fields[names[name]] = stored[names[name]]
            else:
                fields[names[name]] = self.part(origin.parts.get(name), parts.get(name), part)
        fields |= {name: part for name, part in computed_fields(value).items() if name in stored}
        deleted = {names.get(name) for name in before if name not in after}
        remaining = {name: part for name, part in stored.items() if name not in deleted}
        if is_mapping(value):
            return fields | {name: part for name, part in remaining.items() if name not in fields}
        return remaining | fields

    def _elements(self, origin: Origin, value: object, after: list[Any]) -> list[object]:
        spellings: defaultdict[bytes, deque[object]] = defaultdict(deque)
        if _encoded(origin.stored) != _encoded(origin.before):
            for stored, before in zip(origin.stored, origin.before, strict=True):
                if not isinstance(before, CONTAINERS):
                    spellings[_encoded(before)].append(stored)
        self._lookalikes |= _lookalikes_in(origin)
        elements = []
        for index, (element, part) in enumerate(zip(numbered_parts(value, after), after, strict=True)):
            if isinstance(part, CONTAINERS):
                elements.append(self.part(origin.parts.get(index), element, part, is_element=True))
            else:
                spelt = spellings.get(_encoded(part)) if spellings else None
                elements.append(spelt.popleft() if spelt else part)
        return elements


def _lookalikes_in(origin: Origin) -> set[Origin]:
    """The elements of a list that differ from another one only in unknown fields."""
    if not any(origin.with_unknown_fields()):
        return set()
    groups: defaultdict[bytes, list[Origin]] = defaultdict(list)
    for part in origin.parts.values():
        groups[_encoded(part.before)].append(part)
    lookalikes = set()
    for group in groups.values():
        differs = len(group) > 1 and len({_encoded(part.stored) for part in group}) > 1
        if differs and any(any(part.with_unknown_fields()) for part in group):
            lookalikes.update(group)
    return lookalikes


def _may_be_copy(value: object, original: object) -> bool:
    return type(value) is type(original) or (is_mapping(value) and is_mapping(original))


def _is_same(before: Any, after: Any, value: object) -> bool:
    """Whether the JSON of `value` is as it was. A copy of a set may have another order."""
    if is_set(value) and isinstance(before, list):
        return sorted(map(_encoded, before)) == sorted(map(_encoded, after))
    return _encoded(before) == _encoded(after)


def _kinds(value: object, document: Any) -> set[tuple[type, str]]:
    """What a copy of `value`, whose JSON is `document`, shares with it: its class, and for a dict also some key."""
    if is_mapping(value) and isinstance(document, dict):
        return {(dict, name) for name in document}
    return {(type(value), "")}
