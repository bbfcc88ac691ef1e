"""The keys and values of a row, which its seed determines."""

import random
from dataclasses import dataclass
from functools import cached_property
from typing import Any

VALUE_BYTES = 100
_RECORD_BYTES = 60


@dataclass
class Product:
    """A record of `Data.document` as a typed value."""

    id: int
    name: str
    tags: list[str]
    price: float


class Data:
    """`size` items, which are keys or the elements of a collection, or else one value of `size` bytes."""

    def __init__(self, seed: int, size: int) -> None:
        self.size = size
        self._rng = random.Random(seed)
        self.prefix = f"{self._rng.randbytes(3).hex()}:"
        self.pattern = f"{self.prefix}*"
        self.value = self._rng.randbytes(VALUE_BYTES // 2).hex()
        self._drawn = 0

    def name(self, number: int) -> str:
        """The name of an item, which has 16 bytes."""
        return f"{self.prefix}{number:09}"

    def draw(self, count: int) -> list[Operation]:
        """The arguments of the next operations."""
        first, self._drawn = self._drawn, self._drawn + count
        return [Operation(self, self._rng.randrange(self.size), serial) for serial in range(first, self._drawn)]

    @cached_property
    def names(self) -> list[str]:
        """The names of all items."""
        return [self.name(number) for number in range(self.size)]

    @cached_property
    def items(self) -> dict[str, str]:
        """All items with their values."""
        return {name: name + self.value[len(name) :] for name in self.names}

    @cached_property
    def pairs(self) -> list[str]:
        """Names and values in turns, as `MSET` takes them."""
        return [word for item in self.items.items() for word in item]

    @cached_property
    def scored(self) -> list[object]:
        """Scores and names in turns, as `ZADD` takes them."""
        scores = random.Random(self.prefix).sample(range(self.size), self.size)
        return [word for pair in zip(scores, self.names, strict=True) for word in pair]

    @cached_property
    def binary(self) -> bytes:
        """A value of this size that is not UTF-8."""
        return b"\xff" + random.Random(self.prefix).randbytes(self.size - 1)

    @cached_property
    def text(self) -> str:
        """A text of this size."""
        return self.binary.hex()[: self.size]

    @cached_property
    def document(self) -> list[dict[str, Any]]:
        """A value whose JSON has about this size."""
        numbers = range(max(1, self.size // _RECORD_BYTES))
        return [{"id": n, "name": f"{self.prefix}{n}", "tags": ["a", "b"], "price": n / 4} for n in numbers]

    @cached_property
    def products(self) -> list[Product]:
        """The document as dataclasses."""
        return [Product(**record) for record in self.document]


class Operation:
    """The arguments of one operation: a stored item, chosen at random, and an item that is not stored yet."""

    def __init__(self, data: Data, number: int, serial: int) -> None:
        self.data = data
        self.number, self.name = number, data.name(number)
        self.new_number, self.new_name = data.size + serial + 1, data.name(data.size + serial)
        self.serial = serial + 1
        """It counts the operations of the row from 1."""
