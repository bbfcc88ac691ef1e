"""Which part of a stored JSON document each object of a typed value was read from, and what its type has left out."""

from collections.abc import Container, Iterator
from dataclasses import dataclass, field
from typing import Any

from retinue.client.parts import (
    aliases_of,
    computed_fields,
    factory_fields,
    is_mapping,
    is_record,
    is_set,
    named_parts,
    numbered_parts,
    objects_in,
)

CONTAINERS = (dict, list)
"""The types of JSON that have parts."""


@dataclass(eq=False, slots=True)
class Origin:
    """A JSON object or array of the stored document, and what was read from it."""

    stored: Any
    before: Any
    """The JSON of `value` before the function has got it."""
    value: object = None
    """The object that was read; `None` if a serializer hides it."""
    parts: dict[str | int, Origin] = field(default_factory=dict)
    """The origins of the objects and arrays in `before`, by name or position."""
    names: dict[str, str] = field(default_factory=dict)
    """The name in `stored` of each field that is stored."""
    unknown: str = ""
    """The path of a stored field that `value` itself lacks, if there is one."""
    is_paired: bool = True
    """Whether it is known which stored part has become which part of `value`."""

    def with_unknown_fields(self, whole: Container[Origin] = ()) -> Iterator[Origin]:
        """Those of this origin and its parts that have an unknown field, but none within one that is kept `whole`."""
        if self not in whole:
            if self.unknown:
                yield self
            for part in self.parts.values():
                yield from part.with_unknown_fields(whole)


class StoredDocument:
    """A stored JSON object or array, the typed `value` that was read from it, and that value's JSON `before`.

    Create it before the function gets the value. `stored` must share no part with the value. With `pairs_lists`,
    the elements of a list are taken to be in their stored order.
    """

    def __init__(self, stored: object, value: object, before: object, *, pairs_lists: bool) -> None:
        self._pairs_lists = pairs_lists
        self.origins: dict[int, Origin] = {}
        """The origin of each object of the value, by its `id`."""
        self.uses_aliases = False
        self.root = self._trace(stored, value, before, "$")

    def forget_defaults(self) -> None:
        """Let each field count as changed that is absent or null in the stored document."""
        for origin in self.origins.values():
            if origin.is_paired and isinstance(origin.before, dict):
                for name in list(origin.before):
                    if name not in origin.names or origin.stored[origin.names[name]] is None:
                        del origin.before[name]

    def _trace(self, stored: Any, value: object, before: Any, path: str) -> Origin:
        origin = Origin(stored, before, value)
        if value is not None and not (isinstance(value, tuple) and not value):  # All empty tuples are one object.
            self.origins[id(value)] = origin
        are_lists = isinstance(stored, list) and isinstance(before, list) and not is_set(value)
        if isinstance(stored, dict) and isinstance(before, dict):
            self._trace_fields(origin, path)
        elif are_lists and len(stored) == len(before) and self._pairs_lists:
            for index, element in enumerate(numbered_parts(value, before)):
                if isinstance(before[index], CONTAINERS):
                    origin.parts[index] = self._trace(stored[index], element, before[index], f"{path}.{index}")
        else:
            self._trace_unpaired(origin, path)
        return origin

    def _trace_unpaired(self, origin: Origin, path: str) -> None:
        """Look for unknown fields in a set, or in any other part whose elements cannot be paired."""
        origin.is_paired = False
        aliases = [item for part in objects_in(origin.value) for item in aliases_of(part).items()]
        names = {alias: name for name, choices in aliases for alias in choices}
        self.uses_aliases |= _paths_in(origin.stored, names) != _paths_in(origin.stored, {})
        if unknown := _paths_in(origin.stored, names) - _paths_in(origin.before, names):
            origin.unknown = path + min(unknown)
        elif is_record(origin.value) and isinstance(origin.stored, list) and len(origin.stored) > len(origin.before):
            origin.unknown = f"{path}.{len(origin.before)}"  # This record is stored as an array.

    def _trace_fields(self, origin: Origin, path: str) -> None:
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
        for name in factory_fields(origin.value):
            if name in before and name not in names and _may_be_drawn(parts.get(name), before[name]):
                del before[name]  # The next read may get another id or time, so it must count as changed.
        for name, part in before.items():
            if isinstance(part, CONTAINERS) and name in names:
                origin.parts[name] = self._trace(stored[names[name]], parts.get(name), part, f"{path}.{names[name]}")


def _may_be_drawn(default: object, document: object) -> bool:
    """Whether the result of a factory, whose JSON is `document`, is a single value, or has factories of its own."""
    return not isinstance(document, CONTAINERS) or any(map(factory_fields, objects_in(default)))


def _paths_in(document: object, names: dict[str, str]) -> set[str]:
    """The paths of all fields of a JSON value, with `*` for any position, and with `names` in place of aliases."""
    if isinstance(document, list):
        return {f".*{path}" for part in document for path in _paths_in(part, names)}
    if not isinstance(document, dict):
        return set()
    return {
        f".{names.get(name, name)}{path}" for name, part in document.items() for path in ("", *_paths_in(part, names))
    }
