"""A request id stays in doubt until it has a final result, and `QuorumTimeout` carries it."""

import asyncio
import json
import shlex
from contextlib import ExitStack

import pytest

from retinue import AsyncClient, Client, cli, errors
from retinue.client import doubts
from retinue.client.router import Router
from retinue.client.updating import UpdateLoop
from retinue.errors import NoLeader, NoQuorum, QuorumTimeout, RequestIdReused
from retinue.plumbing.ports import free_ports
from tests.client.test_router import DOWN, NO_QUORUM, RECEIPT, SILENT, A, play
from tests.serving import Cluster

CALLS = {
    "put": lambda client, request_id: client.put("k", 1, request_id=request_id),
    "put if absent": lambda client, request_id: client.put("k", 1, if_absent=True, request_id=request_id),
    "delete": lambda client, request_id: client.delete("k", missing_ok=True, request_id=request_id),
    "renew": lambda client, request_id: client.renew("k", 60, request_id=request_id),
    "batch": lambda client, request_id: client.batch({"k": 1}, request_id=request_id),
    "incr": lambda client, request_id: client.incr("k", 1, ttl=None, request_id=request_id),
    "delete_prefix": lambda client, request_id: client.delete_prefix("k", request_id=request_id),
}
REFUSALS = [
    DOWN,
    *(
        getattr(errors, name)("No.")
        for name in (
            *("NoQuorum", "NoLeader", "NotLeader", "Overloaded", "DiskLowError", "DataLimitReached"),
            *("RequestIdLimitReached", "ConditionFailed", "KeyNotFound", "WrongType", "Unauthorized"),
        )
    ),
]
FINAL = errors.ConditionFailed("No.", final=True)


def router():
    return Router(A, has_token=False, timeout_s=10, retry=False, has_cluster_ca=False)


def outcome(client, request_id, *script, kind="put if absent"):
    return play(CALLS[kind](client, request_id), script)[0]


@pytest.mark.parametrize("given_id", ["", "order-7"])
@pytest.mark.parametrize("kind", CALLS)
def test_no_refusal_of_a_repeat_denies_the_first_attempt(kind, given_id):
    client = router()
    error, [first] = play(CALLS[kind](client, given_id), [SILENT])
    request_id = error.request_id
    assert request_id == first.headers["Idempotency-Key"] == (given_id or request_id)
    for refusal in REFUSALS:
        # An automatic id is in doubt in any client.
        error, [repeat] = play(CALLS[kind](client if given_id else router(), request_id), [refusal])
        assert (type(error), error.request_id) == (QuorumTimeout, request_id)
        assert repeat.headers == first.headers | {"Retinue-Retry": "true"}


@pytest.mark.parametrize("result", [RECEIPT, FINAL, RequestIdReused("No.", final=True)])
def test_a_final_result_ends_the_doubt(result):
    client = router()
    outcome(client, "order-7", SILENT)
    assert not isinstance(outcome(client, "order-7", result), QuorumTimeout)
    assert isinstance(outcome(client, "order-7", NO_QUORUM), NoQuorum)
    assert isinstance(outcome(client, "order-7", NO_QUORUM), NoQuorum)


def test_the_refusal_of_a_concurrent_write_does_not_end_the_doubt():
    client = router()
    first, second = (CALLS["put"](client, "order-7") for _ in range(2))
    next(first), next(second)
    for flow, failure in (first, DOWN), (second, SILENT):
        with pytest.raises(errors.RetinueError):
            flow.throw(failure)
    assert isinstance(outcome(client, "order-7", NO_QUORUM), QuorumTimeout)


def test_the_memory_is_bounded_and_loses_no_doubt(monkeypatch):
    monkeypatch.setattr(doubts, "CALLS_IN_DOUBT", 20)
    client, request_ids = router(), [f"order-{number}" for number in range(100)]
    for each in request_ids:
        outcome(client, each, SILENT)
    assert len(client.doubts._calls) <= 20
    assert {type(outcome(client, each, NO_QUORUM)) for each in request_ids} == {QuorumTimeout}
    assert isinstance(outcome(client, "new", NO_QUORUM), NoQuorum)


