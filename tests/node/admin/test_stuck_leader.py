"""A leader whose disk is stuck does not keep its place by announcing long steps."""

import pytest

from retinue.core.events import Announce
from tests.node.admin.test_requests import nodes, three  # noqa: F401
from tests.waiting import wait_until

# ruff: noqa: F811


@pytest.mark.parametrize("by_core", [False, True])
def test_a_leader_with_a_full_disk_ends_its_step_and_begins_no_other(host, three, by_core):
    leader, follower = three.node(0), three.node(1)

    async def limit_pages(count):
        async with leader.driver._commits.paused():
            leader.driver.store._db.execute(f"PRAGMA max_page_count={count}").fetchall()

    async def write_and_announce():
        leader.try_put("key", "v" * 100_000, 100_000, lambda result: None)
        await announce()
        return leader.driver.disk_full

    async def announce():
        driver = leader.driver
        if by_core and not driver.disk_full:  # As for a busy follower.
            driver._perform_rare(Announce(leader.replica.long_steps.announce(driver.now_ms)))
        else:
            driver.announcer.announce()

    wait_until(lambda: host.run(announce()) or follower.cluster.leader_is_busy)
    host.run(limit_pages(1))
    assert not leader.cluster.is_stale
    wait_until(lambda: host.run(write_and_announce()))
    assert leader.cluster.is_stale
    wait_until(lambda: host.run(announce()) or not follower.cluster.leader_is_busy)
    assert leader.driver.now_ms <= leader.driver.due_ms
    host.run(limit_pages(1_000_000))
