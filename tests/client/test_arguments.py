"""Client arguments of a similar type are converted, or refused before anything is sent."""

import enum
import math
import uuid
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import date, timedelta
from pathlib import PurePosixPath

import pytest

from retinue import AsyncClient, Client
from retinue.errors import EXIT_USAGE, BadRequest, RetinueError
from tests.serving import Served

Prefix = enum.Enum("Prefix", {"NEAR": "near/"}, type=str)


@pytest.fixture
def client(alone: Served) -> Iterator[Client]:
    with Client([alone.http.url], token=None, timeout_s=math.inf) as made:
        yield made


@pytest.mark.parametrize("deletes", ["qz", b"qz", [b"qz"], {"qz"}])
def test_one_string_is_one_key_to_delete(client: Client, deletes: object) -> None:
    client.batch([("q", 1), (b"z", bytearray(b"\xff")), ("qz", 3)])
    client.batch({}, deletes=deletes)
    assert (client.get("q").value, client.get("z").value, client.get("qz")) == (1, b"\xff", None)


@pytest.mark.parametrize("prefix", [b"near/", bytearray(b"near/"), Prefix.NEAR])
def test_prefixes(client: Client, prefix: object) -> None:
    client.batch({"near/a": 1, "near/b": 2})
    assert [item.key for item in client.scan(prefix, after=b"near/a", limit="5")] == ["near/b"]
    with closing(client.watch(prefix)) as changes:
        assert next(changes).key == "near/a"


@pytest.mark.parametrize("prefix", [2024, uuid.UUID(int=7), PurePosixPath("near/path"), date(2024, 1, 2)])
def test_types_accepted_by_older_releases_still_work(client, prefix):
    client.put(f"{prefix}/a", 1, if_absent="yes")
    assert [item.key for item in client.scan(prefix, after=prefix, limit=math.inf)] == [f"{prefix}/a"]


def test_versions_ids_and_buffers(client: Client) -> None:
    request_id = uuid.uuid4()
    version = client.put("typed", memoryview(b"\xfe"), request_id=request_id, timeout_ms="5000").version
    assert client.put("typed", b"\xfe", request_id=str(request_id)).version == version
    assert client.get("typed", min_version=version).value == b"\xfe"
    for spell in (str, float, '"{}"'.format):
        version = client.put("typed", 1, if_version=spell(version), request_id=None).version


@pytest.mark.parametrize(
    "call",
    [
        lambda client: client.put(7, "v"),
        lambda client: client.get(None),
        lambda client: client.get(b"\xff"),
        lambda client: client.put("k", "v", if_absent="false"),
        lambda client: client.put("k", "v", if_version=True),
        lambda client: client.put("k", "v", if_version=1.5),
        lambda client: client.put("k", "v", timeout_ms=timedelta(seconds=1)),
        lambda client: client.put("k", "v", request_id=object()),
        lambda client: client.get("k", min_version=1.10),
        lambda client: client.get("k", min_version="latest"),
        lambda client: client.batch(["ab", "cd"]),
        lambda client: client.batch({1: 2}),
        lambda client: client.batch({}, deletes=7),
        lambda client: client.scan(["near/"]),
        lambda client: client.scan(limit=2.5),
        lambda client: next(client.watch(since="now")),
    ],
)
def test_ambiguous_arguments_are_refused(client: Client, alone: Served, call: Callable[[Client], object]) -> None:
    before = alone.last_version
    with pytest.raises(BadRequest, match="must"):
        call(client)
    assert alone.last_version == before


@pytest.mark.parametrize("kind", [Client, AsyncClient])
@pytest.mark.parametrize(
    "given",
    [
        {"nodes": None},
        {"nodes": []},
        {"nodes": [("localhost", 1)]},
        {"timeout_s": None},
        {"timeout_s": -1},
        {"token": 7},
    ],
)
def test_wrong_settings_are_refused(kind: type, given: dict[str, object]) -> None:
    with pytest.raises(RetinueError) as refused:
        kind(**{"nodes": "localhost:1"} | given)
    assert refused.value.exit_code == EXIT_USAGE
