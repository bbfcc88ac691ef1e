"""The leader's end of a link. The proxy's own circuit talks to a node in this process, and the test loses frames."""

from unittest import mock

import pytest

from retinue.core.keyspace.names import RECORDS_PREFIX
from retinue.node.writes import circuits, messages, pop_receipts
from retinue.server.resp.protocol import frames
from tests.server.proxy.links import Client
from tests.server.proxy.serving import ask
from tests.server.resp.serving import encoded
from tests.waiting import wait_until

VALUE = "v" * 2000


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_lost_reply_comes_from_the_record(leader, client, is_restarted):
    client.lose_replies(f"INCR n; SET large {VALUE}")
    client.lose_link()
    if is_restarted:
        leader.restart()
    assert client.connect() == ":1 +OK"
    assert client.ask("GET n") == "$1 1"


def test_a_write_that_has_run_does_not_get_the_refusal_of_the_next_leader(leader, client):
    client.lose_replies(f"SET large {VALUE}")
    client.lose_link()
    leader.restart(value_limit_bytes=1000)
    assert client.connect() == ""
    assert "refused a write that an earlier one has run" in client.reason


def test_an_open_transaction_that_the_next_leader_refuses_closes_the_circuit(leader, client):
    assert client.ask(f"MULTI; SET large {VALUE * 1000}") == "+OK +QUEUED"
    client.lose_link()
    leader.restart(value_limit_bytes=1000, entry_limit_bytes=1 << 20)
    client.connect()
    assert "refused its subscriptions or its open transaction" in client.reason


def test_a_write_whose_record_is_deleted_does_not_run_again(leader, client):
    client.lose_replies("INCR n")
    client.lose_link()
    leader.pass_time_until(lambda: not leader.stored(RECORDS_PREFIX), circuits.KEEP_MS)
    assert client.connect() == ""
    assert "may have been deleted" in client.reason
    assert ask(leader.connect(), "GET n") == "$1 1"


@pytest.mark.parametrize("is_late", [False, True])
def test_a_subscriber_gets_the_messages_that_it_has_missed_or_is_closed(leader, client, is_late):
    assert client.ask("SUBSCRIBE news").endswith(":1")
    client.lose_link()
    assert ask(leader.connect(), "PUBLISH news hello") == ":0"
    if is_late:
        leader.pass_time_until(lambda: not leader.stored(messages.MESSAGES_PREFIX), messages.KEEP_MS)
    assert client.connect().endswith("hello") != is_late
    assert client.reason == ("it may have missed messages that are not kept" if is_late else None)


def test_a_subscriber_resumes_on_a_leader_that_cannot_write(leader, client):
    assert client.ask("SUBSCRIBE news").endswith(":1")
    client.lose_link()
    assert ask(leader.connect(), "PUBLISH news early") == ":0"
    leader.set_disk_low(True)
    assert client.connect().endswith("early")
    assert client.ask("SUBSCRIBE more").endswith(":2")
    leader.set_disk_low(False)
    assert ask(leader.connect(), "PUBLISH more late") == ":1"
    assert "late" in client.ask("PING")


def test_a_write_resumes_on_one_link_once_the_leader_can_write(leader, client):
    client.lose_replies("INCR n")
    client.lose_link()
    leader.set_disk_low(True)
    client.open_link()
    wait_until(lambda: leader.node.circuits.attached)
    assert Client(leader, b"circuit-of-a-reader").ask("GET n") == "$1 1"
    leader.set_disk_low(False)
    assert client.receive() == ":1"


def kill_unnoticed(leader, client):
    """The node closes the circuit, and the proxy sees only a broken link."""
    assert ask(leader.connect(), f"CLIENT KILL ADDR {':'.join(map(str, client.link.socket.getsockname()))}") == ":1"
    client.lose_link()


def wait_for_cleanup(leader):
    other = Client(leader, b"circuit-that-leaves")
    assert other.ask("SET other 1") == "+OK"
    other.circuit.leave()
    leader.pass_time_until(lambda: not leader.stored(RECORDS_PREFIX + "circuit-that-leaves"), circuits.CLEANUP_MS)


