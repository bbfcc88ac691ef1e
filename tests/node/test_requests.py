"""Those who wait for an answer of the core."""

from __future__ import annotations

import pytest

from retinue.core.events import Outcome, Reason, Result
from retinue.node.requests import Answer, Requests

DONE = Result(Outcome.COMMITTED, Reason.OK, 1)


def test_an_answer_that_fails_keeps_nobody_else_from_theirs(caplog: pytest.LogCaptureFixture) -> None:
    room = Requests()
    heard: list[Answer] = []

    def fail(_: Answer) -> None:
        raise RuntimeError("this client's fault")

    call_ids = [room.enter(heard.append), room.enter(fail), room.enter(heard.append)]
    for call_id in call_ids:
        room.answer(call_id, DONE)
    assert heard == [DONE, DONE]
    (record,) = caplog.records
    assert "this client's fault" in caplog.text
    assert record.message == "an answer could not be given"


def test_whoever_is_answered_is_answered_once() -> None:
    room = Requests()
    heard: list[Answer] = []
    call_id = room.enter(heard.append, deadline=10)
    room.answer(call_id, DONE)
    room.answer(call_id, DONE)
    room.expire(20)
    room.close()
    assert heard == [DONE]
