"""Expiry benchmark: how long three synced nodes take to delete keys that all expire at the same instant.

    python bench/expiry.py --keys 1000000

It ends when no node has a key left. Reads do not see the keys meanwhile.
"""

from __future__ import annotations

import argparse
import socket
import sys
import tempfile
import time
from pathlib import Path
from urllib.parse import urlsplit

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).resolve().parents[1] / "src"), str(Path(__file__).resolve().parents[1])]

from bench.harness.running import at_least
from bench.workloads.commands import VALUE, command
from retinue import LocalCluster

PIPELINE = 1000
FILL_S_PER_KEY = 90e-6


def _fill(url: str, keys: int, expires_ms: int) -> None:
    parts = urlsplit(url)
    with socket.create_connection((parts.hostname, parts.port)) as sock, sock.makefile("rb") as replies:
        for first in range(0, keys, PIPELINE):
            numbers = range(first, min(first + PIPELINE, keys))
            sock.sendall(b"".join([command("SET", f"key:{each:012}", VALUE, "PXAT", expires_ms) for each in numbers]))
            if (received := replies.read(5 * len(numbers))) != b"+OK\r\n" * len(numbers):
                sys.exit(f"A write failed: {received[:200]!r}")


def main() -> None:
    """Fill a cluster, wait for the instant, and print the time until it is empty."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=at_least(1), default=1_000_000, help="how many keys (1000000)")
    keys = parser.parse_args().keys
    with tempfile.TemporaryDirectory() as folder, LocalCluster(3, directory=folder) as cluster:
        expires_s = time.time() + 2 + keys * FILL_S_PER_KEY
        _fill(cluster.redis_url, keys, int(expires_s * 1000))
        if time.time() > expires_s:
            sys.exit("The keys expired while they were written: use an idle machine, or raise FILL_S_PER_KEY.")
        time.sleep(expires_s - time.time())
        for client in [node.client() for node in cluster.nodes]:
            while client.status()["keys"]:
                time.sleep(0.1)
        print(f"{keys:,} keys were deleted on three nodes in {time.time() - expires_s:.1f} s.")


if __name__ == "__main__":
    main()
