"""Damage after a power cut is noticed, and a power cut during a healing loses nothing."""

import os
import random
import re
import time

import pytest

from retinue.node.storage.directory import COPY_NAME, DATABASE_NAME, STAGING_NAME
from retinue.node.storage.watermark import SYNC_DELAY_S
from tests.system.cluster.verification import led, wait_for_agreement
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def overwrite(file, offset, content):
    with file.open("r+b") as opened:
        opened.seek(offset)
        opened.write(content)


WAL_DAMAGES = {
    "truncated": lambda wal: os.truncate(wal, 5000),
    "first_block": lambda wal: overwrite(wal, 0, bytes(4096)),
    "zeroed": lambda wal: overwrite(wal, 0, bytes(wal.stat().st_size)),
    "deleted": os.unlink,
}


def write_and_cut(rack, names, victim, damage):
    with rack.load():
        pass
    time.sleep(5 * SYNC_DELAY_S)  # Only a cut could show whether the watermark is on the disk.
    rack.cut(names, reboot=True)
    WAL_DAMAGES[damage](rack.disks[victim].path / f"{DATABASE_NAME}-wal")


def damage_state(rack, name):
    return (rack.status(name).get("damage") or {}).get("state")


@pytest.mark.parametrize("damage", WAL_DAMAGES)
def test_a_single_node_loses_nothing_in_silence(new_rack, damage):
    rack = new_rack(1)
    rack.start()
    write_and_cut(rack, rack.names, "leader", damage)
    rack.cluster.launch()
    wait_until(lambda: rack.status("leader"), "it responds")
    if rack.status("leader")["voter"]:  # The database file may just have got all that the WAL had.
        assert rack.lost() == []
    else:
        wait_until(lambda: rack.status("leader")["damage"]["obstacle"] == "last_copy", "it names the obstacle")


@pytest.mark.parametrize("damage", WAL_DAMAGES)
def test_a_damaged_node_and_a_lagging_one_do_not_outvote_the_intact_one(new_rack, damage):
    rack = new_rack(3)
    rack.start()
    intact = led(rack.cluster)
    victim, lagging = (name for name in rack.names if name != intact)
    rack.cut([lagging], reboot=True)
    write_and_cut(rack, [intact, victim], victim, damage)
    rack.cluster.launch([victim, lagging])
    wait_until(lambda: damage_state(rack, victim) or rack.status(lagging).get("leader") in (victim, lagging))
    rack.start()
    assert rack.lost() == []


def write_marked_value(rack):
    """Write a value that is easy to find in the files of all nodes, and return a part of it."""
    mark = random.randbytes(8).hex()
    with rack.client(timeout_s=60) as client:
        client.put(f"key-{mark}", mark * 3)
    rack.acknowledged[f"key-{mark}"] = mark * 3
    with rack.load():
        pass
    wait_for_agreement(rack.cluster)
    return mark.encode()


def alter_value(folder, mark):
    for file in folder.glob(f"{DATABASE_NAME}*"):
        for found in re.finditer(mark, file.read_bytes()):
            overwrite(file, found.start(), b"!")


@pytest.mark.parametrize("way", ["from_memory", "from_a_snapshot", "as_a_learner"])
@pytest.mark.parametrize(
    ("sign", "within_s"), [(STAGING_NAME, 0.1), (COPY_NAME, 0.01), (f"{COPY_NAME}/{DATABASE_NAME}", 0), (COPY_NAME, 1)]
)
def test_a_cut_during_a_healing(new_rack, way, sign, within_s):
    """The cut comes while the fresh store is written, and before, during and after the exchange of the files."""
    rack = new_rack(3, scrub_interval_s="0.2")
    rack.start()
    mark, victim = write_marked_value(rack), random.choice(rack.names)
    disk = rack.disks[victim]
    if way != "from_memory":
        rack.cluster.stop([victim])
    with rack.load():
        if way == "as_a_learner":
            overwrite(disk.path / DATABASE_NAME, 0, bytes(4096))
        else:
            alter_value(disk.path, mark)
        disk.sync()
        rack.cluster.launch()
        signs = [disk.path / sign, disk.path / COPY_NAME / DATABASE_NAME]  # The first may be gone before it is seen.
        wait_until(lambda: any(map(os.path.exists, signs)), "the healing has come that far", 120, 0.001)
        time.sleep(random.uniform(0, within_s))
        rack.cut(random.choice([[victim], rack.names]), reboot=random.random() < 0.5)
    rack.start()
    assert rack.lost() == []
    assert [name for name in rack.names if "Traceback" in rack.log(name)] == []


def test_a_single_node_that_reports_a_healing_survives_a_cut(new_rack):
    rack = new_rack(1, scrub_interval_s="0.2")
    rack.start()
    alter_value(rack.disks["leader"].path, write_marked_value(rack))
    rack.disks["leader"].sync()
    with rack.load():
        wait_until(lambda: damage_state(rack, "leader") == "healed", "it heals", 120)
        rack.cut(rack.names, reboot=True)
    rack.start()
    assert (damage_state(rack, "leader"), rack.lost()) == (None, [])
