"""An `update` with `type` writes only what its function has changed."""

import copy
import json
from collections import OrderedDict, deque
from dataclasses import dataclass, field, replace
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any, TypedDict
from uuid import UUID, uuid4

import attrs
import msgspec
import pydantic
import pytest
from pydantic.alias_generators import to_camel

from retinue.errors import BadRequest, WrongType

NANOSECONDS = "2030-01-02T03:04:05.123456789Z"


@dataclass
class Line:
    sku: str
    count: int = 1


@dataclass
class Order:
    lines: list[Line] = field(default_factory=list)
    shipped: list[Line] = field(default_factory=list)
    gift: Line | None = None


@dataclass(frozen=True)
class Tag:
    name: str
    parent: Tag | None = None


@dataclass
class SortedTags:
    tags: list[Tag]

    def __post_init__(self):
        self.tags.sort(key=lambda tag: tag.name)


class Pair(msgspec.Struct, array_like=True, tag=True):
    left: int


class Sparse(msgspec.Struct, omit_defaults=True, rename="camel", tag=True):
    page_size: int = 0


class Other(msgspec.Struct, tag=True):
    pass


class Named(TypedDict):
    name: str


class Profile(pydantic.BaseModel, alias_generator=to_camel, validate_by_name=True):
    user_name: str
    visit_count: int = 0
    old_friends: list[Profile] = []


class CamelTag(pydantic.BaseModel, alias_generator=to_camel, frozen=True):
    tag_name: str


def updated(client, stored, value_type, function):
    """The JSON after an update, whose result must be what a read gives."""
    client.put("k", stored)
    assert client.update("k", function, type=value_type) == client.get("k", type=value_type).value
    return client.get("k").value


def in_place(change):
    def function(value):
        change(value)
        return value

    return function


# --- what the function has not touched ---


@pytest.mark.parametrize(
    ("annotation", "stored"),
    [
        (Line, {"sku": "a", "color": "red"}),
        (list[Line], [{"sku": "a", "color": "red"}]),
        (dict[int, Line], {"7": {"sku": "a", "color": "red"}}),
        (Named, {"name": "ada", "age": 3}),
        (Pair, ["Pair", 1, 2]),
        (set[Tag], [{"name": "a"}, {"name": "a", "color": "red"}]),
        (set[str], ["b", "a", "a"]),
        (SortedTags, {"tags": [{"name": "b", "parent": {"name": "a"}}, {"name": "a"}]}),
        (list[Sparse], [{"type": "Sparse", "pageSize": 0}]),
        (dict[datetime, int], {NANOSECONDS: 1}),
        (datetime, NANOSECONDS),
        (Decimal, 19.99),
        (float, 9007199254740993),
        (Profile, {"userName": "ada", "visitCount": "02134"}),
        (pydantic.RootModel[deque[Profile]], [{"user_name": "ada", "age": 3}]),
        (str, "[[1, 2]]"),
    ],
)
def test_an_untouched_part_keeps_its_stored_form(client, annotation, stored):
    assert updated(client, stored, annotation, lambda same: same) == stored
    document_type = msgspec.defstruct("Document", [("part", annotation), ("visits", int), ("absent", int, 0)])
    for visit in in_place(lambda it: setattr(it, "visits", 2)), lambda it: copy.replace(copy.deepcopy(it), visits=2):
        after = updated(client, {"new": None, "part": stored, "visits": 1}, document_type, visit)
        assert json.dumps(after) == json.dumps({"new": None, "part": stored, "visits": 2})


@pytest.mark.parametrize("form", [str, lambda text: text.encode()])
def test_json_that_a_redis_client_has_stored_stays_text_with_all_its_digits(client, form):
    text = '{"sku":"a","count":1,"price":12345678901234567.890}'
    assert updated(client, form(text), Line, lambda line: replace(line, count=2)) == form(text.replace(":1,", ":2,"))


