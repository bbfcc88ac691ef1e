"""Power cuts under load lose no acknowledged write, raise no alarm and need no operator."""

import random
import time
from functools import partial

import pytest

from retinue.node.storage.directory import lock_holder
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

CUTS = 10


@pytest.mark.parametrize("reboot", [True, False], ids=["reboot", "outage"])
@pytest.mark.parametrize(("cut", "count"), [(1, 1), (1, 3), (3, 3)])
def test_cuts_under_load(new_rack, cut, count, reboot):
    rack = new_rack(count)
    rack.start()
    ids = {name: rack.status(name)["node_id"] for name in rack.names}
    for _ in range(CUTS):
        with rack.load():
            rack.write_back()
            rack.wait_for_writes(random.choice((0, 5, 200)))
            rack.cut(random.sample(rack.names, cut), reboot=reboot)
        rack.start()
        for name in rack.names:
            status = rack.status(name)
            assert (status["node_id"], status["damage"], status["quarantined"]) == (ids[name], None, False)
    assert rack.lost() == []
    assert [name for name in rack.names if "Traceback" in rack.log(name)] == []


@pytest.mark.parametrize("count", [1, 3])
def test_cuts_during_the_first_starts(new_rack, count):
    rack = new_rack(count)
    for number in range(CUTS):
        rack.cluster.launch()
        name = random.choice(rack.names)
        wait_until(partial(lock_holder, rack.disks[name].path), "the node opens its store", poll_s=0.001)
        time.sleep(random.uniform(0, 0.002 * 2**number))
        rack.cut(rack.names, reboot=random.random() < 0.5)
    rack.start()
    assert rack.lost() == []
    assert [name for name in rack.names if rack.status(name)["damage"] or rack.has_copy(name)] == []


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize(("synchronous", "loses"), [("OFF", True), ("FULL", False)])
def test_control_only_syncs_save_the_writes(new_rack, count, synchronous, loses):
    """This searches the disks, because a node that notices a loss serves nothing."""
    rack = new_rack(count, synchronous=synchronous)
    rack.start()
    for disk in rack.disks.values():
        disk.sync()
    with rack.load():
        rack.cut(rack.names, reboot=True)
    stored = b"".join(file.read_bytes() for disk in rack.disks.values() for file in disk.path.glob("retinue.db*"))
    values = [value.encode() for value in rack.acknowledged.values() if len(value) > 100]
    # The end of a page may split one end of a value.
    assert any(value[:16] not in stored and value[-16:] not in stored for value in values) == loses
