"""Requests in flight in the core."""

import pytest

from retinue.core.events import Outcome, Reason, Result
from retinue.node.requests import CoreResult, Requests

DONE = Result(Outcome.COMMITTED, Reason.OK, 1)


def test_a_failing_callback_does_not_affect_other_requests(caplog: pytest.LogCaptureFixture) -> None:
    requests = Requests()
    results: list[CoreResult] = []

    def fail(_: CoreResult) -> None:
        raise RuntimeError("this client's fault")

    call_ids = [requests.enter(results.append), requests.enter(fail), requests.enter(results.append)]
    for call_id in call_ids:
        requests.complete(call_id, DONE)
    assert results == [DONE, DONE]
    (record,) = caplog.records
    assert "this client's fault" in caplog.text
    assert record.message == "a result callback failed"


def test_a_request_gets_exactly_one_result() -> None:
    requests = Requests()
    results: list[CoreResult] = []
    call_id = requests.enter(results.append, deadline=10)
    requests.complete(call_id, DONE)
    requests.complete(call_id, DONE)
    requests.expire(20)
    requests.close()
    assert results == [DONE]