def test_a_write_before_an_unnoticed_close_runs_once(leader, client):
    client.lose_replies("INCR n")
    kill_unnoticed(leader, client)
    wait_for_cleanup(leader)
    assert client.connect() == ":1"


def test_a_write_after_an_unnoticed_close_runs_once(leader, client):
    wait_for_cleanup(leader)  # The next one is due only after the circuit is back.
    assert client.ask("GET n") == "$1 0"
    kill_unnoticed(leader, client)
    client.connect()
    client.lose_replies("INCR n")
    client.lose_link()
    wait_for_cleanup(leader)
    assert client.connect() == ":1"


@pytest.mark.parametrize("comes_back", [True, False])
def test_a_job_before_an_unnoticed_close_is_delivered_once(leader, client, comes_back):
    producer = leader.connect()
    assert ask(producer, "RPUSH jobs first") == ":1"
    client.send("BLPOP jobs 0")
    with mock.patch.object(client, "send_to_leader"):  # The acknowledgement is lost.
        assert client.receive().endswith("first")
    kill_unnoticed(leader, client)
    if comes_back:
        client.connect()
    leader.pass_time_until(lambda: not leader.node.executor.pop_receipts.is_busy, pop_receipts.ORPHAN_MS)
    assert ask(producer, "LLEN jobs") == (":0" if comes_back else ":1")


def test_a_killed_client_keeps_the_job_that_it_has_acknowledged(leader, client):
    assert client.ask("RPUSH jobs first; BLPOP jobs 0; PING").endswith("first +PONG")
    kill_unnoticed(leader, client)
    leader.pass_time_until(lambda: not leader.node.executor.pop_receipts.is_busy, pop_receipts.ORPHAN_MS)
    assert ask(leader.connect(), "LLEN jobs") == ":0"


def test_a_client_that_is_closed_during_its_pop_does_not_get_the_job_that_goes_back(leader, client):
    (connection,) = leader.nodes[0].resp.connections.values()

    def end_during_the_commit():
        if leader.node.replica.log.has_pop_receipts:
            leader.node.remove_cycle_listener(end_during_the_commit)
            connection.end()

    async def listen():
        leader.node.add_cycle_listener(end_during_the_commit)

    assert client.ask("RPUSH jobs first") == ":1"
    leader.host.run(listen())
    assert (client.ask("BLPOP jobs 0"), client.reason) == ("", "the node has ended it")
    leader.pass_time_until(lambda: not leader.node.executor.pop_receipts.is_busy, pop_receipts.ORPHAN_MS)
    assert ask(leader.connect(), "LLEN jobs") == ":1"


def test_a_link_that_arrives_after_its_successor_runs_nothing(leader, client):
    late, opening = leader.connect(), client.opening()
    client.lose_link()
    client.connect()
    late.send(opening)
    assert late.line() == b"+OK"
    late.send(frames.frame(frames.Round(client.circuit.answered), encoded("INCR", "n")))
    assert late.rest() == b""
    assert client.ask("GET n") == "$1 0"


def test_a_link_that_resumes_after_its_successor_has_ended_is_cut_without_closing_the_circuit(leader, client):
    client.lose_replies("INCR n")
    client.lose_link()
    late, opening = leader.connect(), client.opening()
    resume = frames.Resume(client.circuit.answered, client.cursor, client.cursor, b"")
    assert client.connect() == ":1"
    client.lose_link()
    late.send(opening)
    assert late.line() == b"+OK"
    late.send(frames.frame(resume))
    assert b"may have been deleted" not in late.rest()
    client.connect()
    assert client.ask("GET n") == "$1 1"


def test_a_link_that_was_meant_for_an_earlier_leadership_is_refused(leader, client):
    opening = client.opening()
    leader.restart()
    (late := leader.connect()).send(opening)
    assert late.line() == b"-TRYAGAIN this node leads in another epoch"
