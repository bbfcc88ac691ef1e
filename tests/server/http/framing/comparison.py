"""The comparison of our framing with h11. The property tests and the fuzz target share it."""

from retinue.lab.simulator.virtual_time import run_virtually
from tests.server.http.framing.application import PARTS, Recorder
from tests.server.http.framing.differences import BARE_LF, LIMIT_BYTES
from tests.server.http.framing.network import Pace, converse
from tests.server.http.framing.reference import read_requests, read_responses


def compare(data, handlers, deliveries):
    """Send `data` whole, and then as each of `deliveries`: packets and their pace. Return the requests served."""
    expected = read_requests(data)

    async def run():
        whole = await _checked(expected, handlers, [data] if data else [], Pace())
        for packets, pace in deliveries:
            split = await _checked(expected, handlers, packets, pace)
            # A packet may hold the end of a long trailer, and so get it past the limit on what is buffered.
            if len(data) <= LIMIT_BYTES or not any(each.may_refuse_body or each.is_undecided for each in expected):
                assert split == whole, f"the result depends on the packets or on {pace}"
        return whole[0]

    try:
        return run_virtually(run())
    except Exception as error:
        error.add_note(f"The client sent {data[:2000]!r} to {handlers}.")
        raise


async def _checked(expected, handlers, packets, pace):
    """Hold one conversation, and check it. Return the requests, and the bodies of their responses."""
    recorder = Recorder(handlers)
    received, early = await converse(recorder.connect(), packets, pace)
    served = recorder.requests
    assert recorder.running == 0, "a handler has not ended"
    responses = read_responses(received, [request.method for request in served])
    for number, response in enumerate(responses[: len(served)]):
        _check_response(number, served[number], response, recorder.handler_of(number))
    assert len(served) <= len(responses) <= len(served) + 1, "each request has one response"
    assert not any(response.closes for response in responses[:-1]), "a response follows Connection: close"
    if refusal := responses[len(served) :]:
        assert refusal[0].status in (400, 431, 501, 505)
        assert refusal[0].closes
    if not any(each.is_undecided for each in expected[: len(served)]):
        assert len(served) <= len(expected), f"h11 does not see {served[len(expected)]}"
        for number, request in enumerate(served):
            _check_request(expected[number], request, responses[number], recorder.handler_of(number))
        if len(served) < len(expected):
            _check_early_end(expected, responses, recorder)
        elif pace.waits and served and expected[-1].request.body is not None:
            on_time = read_responses(early, [request.method for request in served])
            assert on_time[: len(served)] == responses[: len(served)], "a response waits for more input"
    return served, [(response.status, response.body) for response in responses[: len(served)]]


def _check_response(number, request, response, handler):
    assert response.headers.get(b"number") == b"%d" % number, "the responses are not in the order of the requests"
    assert response.body == (b"" if request.method == b"HEAD" or response.status == 204 else b"".join(PARTS))
    assert response.status == (400 if request.body is None and handler.reads != "never" else handler.status)
    if request.version < b"1.1":
        assert b"transfer-encoding" not in response.headers, "RFC 9112, 6.1: chunks need HTTP/1.1"


def _check_request(expected, request, response, handler):
    assert request.head == expected.request.head, f"we read {request}, and h11 {expected.request}"
    if handler.reads != "never" and not (request.body is None and expected.may_refuse_body):
        assert request.body == expected.request.body, f"we read {request}, and h11 {expected.request}"
    assert response.interim in ([], [100] * expected.expects_continue), "RFC 9110, 10.1.1 and 15.2: an unwanted 100"
    if expected.must_close:
        assert response.closes, "RFC 9112, 9.6: the last response says Connection: close"


def _check_early_end(expected, responses, recorder):
    """We have served fewer requests than h11 sees. That needs one of the reasons in `differences`."""
    count = len(recorder.requests)
    if len(responses) > count:
        follows_odd_chunks = count and expected[count - 1].may_refuse_body
        assert expected[count].may_refuse_head or follows_odd_chunks, (
            f"a valid request is refused: {expected[count].raw_head}"
        )
        return
    if BARE_LF.search(expected[count].raw_head):
        return
    assert count, "the first request has no response"
    last, response = expected[count - 1], responses[-1]
    # RFC 9110, 10.1.1: a client that got no 100 may send its body or omit it, so the next request cannot be found.
    is_body_in_doubt = last.expects_continue and recorder.handler_of(count - 1).reads == "never"
    assert last.may_refuse_body or (response.closes and (last.may_close or is_body_in_doubt)), "a request is dropped"
