"""A leader whose disk hangs is not at work, although its process runs."""

import time

import pytest

from tests.waiting import wait_until


@pytest.mark.slow
@pytest.mark.parametrize("value_bytes", [10, 3 << 20], ids=["in the loop", "in the thread"])
def test_a_leader_whose_commit_hangs_is_replaced_before_any_step_could_end(new_rack, value_bytes):
    rack = new_rack(3, step_limit_ms="200000")
    rack.start()
    with rack.load():
        (leader,) = [name for name in rack.names if rack.status(name)["serving"]]
    with rack.client(timeout_s=30) as client:
        client.put("before", 1)
        time.sleep(2)  # A small commit follows each write, and must not be the one that hangs.
        with rack.disks[leader].hung():
            client.put("key", value := "v" * value_bytes)
            rack.acknowledged["key"] = value
            assert any(rack.status(name)["serving"] for name in rack.names if name != leader)
    wait_until(lambda: rack.status(leader).get("serving") is False)
    assert rack.lost() == []
