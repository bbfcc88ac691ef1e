"""Record a store with a sparing flush: `python -m tests.releases.record_flush COMMIT`, as `record.py` does.

It writes `tests/releases/COMMIT/flush.tar.xz`: the data of a single node that was killed, and `expected.json`. The
checkpoint has many keys, and the log has the flush that deleted them while the proxy had a client.
"""

import sys
from pathlib import Path

import redis

from retinue.node.writes.commands import LISTED_KEYS
from tests.releases.record import Release, stored_state
from tests.releases.record_collections import add, force_checkpoint, main, observe
from tests.releases.workload import connect, request


def write_flush(release: Release, port: int, folder: Path) -> dict[str, str]:
    with redis.from_url(release.retinue("proxy-url").strip(), protocol=2) as client:
        client.mset(dict.fromkeys(range(LISTED_KEYS + 1), "flushed"))
        force_checkpoint(port, folder)
        before_tail = request(port, "GET", "/status").json_object["last_version"]
        client.flushall()
        client.set("after the flush", "stays")
        add(client, "new", 0)
    assert stored_state(folder / "leader")["floor"] <= before_tail, "the tail was compacted: record again"
    assert request(port, "GET", "/status").json_object["store_format"] >= 8, "the flush was not a sparing one"
    with connect(port) as client:
        return observe(client)


if __name__ == "__main__":
    main(sys.argv[1], "flush", write_flush)