@pytest.mark.parametrize(
    ("define", "default"),
    [
        (dataclass, lambda factory: field(default_factory=factory)),
        (attrs.define, attrs.Factory),
        (pydantic.dataclasses.dataclass, lambda factory: pydantic.Field(default_factory=factory)),
        (None, lambda factory: msgspec.field(default_factory=factory)),
    ],
)
def test_a_default_that_may_differ_in_the_next_read_is_stored(client, define, default):
    class Visit(*[] if define else [msgspec.Struct]):
        id: UUID = default(uuid4)
        day: str = default(lambda: "today")
        pages: list[str] = default(list)

    assert updated(client, {"x": 1}, define(Visit) if define else Visit, lambda same: same).keys() == {"x", "id", "day"}


def test_a_default_that_its_class_fills_in_is_stored_if_it_would_change(client):
    @dataclass
    class Account:
        balance: int
        opening: int | None = None

        def __post_init__(self):
            self.opening = self.opening or self.balance

    def pay(accounts):
        accounts[0].balance = 4
        return accounts

    for stored in {"balance": 5, "x": 1}, {"balance": 5, "x": 1, "opening": None}:
        assert updated(client, [stored], list[Account], pay) == [{"balance": 4, "x": 1, "opening": 5}]


def test_a_default_with_factories_of_its_own_is_stored(client):
    class Stamp(pydantic.BaseModel):
        day: str = pydantic.Field(default_factory=lambda: "today")

    class Page(pydantic.BaseModel):
        stamp: Stamp = pydantic.Field(default_factory=Stamp)
        views: int = 0

    assert updated(client, {}, Page, lambda same: same) == {"stamp": {"day": "today"}}


def test_empty_tuples_keep_their_own_stored_forms(client):
    class Pairs(pydantic.BaseModel):
        left: tuple[int, ...]
        right: Annotated[tuple[int, ...], pydantic.BeforeValidator(lambda given: given or [])]
        count: int

    stored = {"left": [], "right": None, "count": 0}
    assert updated(client, stored, Pairs, in_place(lambda it: setattr(it, "count", 1))) == stored | {"count": 1}


def test_a_secret_that_the_function_leaves_alone_stays(client):
    class Account(pydantic.BaseModel):
        password: pydantic.SecretStr
        visits: int

    stored = {"password": "x", "visits": 1}
    assert updated(client, stored, Account, in_place(lambda it: setattr(it, "visits", 2))) == stored | {"visits": 2}
    with pytest.raises(BadRequest, match=r"Account\.password would read back"):
        client.update("k", lambda _: Account(password="y", visits=2), type=Account)


# --- what it has changed ---

A, B = {"sku": "a", "color": "red"}, {"sku": "b", "color": "blue"}
NEW = {"sku": "new", "count": 1}


def last_used_x(lines):
    ordered = OrderedDict(lines)
    ordered.move_to_end("x")
    ordered["x"].count = 2
    return ordered


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda order: order.lines.append(Line("new")), {"lines": [A, B, NEW]}),
        (lambda order: order.lines.insert(0, Line("new")), {"lines": [NEW, A, B]}),
        (lambda order: order.lines.pop(0), {"lines": [B]}),
        (lambda order: order.lines.reverse(), {"lines": [B, A]}),
        (lambda order: setattr(order.lines[1], "count", 2), {"lines": [A, B | {"count": 2}]}),
        (lambda order: setattr(order.lines[0], "sku", "b"), {"lines": [A | {"sku": "b"}, B]}),
        (lambda order: setattr(order, "lines", [*copy.deepcopy(order.lines), Line("new")]), {"lines": [A, B, NEW]}),
        (lambda order: order.shipped.append(order.lines.pop()), {"lines": [A], "shipped": [B]}),
        (lambda order: setattr(order, "gift", order.lines.pop(0)), {"lines": [B], "gift": A}),
        (
            lambda order: (order.shipped.append(order.lines.pop()), order.lines.append(Line("new"))),
            {"lines": [A, NEW], "shipped": [B]},
        ),
    ],
)
def test_an_element_of_a_list_takes_its_unknown_fields_along(client, change, expected):
    assert updated(client, {"lines": [A, B]}, Order, in_place(change)) == expected


def test_elements_that_differ_only_in_unknown_fields_are_told_apart(client):
    assert updated(client, [A, A | {"color": "blue"}], list[Line], lambda lines: lines[1:]) == [A | {"color": "blue"}]


