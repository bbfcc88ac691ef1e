"""The shutdown of a node process."""

import asyncio
import signal

import pytest

from retinue.server import process
from tests.waiting import in_loop

pytestmark = pytest.mark.quick


@in_loop
async def test_a_slow_shutdown_logs_where_each_task_waits_and_lets_a_second_signal_end_it(caplog):
    async def stuck():
        await asyncio.Event().wait()

    async def stopping():
        await stuck()

    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, lambda: None)
    task = asyncio.create_task(stopping())
    await asyncio.sleep(0)
    process._log_slow_shutdown()
    task.cancel()
    assert ".stuck()" in caplog.text
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
