"""The proxy's logic without sockets: where rounds end, frames in any chunks, and the state of a circuit."""

from itertools import combinations
from types import SimpleNamespace

import pytest

from retinue.server.proxy.circuit import Circuit
from retinue.server.proxy.client_input import ClientInput
from retinue.server.proxy.rounds import ROUND_REQUESTS, Rounds
from retinue.server.resp.protocol import frames
from tests.fuzz.proxy_frames import received, with_header


def cut(text):
    rounds = Rounds()
    for command in text.split():
        rounds.add(command.encode().split(b":"), command.encode(), 0)
    taken = iter(lambda: " ".join(each.encoded.decode() for each in rounds.take()), "")
    return " | ".join(taken)


@pytest.mark.parametrize(
    "wanted",
    [
        "SET | BLPOP | SET",
        "WATCH MULTI GET BLPOP SET EXEC SET",
        "MULTI:x GET | BLPOP",
        "MULTI DISCARD:x BLPOP DISCARD | BLPOP",
        "GET | LATER_COMMAND | GET",
        "SET | FLUSHDB | SET | AUTH | SUBSCRIBE",
        "GET CLIENT:ID | CLIENT:KILL | GET",
        "SET " * ROUND_REQUESTS + "| SET",
    ],
    ids=lambda text: text[:40],
)
def test_a_round_ends_where_sending_it_again_would_change_a_reply(wanted):
    assert cut(wanted.replace("|", "")) == wanted


def test_writes_follow_reads_in_a_round():
    wanted = f"GET SET MULTI SET EXEC MULTI SET EXEC | BLPOP | GET | SET:{'v' * frames.ROUND_BYTES} | GET"
    assert cut(wanted.replace("|", "")) == wanted


def requests_in(*chunks):
    circuit, client_input = Circuit(b"id", SimpleNamespace(cursor=0)), ClientInput()
    circuit.is_authenticated = True
    for chunk in chunks:
        client_input.add(chunk, circuit.arrival)
        assert client_input.parse(circuit)
    return [each.encoded for each in circuit.waiting.requests]


def test_a_value_that_looks_like_a_request_stays_a_value_wherever_the_input_is_cut():
    requests = [frames.request(b"SET", b"k", frames.request(b"FLUSHALL")), *[frames.request(b"PING")] * 2]
    stream = b"".join(requests)
    for first, second in combinations(range(1, len(stream)), 2):
        assert requests_in(stream[:first], stream[first:second], stream[second:]) == requests


def test_no_request_follows_a_protocol_error():
    ping = frames.request(b"PING")
    assert requests_in(ping, b"*1\r\n$x\r\n", ping) == [ping]


@pytest.mark.parametrize("size", [1, 5, 13, 1000])
def test_frames_are_read_from_chunks_of_any_size(size):
    sent = [
        (frames.Replies(3, 9, state=b"s" * 40), b"+OK\r\n" * 9),
        (frames.Notice(), b""),
        (frames.Closed("why"), b"x"),
    ]
    stream = b"".join(frames.frame(*each) for each in sent)
    packets = [stream[start : start + size] for start in range(0, len(stream), size)]
    assert [(frames.TO_PROXY.decode(header), payload) for header, payload in received(frames.TO_PROXY, packets)] == sent


def test_a_header_with_a_deeply_nested_unknown_field_is_malformed():
    header = b"\x92\x05" + b"\x91" * 100_000
    assert received(frames.TO_PROXY, [with_header(header)], len(header)) is ValueError


def test_the_state_in_the_reply_to_a_resumption_reaches_the_next_link():
    sent = []
    circuit = Circuit(b"id", SimpleNamespace(cursor=0, now_ms=0.0, send_to_client=print, send_to_leader=sent.append))
    circuit.waiting.add([b"WATCH", b"a"], b"WATCH a", circuit.arrival)
    for state in b"watching", b"broken":
        circuit.opened()
        circuit.receive(frames.frame(frames.Replies(1, 0, state=state)))
        circuit.lose_link()
    circuit.opened()
    ((resume, _, _),) = frames.ProxyFrameReader(frames.TO_LEADER).feed(sent[-1])
    assert resume.state == b"broken"
