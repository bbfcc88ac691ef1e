"""A delivered job returns to its queue only if its owner could have claimed it, and did not."""

import pytest

from retinue.node.writes.pop_receipts import ORPHAN_MS
from tests.server.proxy.serving import ask, read, send
from tests.waiting import wait_until


def jobs_in_the_end(leader):
    leader.pass_time_until(lambda: not leader.node.executor.pop_receipts.is_busy, ORPHAN_MS)
    return ask(leader.connect(), "LRANGE jobs 0 -1")


@pytest.fixture
def worker(client):
    assert client.ask("RPUSH jobs 1 2; BLPOP jobs 0").endswith("$1 1")
    return client


@pytest.mark.parametrize(
    ("before", "pop", "between"),
    [
        ("RPUSH q 1 2", "BRPOP first q 0", "RPUSH q 3; RPUSH first 4"),
        ("SELECT 3; RPUSH q 1 2", "BLMPOP 0 1 q LEFT COUNT 3", "SELECT 3; RPUSH q 3"),
        ("ZADD q 1 a 2.5 b", "BZPOPMAX q 0", "ZADD q 3 c"),
        ("HELLO 3; ZADD q 1 a 2.5 b", "BZMPOP 0 1 q MIN COUNT 2", "ZADD q 0 c"),
    ],
)
def test_a_pop_whose_reply_is_lost_does_not_run_again(leader, client, before, pop, between):
    client.ask(before)
    wanted = client.ask(pop)
    client.ask(f"DEL q; {before}")
    client.lose_replies(pop)
    client.lose_link()
    ask(leader.connect(), between)
    assert client.connect() == wanted


def test_an_owner_gets_its_time_from_a_leader_that_can_write(leader, worker):
    leader.set_disk_low(True)
    worker.lose_link()
    for _ in range(30):
        leader.host.pass_time(ORPHAN_MS / 1000)
        assert ask(leader.connect(), "LLEN jobs") == ":1"
    leader.set_disk_low(False)
    assert ask(leader.connect(), "INCR n; LLEN jobs") == ":1 :1"
    worker.connect()
    assert jobs_in_the_end(leader) == "*1 $1 2"


def test_the_end_of_a_link_that_was_never_used_returns_no_job(leader, worker):
    assert worker.ask("PING") == "+PONG"
    (unused := leader.connect()).send(worker.opening())
    assert unused.line() == b"+OK"
    unused.close()
    wait_until(lambda: len(leader.nodes[0].resp.connections) == 1)
    assert jobs_in_the_end(leader) == "*1 $1 2"


def test_a_client_that_leaves_before_a_failover_keeps_its_job(leader, worker):
    assert worker.circuit.abandon()
    worker.circuit.advance()
    worker.receive()
    assert not leader.node.replica.log.has_pop_receipts
    assert jobs_in_the_end(leader) == "*1 $1 2"


@pytest.mark.parametrize("unanswered", ["INCR n", "BLPOP jobs 0"])
def test_a_client_that_leaves_during_an_outage_keeps_only_the_job_that_it_has_got(leader, worker, unanswered):
    worker.lose_replies(unanswered)
    worker.lose_link()
    assert worker.circuit.abandon()
    assert worker.connect() == ""
    assert not leader.node.replica.log.has_pop_receipts
    assert jobs_in_the_end(leader) == "*1 $1 2"


def test_a_job_that_comes_too_late_for_its_client_goes_back_and_the_rest_of_the_pipeline_runs(leader, worker):
    worker.send("BLPOP jobs 0; RPUSH jobs 3")
    worker.circuit.lose_client()
    worker.receive()
    assert jobs_in_the_end(leader) == "*2 $1 2 $1 3"


def test_a_pop_that_draining_holds_back_does_not_call_its_list_empty(leader, client):
    late, producer = leader.connect(), leader.connect()
    assert ask(producer, "RPUSH jobs 1") == ":1"
    leader.node.executor.pop_receipts.is_stopping = True
    client.send("BLPOP jobs 0.01")
    wait_until(lambda: leader.node.executor.waiters)
    send(late, "BLPOP jobs 0.01")
    assert ask(producer, "BLPOP empty 0.1") == "*-1"
    leader.node.executor.pop_receipts.is_stopping = False
    assert (client.receive(), read(late, 1)) == ("*2 $4 jobs $1 1", "*-1")
