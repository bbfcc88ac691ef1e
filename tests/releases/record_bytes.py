"""Record a store of format 10: `python -m tests.releases.record_bytes COMMIT`, as `record.py` does.

It writes `tests/releases/COMMIT/bytes.tar.xz`: the data of a single node that was killed, a backup of the same state,
and `expected.json`. The checkpoint and the log both have bytes that are valid UTF-8, beside the same values as text.
"""

import sys
from pathlib import Path

from retinue import Client
from retinue.node.storage.rows import BYTES_FORMAT
from tests.releases.record import Release, stored_state
from tests.releases.record_collections import force_checkpoint, main
from tests.releases.workload import request

VALUES = {"ascii": b"abc", "empty": b"", "utf-8": "grüß".encode(), "json": b"{}", "binary": b"\xff\0", "text": "abc"}
WAYS = ("put", "ttl", "batch")
TTL_S = 50 * 365 * 86_400


def write_values(client: Client, prefix: str) -> list[int]:
    """Write each value in each way, and return the versions. A second call with this prefix is a retry."""
    batch = {f"{prefix}/batch/{name}": value for name, value in VALUES.items()}
    receipts = [client.batch(batch, request_id=f"{prefix}-batch")]
    for name, value in VALUES.items():
        receipts.append(client.put(f"{prefix}/put/{name}", value, request_id=f"{prefix}-put-{name}"))
        receipts.append(client.put(f"{prefix}/ttl/{name}", value, ttl=TTL_S, request_id=f"{prefix}-ttl-{name}"))
    return [receipt.version for receipt in receipts]


def write_bytes(release: Release, port: int, folder: Path) -> dict[str, list[int]]:
    with Client(f"http://127.0.0.1:{port}") as client:
        write_values(client, "old")
        force_checkpoint(port, folder)
        versions = write_values(client, "new")
    assert stored_state(folder / "leader")["floor"] < min(versions), "the tail was compacted: record again"
    assert request(port, "GET", "/status").json_object["store_format"] >= BYTES_FORMAT, "the bytes became text"
    release.retinue(f"backup {folder / 'backup.jsonl.gz'} --url http://127.0.0.1:{port}")
    return {"versions": versions}


if __name__ == "__main__":
    main(sys.argv[1], "bytes", write_bytes)