@pytest.mark.parametrize(
    ("stored", "value_type", "function", "path"),
    [
        ([A], list[Line], lambda lines: [replace(lines[0], count=2)], "0.color"),
        ([A], list[Line], lambda _: [Line("other")], "0.color"),
        ([{"sku": "x"}, A], list[Line], lambda lines: [replace(lines[1], count=2)], "1.color"),
        ([A, A | {"color": "blue"}], list[Line], lambda lines: [replace(lines[1])], "0.color"),
        ([{"sku": "a"}, {"sku": "a", "x": 1}], list[Line], lambda lines: [replace(lines[1])], "1.x"),
        ([{"gift": A}], list[Order], lambda _: [Order(gift=Line("other"))], "0.gift.color"),
        ([{"name": "a", "color": "red"}], set[Tag], lambda _: {Tag("b")}, r"\*.color"),
        ([{"name": "a", "parent": None, "x": 1}], set[Tag], lambda _: set(), r"\*.x"),
        (["Pair", 1, 2], Pair, lambda _: Pair(5), "2"),
        ({"lines": [A]}, Order, lambda it: Order(shipped=[replace(it.lines[0])]), "lines.0.color"),
        ({"lines": [B], "gift": A}, Order, lambda it: Order(gift=replace(it.lines[0])), "lines.0.color"),
        ({"gift": A}, Order, lambda it: Order([it.gift], gift=Line("new")), "gift.color"),
        ({"gift": A}, Order, lambda it: Order([replace(it.gift)], gift=Line("new")), "gift.color"),
        ({"type": "Sparse", "x": 1}, Sparse | Other, lambda _: Other(), "x"),
        ([{"type": "Sparse", "x": 1}], list[Sparse | Other], lambda _: [Other()], "0.x"),
        ([{"type": "Sparse", "x": x} for x in (1, 2)], list[Sparse | Other], lambda _: [Other(), Other()], "0.x"),
        ({"x": A}, dict[str, Line], lambda it: {"z": replace(it["x"], sku="z")}, "x.color"),
        ([{"name": "a", "age": 3}], list[Named], lambda it: [it[0] | {"name": "b"}], "0.age"),
    ],
)
def test_an_update_does_not_guess_whether_a_new_object_is_a_copy(client, stored, value_type, function, path):
    client.put("k", stored)
    with pytest.raises(WrongType, match=rf"'k' has the field `\$\.{path}`.*in place"):
        client.update("k", function, type=value_type)
    assert client.get("k").value == stored


@pytest.mark.parametrize(
    ("stored", "value_type", "function", "expected"),
    [
        ({"gift": A}, Order, lambda it: replace(it, gift=replace(it.gift, count=2)), {"gift": A | {"count": 2}}),
        ({"gift": A}, Order, lambda it: replace(it, gift=None), {"gift": None}),
        ([{"gift": A}], list[Order], lambda it: [replace(it[0], lines=[])], [{"gift": A}]),
        ([A, A, B], list[Line], lambda it: [*map(replace, it), Line("c")], [A, A, B, {"sku": "c", "count": 1}]),
        ([{"sku": "a"}], list[Line], lambda it: [replace(it[0], sku="b")], [{"sku": "b"}]),
        ({"x": A, "y": B}, dict[str, Line], lambda it: {"z": it["y"]}, {"z": B}),
        ({"x": A, "y": B}, dict[str, Line], lambda it: dict(reversed(it.items())), {"y": B, "x": A}),
        ({NANOSECONDS: 1}, dict[datetime, int], lambda it: dict.fromkeys(it, 2), {NANOSECONDS: 2}),
        ({"name": "a", "age": 3}, Named, lambda it: it | {"name": "b"}, {"name": "b", "age": 3}),
        ([1.5, 19.99], list[Decimal], lambda it: [*it[1:], Decimal(2)], [19.99, "2"]),
        (
            {"x": {"name": "a", "age": 3}, "y": {"name": "b"}},
            dict[str, Named],
            lambda it: {"y": it["y"]},
            {"y": {"name": "b"}},
        ),
        ({"x": A, "y": B}, dict[str, Line], last_used_x, {"x": A | {"count": 2}, "y": B}),
        (
            {"tags": [{"name": "b"}, {"name": "a"}], "x": 1},
            SortedTags,
            in_place(lambda it: it.tags.pop(0)),
            {"tags": [{"name": "b", "parent": None}], "x": 1},
        ),
        ([{"tagName": "a"}], set[CamelTag], lambda _: {CamelTag(tagName="b")}, [{"tagName": "b"}]),
        ([3, 1, 2], set[int], lambda it: it - {1, 2}, [3]),
        ({"type": "Sparse", "pageSize": 5, "x": 1}, Sparse, lambda _: Sparse(), {"type": "Sparse", "x": 1}),
        ({"type": "Sparse", "pageSize": 5}, Sparse | Other, lambda _: Other(), {"type": "Other"}),
        ({"a": 1, "b": 1.0}, dict[str, Any], lambda it: it | {"a": True}, {"a": True, "b": 1.0}),
        ({"a": {"b": 1}}, dict, in_place(lambda it: it["a"].update(b=2)), {"a": {"b": 2}}),
        ("3", int, lambda it: it + 1, 4),
        (b"a", bytes, lambda it: it + b"\xff", b"a\xff"),
    ],
)
def test_a_change_is_written(client, stored, value_type, function, expected):
    assert repr(updated(client, stored, value_type, function)) == repr(expected)