@pytest.mark.parametrize("given_id", ["", "purge"])
@pytest.mark.parametrize("deleted", [0, 1000])
def test_a_partial_delete_has_the_id_of_the_call_and_its_repeat_the_same_pages(given_id, deleted):
    client, page = router(), RECEIPT | {"writes": deleted, "more": True, "covers_binary": True}
    error, first = play(client.delete_prefix("k", given_id), [page, NO_QUORUM])
    assert isinstance(outcome(client, error.request_id, DOWN, kind="delete_prefix"), QuorumTimeout)
    _, repeat = play(client.delete_prefix("k", error.request_id), [page, page | {"more": False}])
    assert [each.headers["Idempotency-Key"] for each in repeat] == [each.headers["Idempotency-Key"] for each in first]


def test_an_update_that_has_taken_effect_is_not_denied_by_a_failed_read():
    client = router()
    for script in [RECEIPT | {"replayed": True}, DOWN], [DOWN]:
        error, _ = play(UpdateLoop(client, "k", None, None, "payment").advance(), script)
        assert (type(error), error.request_id) == (QuorumTimeout, "payment")


def test_a_node_that_knows_no_leader_gives_no_leader():
    assert type(outcome(router(), "", errors.NotLeader("No.", leader=None))) is NoLeader


# --- on real nodes ---


@pytest.fixture
def cluster(host):
    started = Cluster(host, write_timeout_ms=300)
    yield started
    started.stop()


def test_the_repeat_of_an_update_with_the_id_of_its_error_applies_it_once(cluster):
    with Client(cluster.url(0), retry=False) as client:

        def add_and_stall(number):
            stall.enter_context(cluster.holding_back())
            return (number or 0) + 1

        with ExitStack() as stall, pytest.raises(QuorumTimeout) as raised:
            client.update("n", add_and_stall)
    with Client(cluster.url(0)) as other:
        assert other.update("n", lambda number: number + 1, request_id=raised.value.request_id) == 1


def test_the_repeat_of_a_lost_update_writes_and_shuts_out_the_first_attempt(leader, client):
    _, [first] = play(router().replace("n", 1, 0, None), [SILENT])
    request_id = first.headers["Idempotency-Key"]
    for _ in range(2):
        assert client.update("n", lambda number: (number or 0) + 1, request_id=request_id) == 1
    assert leader(first.method, first.path, first.body, dict(first.headers)).json()["replayed"]


def test_a_differing_repeat_is_in_doubt_until_the_first_write_commits(cluster):
    with Client(cluster.url(0), retry=False) as client:
        with cluster.holding_back():
            for balance in 70, 40:
                with pytest.raises(QuorumTimeout):
                    client.put("account", balance, request_id="payment")
        with pytest.raises(RequestIdReused):
            client.put("account", 40, request_id="payment", timeout_ms=30_000)


def test_the_queue_of_an_async_client_does_not_deny_a_first_attempt():
    async def repeat_behind_failing_writes():
        async with AsyncClient(f"http://127.0.0.1:{free_ports(1)[0]}", timeout_s=0.2, max_in_flight=1) as client:
            others = [client.put("k", 1) for _ in range(20)]
            repeats = [call(client, "~auto~1") for call in CALLS.values()]
            repeats.append(client.update("k", str, request_id="~auto~1"))
            return (await asyncio.gather(*others, *repeats, return_exceptions=True))[len(others) :]

    for error in asyncio.run(repeat_behind_failing_writes()):
        assert (type(error), error.request_id) == (QuorumTimeout, "~auto~1")
        assert "was not sent" in error.detail


@pytest.mark.parametrize("words", [["put", "k", "1", "--if-absent"], ["delete", "old"]])
def test_a_subcommand_prints_the_option_that_repeats_it(cluster, capsys, words):
    cluster.leader("PUT", "/kv/old?timeout_ms=30000", {"value": 1})
    with cluster.holding_back():
        assert cli.main([*words, "--url", cluster.url(0)]) == errors.EXIT_UNKNOWN
    option = shlex.split(capsys.readouterr().err.rpartition(" with")[2])
    assert cli.main([*words, *option, "--url", cluster.url(0), "--timeout-ms", "30000", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["replayed"]


def test_a_subcommand_with_an_id_stays_in_doubt_if_it_finds_no_leader(monkeypatch):
    monkeypatch.setattr("retinue.cli.keys.COUNT_TIMEOUT_S", 0.1)
    words = ["delete", "--prefix", "k", "--yes", "--url", f"http://127.0.0.1:{free_ports(1)[0]}"]
    assert [cli.main([*words, "--id", each]) for each in ("~auto~1", "chosen", "")] == [
        errors.EXIT_UNKNOWN,
        errors.EXIT_UNKNOWN,
        errors.EXIT_NOT_WRITTEN,
    ]
