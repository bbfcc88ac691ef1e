"""The cost of the blocking client and of redis-py, against one node in another process.

    python bench/client_calls.py      # Python calls per operation, libraries included, as JSON

`bench/instructions.py --client` runs this under callgrind.
"""

import argparse
import gc
import json
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import redis

if __name__ == "__main__":
    sys.path.append(str(Path(__file__).resolve().parents[1]))

from bench.lockstep import dumped, start_callgrind
from bench.workloads.commands import VALUE
from retinue import Client, LocalCluster

KEYS = [f"key:{number:012}" for number in range(200)]


def _repeat(operation: Callable[[str], object]) -> None:
    for key in KEYS:
        operation(key)


def _calls(operation: Callable[[str], object]) -> float:
    events = Counter[str]()

    def count(frame: object, event: str, argument: object) -> None:
        events[event] += 1

    sys.setprofile(count)
    _repeat(operation)
    sys.setprofile(None)
    return round(events["call"] / len(KEYS), 1)


def main() -> None:
    """Warm each operation up, and measure it."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--callgrind", action="store_true", help=argparse.SUPPRESS)
    is_callgrind, calls = parser.parse_args().callgrind, {}
    with LocalCluster(1) as cluster, Client(cluster.urls) as client, redis.Redis.from_url(cluster.redis_url) as peer:
        operations: dict[str, Callable[[str], object]] = {
            "Client.put": lambda key: client.put(key, VALUE),
            "Client.get": client.get,
            "redis-py SET": lambda key: peer.set(key, VALUE),
            "redis-py GET": peer.get,
        }
        gc.disable()
        if is_callgrind:
            start_callgrind()
        for name, operation in operations.items():
            _repeat(operation)
            if is_callgrind:
                with dumped(name, len(KEYS)):
                    _repeat(operation)
            else:
                calls[name] = _calls(operation)
    if not is_callgrind:
        print(json.dumps(calls, indent=1))


if __name__ == "__main__":
    main()
