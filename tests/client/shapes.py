"""Random types, each with random values of it and random documents that other programs might store for it."""

import dataclasses
import itertools
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID, uuid4

import attrs
import msgspec
import pydantic
from pydantic.alias_generators import to_camel

AT = datetime(2030, 1, 2, 3, 4, 5, 6, tzinfo=UTC)
KINDS = "dataclass", "attrs", "struct", "model", "pydantic dataclass"
_NUMBERS = itertools.count()


@dataclasses.dataclass
class Leaf:
    annotation: Any
    values: list
    documents: list
    is_safe: bool = True
    """Whether each value reads back the same, so that none may be refused."""

    def value(self, rng):
        return rng.choice(self.values)

    def document(self, rng):
        return rng.choice(self.documents)

    def records(self, value, document):
        return []


LEAVES = [
    Leaf(int, [0, -7, 2**70], [1, 2**70]),
    Leaf(str, ["", "ada", "日本"], ["02134", "{}"]),
    Leaf(bool | None, [True, None], [False, None]),
    Leaf(float, [0.1, 1e300], [9007199254740993, 1, 0.5]),
    Leaf(Decimal, [Decimal("0.10")], [19.99, "1.50", 3]),
    Leaf(datetime, [AT, AT.replace(tzinfo=None)], ["2030-01-02T03:04:05.123456789Z", "2030-01-02T03:04:05+00:00"]),
    Leaf(timedelta, [timedelta(seconds=1.5)], ["PT90S"]),
    Leaf(UUID, [UUID(int=5)], ["ABCDEF00-0000-0000-0000-000000000000"]),
    Leaf(set[int], [{1, 2}, set()], [[2, 1, 1]]),
    Leaf(tuple[int, str], [(1, "a")], [[1, "a"]]),
    Leaf(dict, [{"a": [1, None]}], [{"a": {"b": 1.0}}]),
]
TRAPS = [
    Leaf(Any, [AT, b"x", (1, 2), {7: 1}, {1}, Decimal(1), float("nan"), "text"], [], is_safe=False),
    Leaf(date, [AT, AT.date()], [], is_safe=False),
    Leaf(str, [None, 1, "a"], [], is_safe=False),
    Leaf(UUID | str, [UUID(int=1), str(UUID(int=1))], [], is_safe=False),
    Leaf(list[int], [(1,), {1}, [True], [1]], [], is_safe=False),
    Leaf(bytes, [b"\xff", b"abcd"], [], is_safe=False),
]


class Container:
    """A list or a dict of one shape."""

    def __init__(self, element, kind):
        self.element, self.kind, self.is_safe = element, kind, element.is_safe
        self.annotation = list[element.annotation] if kind is list else dict[str, element.annotation]

    def _filled(self, rng, make):
        elements = [make(rng) for _ in range(rng.randrange(4))]
        return elements if self.kind is list else {f"key{index}": each for index, each in enumerate(elements)}

    def value(self, rng):
        return self._filled(rng, self.element.value)

    def document(self, rng):
        return self._filled(rng, self.element.document)

    def records(self, value, document):
        places = range(len(value)) if self.kind is list else value
        return [found for place in places for found in self.element.records(value[place], document[place])]


class Record:
    """A class with the fields `parts`, a counter `visit_count`, and a field `has_default` that documents may lack."""

    def __init__(self, kind, parts, *, is_camel, trap):
        self.kind, self.parts, self.trap = kind, parts, trap
        self.spell = to_camel if is_camel and kind in ("struct", "model", "pydantic dataclass") else str
        self.is_safe = trap is None and all(part.is_safe for part in parts.values())
        annotations = {name: part.annotation for name, part in parts.items()} | {"visit_count": int}
        self.annotation = self._class(annotations | {"has_default": int})

    def _class(self, annotations):
        name, namespace = f"Record{next(_NUMBERS)}", {"__annotations__": annotations, "has_default": 0}
        if self.trap in ("scales", "draws"):
            hook = {"attrs": "__attrs_post_init__", "model": "model_post_init"}.get(self.kind, "__post_init__")
            namespace[hook] = _scale if self.trap == "scales" else _draw
        config = pydantic.ConfigDict(alias_generator=self.spell, validate_by_name=True)
        if self.kind == "model":
            return type(name, (pydantic.BaseModel,), namespace | {"model_config": config, "__module__": __name__})
        if self.kind == "struct":
            return type(msgspec.Struct)(name, (msgspec.Struct,), namespace, rename=self.spell)
        if self.kind == "pydantic dataclass":
            return pydantic.dataclasses.dataclass(type(name, (), namespace), config=config)
        return (attrs.define if self.kind == "attrs" else dataclasses.dataclass)(type(name, (), namespace))

    def value(self, rng):
        record_type = self.annotation
        if self.trap == "subclass":
            record_type = type(record_type)("Subclass", (record_type,), {"__module__": __name__})
        return record_type(visit_count=rng.randrange(9), **{name: part.value(rng) for name, part in self.parts.items()})

    def document(self, rng):
        fields = {name: part.document(rng) for name, part in self.parts.items()} | {"visit_count": rng.randrange(9)}
        fields |= rng.choice([{}, {"has_default": 0}, {"has_default": 5}])
        items = [(self.spell(name), part) for name, part in fields.items()]
        items += rng.choice([[], [("unknown", {"id": rng.random()})]])
        return dict(rng.sample(items, len(items)))

    def records(self, value, document):
        """Each record in a value, with its shape and the part of `document` that it was read from."""
        found = [(self, value, document)]
        for name, part in self.parts.items():
            found += part.records(getattr(value, name), document[self.spell(name)])
        return found


def _scale(record, _context=None):
    record.visit_count *= 100


def _draw(record, _context=None):
    record.has_default = uuid4().int


def random_record(rng, *, has_traps, depth=2, kinds=None):
    """A class with random fields. pydantic supports no struct or attrs class, so these do not meet its classes."""
    kinds = kinds or rng.choice([KINDS[:3], ("dataclass", *KINDS[3:])])
    parts = {}
    for number in range(rng.randrange(1, 4)):
        if depth and rng.random() < 0.5:
            part = random_record(rng, has_traps=has_traps, depth=depth - 1, kinds=kinds)
        else:
            part = rng.choice(TRAPS if has_traps and rng.random() < 0.15 else LEAVES)
        parts[f"the_part_{'abc'[number]}"] = Container(part, rng.choice([list, dict])) if rng.random() < 0.4 else part
    trap = rng.choice(["scales", "draws", "subclass"]) if has_traps and rng.random() < 0.15 else None
    return Record(rng.choice(kinds), parts, is_camel=rng.random() < 0.5, trap=trap)
