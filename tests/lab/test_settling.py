"""What a watch records of the replicas."""

import asyncio

from retinue.lab.settling import KeyPoller
from tests.lab.simulating import on_target


def test_a_slow_poll_does_not_undo_what_a_faster_one_has_seen():
    """The key would seem to have gone and come back."""

    async def scenario(target):
        watch = KeyPoller(target)
        watch.keys = [f"other{number}" for number in range(200)]
        slow = asyncio.create_task(watch.poll())
        await target.write("key", "value")
        watch.keys = ["key"]
        await watch.poll()
        assert not slow.done()
        await slow
        return [cell and cell.value for cell in watch.changes[await target.leader()]["key"]]

    assert on_target(scenario) == ["value"]


def test_all_keys_are_compared_although_only_some_are_recorded():
    async def scenario(target):
        watch, leader = KeyPoller(target), await target.leader()
        watch.recorded = {"key"}
        for value in ("first", "second"):
            await target.write("key", value)
            await target.write("other", value)
            await watch.poll()
        changes = {key: [cell.value for cell in cells] for key, cells in watch.changes[leader].items()}
        return changes, set(watch.dumps[leader])

    assert on_target(scenario) == ({"key": ["first", "second"]}, {"key", "other"})
