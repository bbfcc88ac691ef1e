"""What a node logs about members that start later than it does."""

import asyncio
import logging

from retinue.node.status.problems import log_problems
from tests.serving import Nodes
from tests.waiting import wait_until


def test_missing_members_become_a_warning_only_if_they_stay_away(fast_forward, tmp_path, caplog):
    def levels(text):
        return [record.levelname for record in caplog.records if text in record.getMessage()]

    async def start_logging():
        return asyncio.create_task(log_problems(nodes.node(0)))

    def has_warned():
        fast_forward.pass_time(0.5)
        return all("WARNING" in levels(text) for text in texts)

    nodes, texts = Nodes(fast_forward, tmp_path), ("reaches no other node", "The link to")
    nodes.start(1, 2, 0)
    nodes.wait_for(2)
    nodes.stop()
    caplog.clear()
    caplog.set_level(logging.INFO)
    nodes.start(0)
    task = fast_forward.run(start_logging())
    try:
        wait_until(has_warned)
    finally:
        task.get_loop().call_soon_threadsafe(task.cancel)
    assert [levels(text)[0] for text in texts] == ["INFO", "INFO"]
