"""`incr` and `update` against a real node."""

import asyncio
import os
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from retinue import AsyncClient, Client
from retinue.client.exchange import ResponseLost
from retinue.errors import BadRequest, ConditionFailed, Conflict, RequestIdReused, Unreachable, WrongType
from tests.server.resp.serving import Raw
from tests.waiting import in_loop, wait_until


def add_one(value):
    return (value or 0) + 1


def never(value):
    raise AssertionError("the function was called")


def lose_first_write_response(client, meanwhile=lambda: None):
    """The next write reaches the node, and its response does not reach the client."""
    send, lost = client._connections.send, []

    def losing(request):
        response = send(request)
        if request.method != "GET" and response.status == 200 and not lost:
            lost.append(response)
            meanwhile()
            raise ResponseLost("no response")
        return response

    client._connections.send = losing


def test_redis_sees_the_same_counter(leader, client):
    with closing(Raw(leader.resp.port)) as redis:
        assert (client.incr("n"), redis("INCRBY", "n", "4"), client.incr("n", -7)) == (1, b":5", -2)
        assert (redis("INCR", "m"), client.incr("m", 0)) == (b":1", 1)
    assert [item.value for item in client.scan()] == [1, -2]


@pytest.mark.parametrize("write", [Client.incr, lambda client, key, **ttl: client.update(key, add_one, **ttl)])
def test_only_a_key_without_a_ttl_gets_the_ttl(client, write):
    write(client, "n", ttl=600)
    expires_ms = client.get("n").expires_ms
    assert (write(client, "n", ttl=900), write(client, "n")) == (2, 3)
    assert client.get("n").expires_ms == expires_ms is not None
    client.renew("n", None)
    assert (write(client, "n"), client.get("n").expires_ms) == (4, None)
    assert write(client, "n", ttl=900) == 5
    assert client.get("n").expires_ms >= expires_ms + 300_000
    client.renew("n", 0.001)
    wait_until(lambda: client.get("n") is None)
    assert write(client, "n", ttl=600) == 1
    assert client.get("n").expires_ms > expires_ms


@pytest.mark.parametrize("value", ["text", "01", 1.5, True, None, [1], 2**63])
def test_only_a_whole_number_is_a_counter(client, value):
    client.put("n", value)
    with pytest.raises(WrongType, match="'n' is no counter"):
        client.incr("n")
    assert client.get("n").value == value


def test_bad_amounts_change_nothing(client):
    client.incr("n", 2**63 - 1)
    with pytest.raises(Conflict, match="64 bits"):
        client.incr("n")
    for amount in 0.5, True, None, 2**63:
        with pytest.raises(BadRequest, match="whole number"):
            client.incr("n", amount)
    assert client.get("n").value == 2**63 - 1


def test_a_collection_is_neither_counted_nor_updated(leader, client):
    with closing(Raw(leader.resp.port)) as redis:
        redis("HSET", "h", "a", "1")
    for call in lambda: client.incr("h"), lambda: client.update("h", never):
        with pytest.raises(WrongType, match="'h'"):
            call()
    assert leader("POST", "/update/h", {"value": 1}).status == 409
    assert leader("POST", "/update/absent", {"value": 1}, {"If-Match": "*"}).status == 412


@pytest.mark.parametrize("request_id", ["", "given"])
@pytest.mark.parametrize("write", [Client.incr, lambda client, key, **id_: client.update(key, add_one, **id_)])
def test_a_lost_response_gives_the_own_number_once(leader, client, write, request_id):
    lose_first_write_response(client, lambda: leader("POST", "/incr/n?by=10"))
    assert (write(client, "n", request_id=request_id), client.get("n").value) == (1, 11)


def test_a_repeated_call_gets_the_first_result(leader, client):
    assert (client.incr("n", request_id="a"), client.update("n", add_one, request_id="b")) == (1, 2)
    client.put("n", "something else")
    with Client(leader.http.url) as other, Client(leader.http.url, db=1) as other_database:
        assert (other.incr("n", request_id="a"), other.update("n", never, request_id="b")) == (1, 2)
        for request_id in "ab":
            for reuse in (
                lambda id_=request_id: other.incr("m", request_id=id_),
                lambda id_=request_id: other.update("m", never, request_id=id_),
                lambda id_=request_id: other_database.update("n", never, request_id=id_),
            ):
                with pytest.raises(RequestIdReused):
                    reuse()
    assert client.get("n").value == "something else"


