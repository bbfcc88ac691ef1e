"""Record directories of `LocalCluster`: `python -m tests.releases.record_embedded COMMIT`, as `record.py` does.

It writes `embedded1.tar.xz` and `embedded3.tar.xz` into `tests/releases/COMMIT`, with one node and with three. Each has
the directory that a program has left at its end, with the keys of `record_databases.py`, and `expected.json`.
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.releases.record import HERE, Release, pack, remove_boot_ids
from tests.releases.record_databases import observe_databases, write_databases
from tests.releases.workload import consecutive_ports

NODE_COUNTS = (1, 3)

# It holds the directory until its input ends.
PROGRAM = """
import sys
from retinue import LocalCluster
with LocalCluster({nodes}, directory={directory!r}, port={port}, log_retention=60) as cluster:
    print(cluster.proxy_url, flush=True)
    sys.stdin.read()
"""


def record(release: Release, nodes: int) -> Path:
    folder, port = release.scratch / f"embedded{nodes}", consecutive_ports(nodes)
    command = [sys.executable, "-Pc", PROGRAM.format(nodes=nodes, directory=str(folder), port=port)]
    with subprocess.Popen(command, env=release.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
        program.stdout.readline()
        write_databases(port, folder)
        expected = observe_databases(port)
    assert program.returncode == 0
    (folder / "expected.json").write_text(json.dumps(expected))
    remove_boot_ids(folder)
    return folder


def main(commit: str) -> None:
    (HERE / commit).mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch:
        release = Release(commit, Path(scratch))
        for nodes in NODE_COUNTS:
            pack(record(release, nodes), HERE / commit / f"embedded{nodes}.tar.xz")


if __name__ == "__main__":
    main(sys.argv[1])
