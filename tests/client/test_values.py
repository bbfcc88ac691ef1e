"""Typed values: what `put` takes, and what `get` returns with `type`."""

import enum
import json
from contextlib import closing
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import cached_property
from typing import Annotated, Any
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

from retinue.errors import BadRequest, WrongType
from tests.server.resp.serving import Raw

AT = datetime(2030, 1, 2, 3, 4, 5, 6, tzinfo=UTC)


class Plan(enum.Enum):
    FREE = "free"


@dataclass
class Session:
    user: str
    visits: int = 0
    since: datetime = AT
    salt: bytes = b"\xff"
    limits: dict[UUID, Decimal] = field(default_factory=lambda: {UUID(int=1): Decimal("0.10")})


class Point(msgspec.Struct, rename="upper"):
    x: float
    plan: Plan


@pytest.mark.parametrize(
    ("value", "value_type"),
    [
        (Session("ada"), Session),
        ([Session("ada")], list[Session]),
        ({7: Point(1.5, Plan.FREE)}, dict[int, Point]),
        ({UUID(int=1): Point(0.5, Plan.FREE)}, dict[UUID, Point]),
        ({date(2030, 1, 2): [{Plan.FREE: Session("ada")}]}, dict[date, list[dict[Plan, Session]]]),
        (AT, datetime),
        (AT.replace(tzinfo=None), datetime),
        (date(2030, 1, 2), date),
        (timedelta(seconds=1.5), timedelta),
        (UUID(int=5), UUID),
        (Decimal("1.10"), Decimal),
        ({1, 2}, set[int]),
        ("12", str),
        (b"abcd", bytes),
        (2**80, int),
        (None, int | None),
    ],
)
def test_a_value_returns_with_its_type(client, value, value_type):
    client.put("put", value)
    client.batch({"batch": value}, ttl=600)
    for item in client.get("put", type=value_type), *client.get_many(["batch"], type=value_type):
        assert repr(item.value) == repr(value)
    assert client.get("absent", type=value_type) is None


def test_a_typed_value_is_plain_json_and_can_be_updated(client):
    client.put("s", Session("ada"))
    assert client.update("s", lambda session: replace(session, visits=1), type=Session) == Session("ada", 1)
    with pytest.raises(BadRequest, match="pass its `type`"):
        client.update("new", lambda session: session or Session("ada"))
    assert client.get("s").value["since"] == "2030-01-02T03:04:05.000006Z"


def test_what_redis_clients_store_is_converted(leader, client):
    with closing(Raw(leader.resp.port)) as redis:
        redis("MSET", "number", "3", "json", '{"user": "ada"}', "exact", "12345678901234567.89")
        redis("HSET", "hash", "user", "ada", "visits", "2")
    assert client.get("number", type=int).value == 3
    assert client.get("exact", type=Decimal | None).value == Decimal("12345678901234567.89")
    assert client.get("json", type=Session).value == Session("ada")
    assert client.get("hash", type=Session).value == Session("ada", 2)


def test_text_is_never_taken_for_base64(leader, client):
    with closing(Raw(leader.resp.port)) as redis:
        redis("SET", "text", "abcd")
        redis("RPUSH", "list", "abcd", b"\xff")
        redis("HSET", "hash", "user", "ada", "salt", "abcd")
    for value_type in bytes, bytes | None, bytearray:
        assert client.get("text", type=value_type).value == b"abcd"
    assert client.get("list", type=list[bytes]).value == [b"abcd", b"\xff"]
    assert client.get("hash", type=dict[str, bytes]).value == {"user": b"ada", "salt": b"abcd"}
    with pytest.raises(WrongType, match="all as bytes"):
        client.get("hash", type=Session)


@dataclass
class Team:
    lead: Session
    members: list[Session]
    scores: dict[str, int]


@pytest.mark.parametrize("value_type", [Raw, "int", Session | Team, list[Raw]])
def test_an_unsupported_type_names_the_key(client, value_type):
    client.put("k", [{}])
    with pytest.raises(BadRequest, match="'k' cannot be read as"):
        client.get("k", type=value_type)


@pytest.mark.parametrize(
    ("value", "value_type", "cause"),
    [
        ({"user": "ada", "visits": "many"}, Session, r"Session.*\$\.visits"),
        ('{"user": 1}', Session, r"\$\.user"),
        ([{}], list[Session], r"field `user`.*\$\[0\]"),
        ("text", int, "Expected `int`, got `str`"),
        (True, int, "got `bool`"),
        (1.5, int, "got `float`"),
        (b"\xff", str, "got `bytes`"),
        ({}, bytes, "got `object`"),
        ("ada@example.info", UUID, "Invalid UUID"),  # as many bytes as a UUID
    ],
)
def test_a_value_that_does_not_fit_names_the_key_and_the_field(client, value, value_type, cause):
    client.put("the/key", value)
    with pytest.raises(WrongType, match=f"'the/key'.*{cause}") as failed:
        client.get("the/key", type=value_type)
    assert failed.value.fields["key"] == "the/key"


