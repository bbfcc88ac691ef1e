"""The polling loop, in a thread and in an event loop."""

import asyncio

import pytest

from retinue.plumbing.polling import Polls

pytestmark = pytest.mark.quick


def in_a_thread(polls, turn):
    return [turn(waited_s) for waited_s in polls]


def in_a_loop(polls, turn):
    async def run():
        return [turn(waited_s) async for waited_s in polls]

    return asyncio.run(run())


@pytest.mark.parametrize("run", [in_a_thread, in_a_loop])
@pytest.mark.parametrize(("timeout_s", "turns"), [(-1, [0]), (0, [0]), (2, [0]), (5, [0, 2, 4])])
def test_the_last_turn_is_the_first_that_finishes_beyond_the_timeout(run, timeout_s, turns):
    times_s = [100]

    def take_two_seconds(waited_s):
        times_s.append(times_s[-1] + 2)
        return waited_s

    assert run(Polls(0.001, timeout_s, now_s=lambda: times_s[-1]), take_two_seconds) == turns


@pytest.mark.parametrize("run", [in_a_thread, in_a_loop])
def test_there_is_a_pause_between_the_turns(run):
    assert 1 <= len(run(Polls(0.05, 0.2), float)) <= 6


def test_the_first_pauses_can_be_short():
    polls = Polls(3600, shortest_s=0.001)
    assert [next(polls) < 60 for _ in range(3)] == [True] * 3


def test_until_says_whether_the_condition_has_come():
    answers = iter([False, False, True])
    assert asyncio.run(Polls(0.001).until(lambda: next(answers))) is True
    assert asyncio.run(Polls(0.001, 0.01).until(lambda: False)) is False
