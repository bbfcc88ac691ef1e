"""The libraries whose queues are streams with consumer groups. Only the job benchmarks and their tests install them."""

import os
import shutil
import subprocess
import sys
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from bench.harness.running import BENCH_DIR, CHECKOUT
from retinue.errors import ClusterError

WORKERS = {
    "pydocket": "pydocket_app",
    "taskiq": "taskiq worker taskiq_app:broker",
    "faststream": "faststream run faststream_app:app",
}
"""What follows `python -m` in the command of each library's worker."""

LOCK = CHECKOUT / "requirements/streams.txt"
_ALL = 1 << 30


def installed() -> Path:
    """The folder with the packages of `LOCK`, which the first call installs. Raises `ClusterError`."""
    folder = BENCH_DIR / "packages" / f"streams-{sys.implementation.cache_tag}-{zlib.crc32(LOCK.read_bytes()):08x}"
    if not folder.is_dir():
        temporary = folder.with_suffix(f".{os.getpid()}")
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--require-hashes", "-r", str(LOCK)]
        done = subprocess.run([*pip, "--target", str(temporary)], capture_output=True, text=True, check=False)
        if done.returncode:
            raise ClusterError(f"The packages of {LOCK} cannot be installed: {done.stderr.strip()[-500:]}")
        try:
            temporary.rename(folder)
        except OSError:  # Another process has installed them meanwhile.
            shutil.rmtree(temporary)
    return folder


def unfinished_entries(client: Any) -> Iterator[bytes]:
    """The values of the entries that a group has not read, or not acknowledged. Other entries never run again."""
    for key in client.scan_iter(count=1000, _type="stream"):
        for group in client.xinfo_groups(key):
            pending = {each["message_id"] for each in client.xpending_range(key, group["name"], "-", "+", _ALL)}
            entries = client.xrange(key, b"(" + group["last-delivered-id"])
            entries += [entry for id_ in pending for entry in client.xrange(key, id_, id_)]
            yield from (value for _, fields in entries for value in fields.values())
