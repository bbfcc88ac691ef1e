"""Real file systems in images on loop devices, which can lose their power."""

import fcntl
import os
import struct
import subprocess
from contextlib import contextmanager
from pathlib import Path

from tests.node_logs import release_logs_below
from tests.waiting import wait_until

IMAGE_BYTES = 2 << 30
FS_IOC_SHUTDOWN, FIFREEZE, FITHAW = 0x8004587D, 0xC0045877, 0xC0045878
WITHOUT_LOG_FLUSH = 2
MOUNT_OPTIONS = {
    "ext4": "loop,noauto_da_alloc,commit=600",  # It does not make up for a missing sync.
    "xfs": "loop,nouuid",
}


class Disk:
    """A new file system, mounted at `path`."""

    def __init__(self, image: Path, path: Path, kind: str) -> None:
        self.image, self.path, self.kind = image, path, kind
        with image.open("xb") as opened:
            opened.truncate(IMAGE_BYTES)
        subprocess.run([f"mkfs.{kind}", "-q", image], check=True)
        path.mkdir(parents=True)
        self._mount()

    def _mount(self) -> None:
        subprocess.run(["mount", "-t", self.kind, "-o", MOUNT_OPTIONS[self.kind], self.image, self.path], check=True)

    def sync(self) -> None:
        subprocess.run(["sync", "--file-system", self.path], check=True)

    def cut(self) -> None:
        """Nothing more reaches the image, neither cached data nor the journal, and every access fails."""
        self._control(FS_IOC_SHUTDOWN, WITHOUT_LOG_FLUSH)

    @contextmanager
    def hung(self):
        """Every write waits for the end of the block."""
        self._control(FIFREEZE)
        try:
            yield
        finally:
            self._control(FITHAW)

    def _control(self, request: int, argument: int = 0) -> None:
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            device = os.fstat(descriptor).st_dev
            backing = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/loop/backing_file")
            assert self.image.samefile(backing.read_text().strip()), "this would stop another file system"
            fcntl.ioctl(descriptor, request, struct.pack("I", argument))
        finally:
            os.close(descriptor)

    def bring_back(self) -> None:
        """Mount what the image has. The nodes must have ended. Their watchers may hold a log for a moment longer."""
        release_logs_below(self.path)
        wait_until(lambda: subprocess.call(["umount", self.path]) == 0, "the disk is unused")
        if subprocess.check_output(["losetup", "--associated", self.image]):
            # Another mount namespace has inherited the stopped file system, which the same image would bring back.
            copy = self.image.with_suffix(".copy")
            subprocess.run(["cp", "--sparse=always", self.image, copy], check=True)
            copy.replace(self.image)
        self._mount()

    def remove(self) -> None:
        subprocess.run(["umount", "--lazy", self.path], check=True)
        self.image.unlink()
