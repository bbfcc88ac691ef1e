"""The thread for slow work on the store."""

import asyncio
import threading
import weakref
from functools import partial

import pytest

from retinue.node.driver.commit_thread import CommitThread, Work
from tests.serving import WAIT_S
from tests.waiting import wait_until


def test_work_goes_on_in_order_after_an_error_and_a_stop_waits_for_it():
    may_continue, reported = threading.Event(), []
    stalled, failing, last = map(Work, (partial(may_continue.wait, WAIT_S), lambda: 1 / 0, threading.current_thread))

    async def run():
        thread = CommitThread()
        for work in stalled, failing, last:
            thread.submit(work, partial(reported.append, work))
        assert not last.wait(0.01)
        may_continue.set()
        thread.stop()
        assert (last.is_done, reported) == (True, [])
        with pytest.raises(RuntimeError, match="stopped"):
            thread.submit(Work(print), print)
        await asyncio.sleep(0)

    asyncio.run(run())
    assert reported == [stalled, failing, last]
    assert not last.result().is_alive()
    with pytest.raises(ZeroDivisionError):
        failing.result()


def test_finished_work_and_the_idle_thread_keep_no_saves_in_memory():
    async def run():
        thread, saves = CommitThread(), {"large"}
        work, reference = Work(partial(len, saves)), weakref.ref(saves)
        thread.submit(work, partial(len, saves))
        del saves
        await asyncio.to_thread(wait_until, lambda: reference() is None)
        assert work.result() == 1
        thread.stop()

    asyncio.run(run())