@pytest.mark.parametrize(
    "value", [object(), Session, {"a": b"x"}, {b"x"}, {b"x": 1}, Point(float("nan"), Plan.FREE), [print]]
)
def test_a_value_that_would_not_return_is_refused(client, value):
    for write in lambda: client.put("k", value), lambda: client.batch({"good": 1, "k": value}):
        with pytest.raises(BadRequest, match="key 'k' cannot be stored"):
            write()


@pytest.mark.full
def test_a_pydantic_model_returns_whole(client):
    class User(pydantic.BaseModel, strict=True, extra="forbid"):
        name: str = pydantic.Field(alias="userName")
        city: str = pydantic.Field("nowhere", serialization_alias="town")
        since: datetime
        home: pydantic.AnyUrl

        @pydantic.computed_field
        def initial(self) -> str:
            return self.name[0]

    user = User(userName="ada", city="London", since=AT, home=pydantic.AnyUrl("https://example.org"))
    client.put("users", {"first": user})
    assert client.get("users", type=dict[str, User]).value == {"first": user}
    client.put("user", {**client.get("users").value["first"], "since": "private text"})
    with pytest.raises(WrongType, match=r"'user'.*User.*\$\.since") as failed:
        client.get("user", type=User)
    assert "private" not in str(failed.value)


@pytest.mark.full
def test_a_pydantic_model_that_would_lose_a_field_is_refused(client):
    class Account(pydantic.BaseModel):
        password: pydantic.SecretStr | None = None
        note: str = ""
        hidden: str = pydantic.Field("", exclude=True)
        doubled: Annotated[int, pydantic.AfterValidator(lambda number: 2 * number)] = 0
        anything: Any = None

    for name, value in {"password": "secret", "hidden": "x", "doubled": 1, "anything": AT}.items():
        with pytest.raises(BadRequest, match=f"Account.{name} would read back"):
            client.put("k", Account(**{name: value}))
    client.put("k", Account(note="*" * 20))


@pytest.mark.full
@pytest.mark.parametrize("place", ["alone", "list", "dataclass", "alias", "text"])
def test_pydantic_validates_its_dataclass_in_any_place(client, place):
    @pydantic.dataclasses.dataclass
    class User:
        age: int = pydantic.Field(default=0, ge=0)
        tags: list[str] = pydantic.Field(default_factory=list)

    @dataclass
    class Owned:
        owner: User | None

    type Users = list[User]
    value_type, wrap, unwrap = {
        "alone": (User, lambda user: user, lambda user: user),
        "list": (list[User], lambda user: [user], lambda users: users[0]),
        "dataclass": (Owned, lambda user: {"owner": user}, lambda owned: owned.owner),
        "alias": (Users, lambda user: [user], lambda users: users[0]),
        "text": (User, json.dumps, lambda user: user),
    }[place]
    client.put("k", wrap({"age": 3}))
    assert unwrap(client.get("k", type=value_type).value) == User(3, [])
    client.put("k", wrap({"age": -5}))
    with pytest.raises(WrongType, match=r"greater than or equal to 0.*\.age"):
        client.get("k", type=value_type)


@pytest.mark.full
def test_a_pydantic_dataclass_is_written_by_pydantic_or_refused(client):
    @pydantic.dataclasses.dataclass(config={"ser_json_bytes": "base64", "val_json_bytes": "base64"})
    class Site:
        url: pydantic.AnyUrl
        salt: bytes

    class Outer(msgspec.Struct):
        site: Site

    site = Site("https://example.org", b"\xff\xfe")
    for stored in site, {"url": "https://example.org", "salt": msgspec.to_builtins(site.salt)}:
        client.put("k", stored)
        assert client.get("k", type=Site).value == site
    for call in lambda: client.put("k", Outer(site)), lambda: client.get("k", type=Outer):
        with pytest.raises(BadRequest, match="pydantic must support all its parts"):
            call()


@pytest.mark.full
def test_pydantic_never_takes_stored_base64_for_the_bytes_themselves(client):
    @pydantic.dataclasses.dataclass
    class Token:
        data: bytes

    @pydantic.dataclasses.dataclass
    class Empty:
        pass

    @dataclass
    class Outer:
        data: bytes
        empty: Empty | None = None

    client.put("k", {"data": msgspec.to_builtins(b"abc")})
    for value_type in Token, Outer:
        with pytest.raises(BadRequest, match=r'val_json_bytes to "base64"\.$'):
            client.get("k", type=value_type)
        with pytest.raises(BadRequest, match=r'val_json_bytes to "base64"\.$'):
            client.put("k", value_type(b"abc"))


@pytest.mark.full
def test_only_the_data_of_a_model_must_read_back(client):
    class Visit(pydantic.BaseModel):
        at: datetime
        _id: UUID = pydantic.PrivateAttr(default_factory=uuid4)

        @cached_property
        def year(self):
            return self.at.year

    class Log(pydantic.BaseModel):
        visits: list[Visit]

    log = Log(visits=[Visit(at=datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")))])
    assert log.visits[0].year == 2030
    client.put("k", log)
    assert client.get("k", type=Log).value.visits[0].at == datetime(2030, 10, 27, 1, 30, tzinfo=UTC)
