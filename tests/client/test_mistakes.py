"""Mistakes are caught early, in the words of the caller, and a failover leaves a trace in the log."""

import inspect
import logging
import re
from pathlib import Path

import pytest
from mypy import api as mypy

import retinue
from retinue import AsyncClient, Client
from retinue.errors import NotFound
from tests.client.test_router import DOWN, RECEIPT, A, B, C, new_router, play, redirect

METHODS = [name for name in vars(Client) if not name.startswith("_")]

PROGRAM = """
from dataclasses import dataclass
from typing import Any, assert_type

from retinue import AsyncClient, Client, KeyChange, KeyValue, Listing, LocalCluster, WriteReceipt


@dataclass
class Session:
    user: str


def untyped(item: KeyValue) -> None:
    assert_type(item.value, Any)


async def renamed(session: Session | None) -> Session:
    return Session("ada")


async def use(client: Client, other: AsyncClient, cluster: LocalCluster) -> None:
    assert_type(client.get("k"), KeyValue[Any] | None)
    assert_type(client.get("k", type=Session), KeyValue[Session] | None)
    assert_type(await other.get_many(["k"], type=list[int]), list[KeyValue[list[int]] | None])
    assert_type(client.update("k", lambda n: (n or 0) + 1, type=int), int)
    assert_type(await other.update("k", renamed, type=Session), Session)
    assert_type(await other.update("k", lambda old: old or Session("ada"), type=Session), Session)
    client.update("k", lambda n: (n or 0) + 1)
    await other.update("k", lambda names: [*(names or []), "ada"])
    assert_type(client.delete("k"), WriteReceipt)
    assert_type(client.delete("k", missing_ok=True), WriteReceipt | None)
    assert_type(client.scan(), Listing[Any])
    assert_type(list(client.scan(type=Session)), list[KeyValue[Session]])
    assert_type((await other.scan(reverse=True, type=list[int])).items, list[KeyValue[list[int]]])
    assert_type(next(client.watch()).value, Any)
    assert_type(await anext(other.watch()), KeyChange[Any])
    assert_type(next(client.watch(type=Session)), KeyChange[Session | None])
    assert_type((await anext(other.watch(type=Session))).value, Session | None)
    next(client.watch(type=Session)).value.user  # wrong
    client.get("k", read="strnog")  # wrong
    await other.scan(read="strnog")  # wrong
    Client(read="strnog")  # wrong
    cluster.client(read="strnog")  # wrong
    client.scan(after=None)  # wrong
    client.put("k", 1, ex=60)  # wrong
    client.update("k", lambda n: n + 1, type=int)  # wrong
"""


@pytest.mark.full
def test_mypy_infers_the_results_and_rejects_mistakes(tmp_path, monkeypatch):
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    monkeypatch.setenv("MYPYPATH", str(Path(retinue.__file__).parents[1]))
    report, _, _ = mypy.run(["--strict", str(program)])
    wrong = [number for number, line in enumerate(PROGRAM.splitlines(), 1) if line.endswith("# wrong")]
    assert [int(number) for number in re.findall(r":(\d+): error", report)] == wrong, report


@pytest.mark.parametrize("name", METHODS)
def test_both_clients_have_the_same_keywords_and_name_the_method_for_a_wrong_one(name):
    blocking, asynchronous = (inspect.signature(getattr(each, name)).parameters for each in (Client, AsyncClient))
    assert [(each.name, each.default) for each in blocking.values()] == [
        (each.name, each.default) for each in asynchronous.values()
    ]
    for client in Client(A), AsyncClient(A):
        with pytest.raises(TypeError, match=rf"Client\.{name}\(\) got an unexpected keyword argument 'ex'"):
            getattr(client, name)(ex=60)


def test_retries_and_a_change_of_the_leader_are_logged_without_the_key(caplog):
    router = new_router()
    caplog.set_level(logging.DEBUG, "retinue.client")
    play(router.put("session/secret", 1), [redirect(B), dict(RECEIPT)])
    play(router.put("session/secret", 1), [dict(RECEIPT)])
    play(router.put("session/secret", 1), [DOWN, redirect(C), dict(RECEIPT)])
    logged = [(record.levelname, re.findall(r"http://[\d.]+:8000", record.message)) for record in caplog.records]
    assert [(level, urls[0], urls[-1]) for level, urls in logged] == [
        ("DEBUG", A, B),
        ("DEBUG", B, A),
        ("DEBUG", A, C),
        ("INFO", B, C),
    ]
    assert "secret" not in caplog.text


def test_a_node_that_lacks_a_route_is_to_be_upgraded():
    error, _ = play(new_router().incr("n", 1, None, ""), [NotFound("No such path.")])
    assert f"{A} lacks the route of this call: upgrade" in error.detail


@pytest.mark.parametrize("document", [{"theme": "dark"}, {"value": 1, "unit": "kg"}, {}, [1]])
def test_a_plain_json_document_is_shown_its_wrapper(alone, document):
    response = alone("PUT", "/kv/settings", document)
    assert response.status in (400, 422)
    assert '{"value": ' in response.json()["detail"]