def test_a_list_that_its_class_has_sorted_loses_no_unknown_field(client):
    client.put("k", stored := {"tags": [{"name": "b", "x": 1}, {"name": "a"}]})
    with pytest.raises(BadRequest, match=r"SortedTags\.tags\.0\.name would read back"):
        client.update("k", in_place(lambda it: it.tags.pop(0)), type=SortedTags)
    assert client.get("k").value == stored


def test_a_model_keeps_the_names_under_which_it_is_stored(client):
    def befriend(profile):
        profile.user_name = "bob"
        profile.old_friends.append(Profile(user_name="eve"))
        return profile

    assert updated(client, [{"userName": "ada"}], list[Profile], lambda it: [befriend(it[0])]) == [
        {"userName": "bob", "oldFriends": [{"userName": "eve", "visitCount": 0, "oldFriends": []}]}
    ]
    assert updated(client, {"user_name": "ada"}, Profile, befriend) == {
        "user_name": "bob",
        "old_friends": [{"user_name": "eve", "visit_count": 0, "old_friends": []}],
    }


def test_a_stored_computed_field_follows_its_model(client):
    class User(pydantic.BaseModel):
        name: str = pydantic.Field(validation_alias=pydantic.AliasChoices("userName", "login"))

        @pydantic.computed_field
        def initial(self) -> str:
            return self.name[0]

    def rename(_):
        return User(login="bob")

    assert updated(client, {"login": "ada", "initial": "a"}, User, rename) == {"login": "bob", "initial": "b"}
    assert updated(client, {"login": "ada"}, User, rename) == {"login": "bob"}


def test_a_stored_computed_field_follows_its_dataclass(client):
    @pydantic.dataclasses.dataclass
    class Square:
        side: int

        @pydantic.computed_field
        def area(self) -> int:
            return self.side**2

    assert updated(client, {"side": 1, "area": 1}, Square, lambda _: Square(3)) == {"side": 3, "area": 9}


# --- results that do not fit ---


@dataclass
class GiftLine(Line):
    wrapping: str = "paper"


@pytest.mark.parametrize(
    ("result", "value_type", "cause"),
    [
        ("2", int, "would read back as int, not as str"),
        (GiftLine("a"), Line, "would read back as Line, not as GiftLine"),
        ({"name": "a", "age": 3}, Named, r"dict\.age would not read back"),
        (Line("a", "many"), Line, r"Line\.count could not be read back"),
        (object(), Line, "an object of type object"),
    ],
)
def test_a_result_that_its_type_would_not_give_back_is_refused(client, result, value_type, cause):
    with pytest.raises(BadRequest, match=f"key 'k' has returned a value that does not fit its type.*{cause}"):
        client.update("k", lambda _: result, type=value_type)
    assert client.get("k") is None
