"""Each test runs on each file system."""

import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.system.cluster.test_disk_full import may_mount
from tests.system.power.disks import MOUNT_OPTIONS, Disk
from tests.system.power.rack import Rack


@pytest.fixture(params=MOUNT_OPTIONS)
def mount(request, tmp_path):
    """Mounts a new disk at a path, until the test ends."""
    if not (may_mount() and Path("/dev/loop-control").exists()):
        pytest.skip("only root may mount an image, and it needs loop devices")
    if shutil.which(f"mkfs.{request.param}") is None:
        pytest.skip(f"needs mkfs.{request.param}")

    def mount(path):
        disk = Disk(tmp_path / f"{path.name}.image", path, request.param)
        mounted.callback(disk.remove)
        return disk

    with ExitStack() as mounted:
        yield mount


@pytest.fixture
def new_rack(mount, tmp_path):
    """Makes a rack whose nodes have not started yet."""

    def new(count, **settings):
        rack = Rack(tmp_path / "cluster", mount, count, settings)
        running.callback(rack.cluster.stop)
        return rack

    with ExitStack() as running:
        yield new
