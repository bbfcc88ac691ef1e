"""A leader whose disk is stuck does not keep its place by announcing long steps."""

from tests.node.admin.test_requests import nodes, three  # noqa: F401
from tests.waiting import wait_until

# ruff: noqa: F811


def test_a_leader_with_a_full_disk_ends_its_step_and_begins_no_other(host, three):
    leader, follower = three.node(0), three.node(1)

    async def limit_pages(count):
        async with leader.driver._commits.paused():
            leader.driver.store._db.execute(f"PRAGMA max_page_count={count}").fetchall()

    async def write_and_announce():
        leader.try_put("key", "v" * 100_000, 100_000, lambda result: None)
        leader.announce_long_step()
        return leader.driver.disk_full

    async def announce():
        leader.announce_long_step()

    wait_until(lambda: host.run(announce()) or follower.cluster.leader_is_busy)
    host.run(limit_pages(1))
    wait_until(lambda: host.run(write_and_announce()))
    wait_until(lambda: host.run(announce()) or not follower.cluster.leader_is_busy)
    host.run(limit_pages(1_000_000))
