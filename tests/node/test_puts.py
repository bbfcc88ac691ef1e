"""Which plain writes share an entry, and how long they wait for each other."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from retinue.core.messages import Change, Kind, Reason, Result
from retinue.node.puts import AGAIN_MOST_S, FULL_BYTES, LARGE_BYTES, Puts
from retinue.node.requests import new_answer, resolve
from tests.serving import Host, lone_leader


async def results(puts: Puts, *writes: tuple[str, int, bool]) -> list[Result]:
    """What becomes of writes that come in one turn: each a key, the size of its value, and whether it is `told`."""
    answers = [new_answer() for _ in writes]
    for (key, size_bytes, told), answer in zip(writes, answers, strict=True):
        puts.put(Change(Kind.PUT, key, bytes(size_bytes)), partial(resolve, answer), told=told)
    return [result for result in await asyncio.gather(*answers) if isinstance(result, Result)]


@pytest.mark.parametrize(
    ("write", "shares"),
    [
        (("other", 0, True), True),
        (("untold", 0, False), True),
        (("untold", 0, True), False),
        (("told", 0, False), False),
        (("other", LARGE_BYTES, False), False),
    ],
)
def test_a_write_shares_no_version_that_could_mislead_and_no_entry_if_it_is_large(
    host: Host, write: tuple[str, int, bool], shares: bool
) -> None:
    puts = lone_leader(host).node.driver.puts
    first, second, third = host.run(results(puts, ("untold", 1, False), ("told", 1, True), write))
    assert first.version == second.version == third.version - (not shares)


def test_an_entry_that_is_full_takes_no_more_writes(host: Host) -> None:
    puts = lone_leader(host).node.driver.puts
    first, *_, ninth, tenth = host.run(results(puts, *[(key, FULL_BYTES // 10, False) for key in "0123456789"]))
    assert first.version == ninth.version == tenth.version - 1


@pytest.mark.parametrize("size_bytes", [1, LARGE_BYTES])
def test_writes_that_wait_for_each_other_count_as_pending(host: Host, size_bytes: int) -> None:
    puts = lone_leader(host, max_pending_writes=3).node.driver.puts
    for _ in range(2):
        found = host.run(results(puts, *[(key, size_bytes, False) for key in "abcde"]))
        assert [result.reason for result in found] == [Reason.OK] * 3 + [Reason.OVERLOADED] * 2


def test_writes_wait_until_all_but_one_client_of_the_entry_before_have_written_again(host: Host) -> None:
    puts = lone_leader(host).node.driver.puts

    def waits(key: str) -> bool:
        puts.put(Change(Kind.PUT, key), lambda _: None)
        return puts.behind != 0

    async def in_one_turn() -> None:
        """No timer can end a wait here, however busy the machine is."""
        assert [waits(key) for key in "abcdefgh"] == [False] * 8
        puts.close()
        assert waits("v")
        puts.close()
        assert puts._timer is None  # It would end the wait of the next entry early.
        assert [waits(key) for key in "wxyz"] == [True] * 4
        puts.answered(8)
        assert [waits(key) for key in "abcdefg"] == [True] * 6 + [False]

    host.run(in_one_turn())


def test_the_answer_to_an_entry_begins_a_new_wait_that_ends_although_its_clients_stay_away(host: Host) -> None:
    puts = lone_leader(host).node.driver.puts

    async def write() -> object:
        answer = new_answer()
        puts.behind = 10**9  # No entry has this token, so only a timer can end the wait.
        puts.put(Change(Kind.PUT, "key"), partial(resolve, answer))
        for_answer = puts._timer
        puts.answered(1_000_000)
        assert for_answer is not None
        assert for_answer.cancelled()
        assert puts._timer is not None
        assert puts._timer.when() - asyncio.get_running_loop().time() < 2 * AGAIN_MOST_S
        return await answer

    assert isinstance(host.run(write()), Result)
