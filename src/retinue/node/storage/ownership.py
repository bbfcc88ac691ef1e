"""The cure for a data directory that is mounted into the image's container, and belongs to another user."""

import os
import re
import shlex
from contextlib import suppress
from pathlib import Path


def mount_advice(data_dir: Path) -> str:
    """How to give a mounted directory to the node's user; empty outside the image, or if its owner is not the cause.

    A container cannot learn the directory's path on the host, so the command runs in another one with the same mounts.
    """
    if "RETINUE_IN_IMAGE" not in os.environ:
        return ""
    data_dir = data_dir.absolute()
    # The node creates a missing directory, so it needs the nearest one that exists.
    existing = [each for each in (data_dir, *data_dir.parents[:-1]) if os.access(each, os.F_OK)]
    if not any(map(os.path.ismount, existing)) or not _has_other_owner(existing[0]):
        return ""
    where = shlex.quote(str(existing[0]))
    options = f"{'-R ' if existing[0] == data_dir else ''}{os.geteuid()}:{os.getegid()}"
    cause = f"the node runs as user {os.geteuid()}, but {where} or a file in it belongs to another user."
    by_path = f"`sudo chown {options} DIR`, where DIR is the host's path of {where}"
    if not (container := _container_id()):
        return f"{cause} On the host, run {by_path}. Then start the node again."
    image = f"$(docker inspect -f '{{{{.Image}}}}' {container})"
    return (
        f"{cause} On the host, run `docker run --rm --user 0 --volumes-from {container} --entrypoint chown {image} "
        f"{options} {where}`, and start the node again. If this container has been removed, run {by_path}."
    )


def _has_other_owner(directory: Path) -> bool:
    """Whether a directory or one of its entries belongs to another user, on a mount that can be written."""
    with suppress(OSError):
        if not os.statvfs(directory).f_flag & os.ST_RDONLY:
            user = os.geteuid()
            return directory.stat().st_uid != user or any(each.lstat().st_uid != user for each in directory.iterdir())
    return False


def _container_id() -> str:
    """The short id of this Docker container; empty under other engines.

    Docker mounts /etc/hostname from a directory that is named after the container.
    """
    with suppress(OSError):
        mounts = Path("/proc/self/mountinfo").read_bytes()
        if found := re.search(rb"/containers/([0-9a-f]{64})/hostname ", mounts):
            return found[1][:12].decode()
    return ""