def test_of_two_concurrent_updates_with_one_id_both_get_the_written_value(leader, client):
    with Client(leader.http.url) as other:
        late = client.update("k", lambda _: other.update("k", lambda _: "first", request_id="a") + "!", request_id="a")
    assert late == client.get("k").value == "first"


def test_an_update_repeats_after_a_conflict_until_its_time_is_up(leader, client, pass_time):
    seen = []

    def disturbed(value):
        seen.append(value)
        if len(seen) != 3:
            leader("POST", "/incr/n")
        pass_time(4)
        return add_one(value)

    assert (client.update("n", disturbed), seen) == (3, [None, 1, 2])
    with pytest.raises(ConditionFailed, match=r"'n' was not updated within 10 s.*attempts: 3"):
        client.update("n", disturbed)


def test_a_function_that_raises_or_forgets_its_result_writes_nothing(client):
    version = client.put("k", [1]).version
    with pytest.raises(StopIteration):
        client.update("k", lambda _: next(iter(())))
    with pytest.raises(BadRequest, match="'k' has returned None"):
        client.update("k", lambda value: value.append(2))
    with pytest.raises(BadRequest, match="AsyncClient"):
        client.update("k", asyncio.sleep)
    with pytest.raises(BadRequest, match=r"'k'.*does not fit its type.*\$\[0\]"):
        client.update("k", lambda _: ["text"], type=list[int])
    assert (client.get("k").version, client._router.turns._queues) == (version, {})


def test_the_threads_of_one_client_take_turns(client):
    calls = []
    with ThreadPoolExecutor(16) as pool:
        results = list(pool.map(lambda _: client.update("n", lambda n: calls.append(n) or add_one(n)), range(100)))
    assert sorted(results) == list(range(1, 101))
    assert len(calls) < 120  # A thread that arrives as the queue ends may run beside the next one.


def test_a_turn_that_never_ends_delays_the_others_only_once(client, pass_time):
    has_begun, may_end = threading.Event(), threading.Event()

    def stuck(value):
        has_begun.set()
        may_end.wait()
        return "late"

    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(client.update, "n", stuck)
        has_begun.wait()
        try:
            with pickle.loads(pickle.dumps(client)) as copy:
                assert copy.update("n", add_one) == 1
            with client._router.turns.take("n", 10) as turn:
                assert turn.wait_s() > 0
                pass_time(10)
                assert turn.wait_s() == 0
            assert client.update("n", add_one) == 2
        finally:
            may_end.set()
        assert isinstance(first.exception(), ConditionFailed)


def test_failures_of_the_cluster_do_not_prolong_the_wait(client, pass_time):
    turns = client._router.turns
    failing, second = turns.take("n", 10), turns.take("n", 10)
    failing.__enter__(), second.__enter__()
    with turns.take("n", 10) as third:
        pass_time(9)
        failing.__exit__(Unreachable, Unreachable("No."), None)
        assert 0 < third.wait_s() <= 1
    second.__exit__(None, None, None)


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_a_forked_process_has_its_own_turns(client):
    with client._router.turns.take("n", 10):
        if (pid := os.fork()) == 0:
            with client._router.turns.take("n", 10) as turn:
                os._exit(int(turn.wait_s()))
        assert os.waitpid(pid, 0)[1] == 0


@in_loop
async def test_tasks_count_and_update_with_an_async_function_that_uses_the_client(leader):
    async with AsyncClient(leader.http.url, max_in_flight=2) as client:

        async def counted(value):
            await client.incr("calls")
            return add_one(value)

        cancelled = asyncio.create_task(client.update("n", lambda _: asyncio.Event().wait()))
        updates = asyncio.gather(*(client.update("n", counted) for _ in range(50)))
        await client.incr("calls", 0)
        cancelled.cancel()
        assert await updates == list(range(1, 51))
        assert (await client.get("calls")).value == 50
