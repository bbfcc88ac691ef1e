"""Every call that writes stores a typed value only if it would read back the same."""

import enum
import secrets
import threading
from collections import Counter
from dataclasses import InitVar, dataclass, field
from datetime import UTC, date, datetime, timedelta, timezone
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest

from retinue.errors import BadRequest

if TYPE_CHECKING:
    from decimal import Decimal

AT = datetime(2030, 1, 2, tzinfo=UTC)


@dataclass
class Price:
    amount: int

    def __post_init__(self):
        self.amount *= 100


@dataclass(eq=False)
class Invitation:
    code: str = field(init=False, compare=False)

    def __post_init__(self):
        self.code = secrets.token_hex()


@dataclass(frozen=True)
class Parcel:
    grams: int


@dataclass(frozen=True)
class InsuredParcel(Parcel):
    worth: int


@dataclass
class User:
    name: str


class Admin(User):
    def __init__(self, name, level):
        super().__init__(name)
        self.level = level


@attrs.define
class Key:
    _secret: str = ""


@dataclass
class Bill:
    total: Decimal


@dataclass
class Login:
    password: InitVar[str]


@dataclass
class Positive:
    number: int

    def __post_init__(self):
        assert self.number > 0


@dataclass
class Guarded:
    def __post_init__(self):
        self.lock = threading.Lock()


class Color(enum.Enum):
    RED = (255, 0, 0)


@dataclass
class Page[T]:
    items: list[T]
    extra: Any = None


def box(annotation, value):
    return msgspec.defstruct("Box", [("part", annotation)])(value)


def no_longer_positive():
    positive = Positive(1)
    positive.number = 0
    return positive


@pytest.mark.parametrize(
    ("value", "cause"),
    [
        (Price(3), "Price.amount would read back with another value, because each read runs `__post_init__`"),
        (Invitation(), "Invitation.code would read back with another value"),
        (box(list[Parcel], [InsuredParcel(1, 2)]), "Box.part.0 would read back as Parcel, not as InsuredParcel"),
        (box(set[Parcel], {InsuredParcel(1, 2)}), "Box.part would read back with another value"),
        (Admin("ada", 3), "Admin.level would not read back: declare it as a field"),
        (Key("x"), "Key._secret would read back with another value"),
        (box(dict, {"salt": b"x"}), "Box.part.salt would read back as str, not as bytes"),
        (box(Any, [AT]), "Box.part.0 would read back as str, not as datetime"),
        (box(dict, {7: "x"}), "Box.part.0.0 would read back as str, not as int"),
        (box(list[int], (1,)), "Box.part would read back as list, not as tuple"),
        (box(list[float | None], [float("inf")]), "Box.part.0 is inf, which JSON lacks"),
        (box(User | Parcel, User("ada")), "Box.part could not be read back .*use only annotations"),
        (box(UUID | str, "x"), "Box.part could not be read back"),
        (box(Counter[str], Counter("a")), "Box.part could not be read back"),
        (box(str, None), "Box.part could not be read back .*Expected `str`, got `null`.*give it a value"),
        (box(date, AT), "Box.part could not be read back"),
        (box(User, User(Path())), "Box.part.name could not be read back .*PosixPath"),
        (Bill(1), "Bill.total could not be read back .*'Decimal' is not defined"),
        (Login("x"), "Login could not be read back .*InitVar"),
        (no_longer_positive(), "Positive could not be read back"),
        (Color.RED, "Color"),
        (AT.replace(tzinfo=timezone(timedelta(seconds=20))), "datetime would read back with another value"),
        (Page([Price(3)]), "amount would read back with another value"),
        (Page([float("nan")]), "Page.items.0 is nan"),
        (Guarded(), "Guarded.lock would not read back: .*private attribute"),
        (Page([], extra=AT), "Page.extra would read back as str"),
    ],
)
def test_a_value_that_would_change_is_refused_by_every_write(client, value, cause):
    for write in (
        lambda: client.put("k", value),
        lambda: client.put("k", [value, value]),
        lambda: client.put("k", {"nested": [value]}, ttl=60),
        lambda: client.batch({"good": 1, "k": value}),
    ):
        with pytest.raises(BadRequest, match=f"key 'k' cannot be stored.*{cause}"):
            write()
    value_type = Page[type(value.items[0])] if isinstance(value, Page) and value.items else type(value)
    with pytest.raises(BadRequest, match=f"key 'k' has returned.*{cause}"):
        client.update("k", lambda _: value, type=value_type)
    assert not client.scan()


def test_a_named_tuple_is_checked_by_its_annotations(client):
    class Row(NamedTuple):
        parcel: Parcel

    client.put("k", Row(Parcel(1)))
    for write in client.put, lambda key, value: client.batch({key: value}):
        with pytest.raises(BadRequest, match=r"Row\.parcel would read back as Parcel"):
            write("k", Row(InsuredParcel(1, 2)))
    assert client.get("k", type=Row).value == Row(Parcel(1))


def test_a_generic_class_does_not_hide_the_serializer_of_a_pydantic_dataclass(client):
    @pydantic.dataclasses.dataclass
    class Text:
        document: pydantic.Json

    client.put("k", Text("[1]"))
    with pytest.raises(BadRequest, match="its Text in another form"):
        client.put("k", Page([Text("[1]")]))


def test_the_upgrade_step_stores_plain_json(client):
    client.put("k", msgspec.to_builtins(Price(3)))
    assert client.get("k").value == {"amount": 300}


@dataclass
class Folder:
    name: str
    folders: list[Folder] = field(default_factory=list)
    size: int = field(init=False)

    def __post_init__(self):
        self.name = self.name.lower()
        self.size = len(self.folders)
        self._lock = threading.Lock()
        for folder in self.folders:
            folder.parent = self

    @cached_property
    def token(self):
        return secrets.token_hex()


@dataclass(eq=False)
class Entity:
    name: str


@dataclass
class Group[T]:
    members: set[T]


class OwnUuid(UUID):
    pass


@pytest.mark.parametrize(
    ("value", "value_type"),
    [
        (Folder("A", [Folder("B")]), Folder),
        (Entity("ada"), Entity),
        (InsuredParcel(1, 2), InsuredParcel),
        (Key(), Key),
        (Page([User("ada")]), Page[User]),
        (Page([{"at": [AT]}]), Page[dict[str, list[datetime]]]),
        (Group({UUID(int=1)}), Group[UUID]),
        (Page([1], extra={"a": [None]}), Page[int]),
    ],
)
def test_a_value_that_returns_is_accepted(client, value, value_type):
    getattr(value, "token", None)
    client.put("k", value)
    client.put("list", [value, value])
    assert repr(client.get("k", type=value_type).value) == repr(value)
    assert repr(client.get("list", type=list[value_type]).value) == repr([value, value])


def test_a_subclass_of_uuid_is_stored_as_a_uuid(client):
    client.put("k", OwnUuid(int=1))
    assert client.get("k", type=UUID).value == UUID(int=1)
