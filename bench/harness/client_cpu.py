"""The CPU time of a process that calls the blocking client or redis-py, in short alternating rounds."""

from __future__ import annotations

import statistics
import subprocess
import sys
from collections import defaultdict
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

from rich.table import Table

from bench.harness.running import CHECKOUT, format_ratio, new_table
from bench.systems.proxy_process import own_environment
from retinue import LocalCluster
from retinue.errors import ClusterError

REDIS_PY = "redis-py"
OPERATIONS = ("put", "get")
"""The puts come first, so that the gets find their keys."""

ROUNDS_PER_START = 8

# This runs on the source of other commits too. The first call is not measured, because it may have to connect.
_CALLER = """
import sys, time, redis, retinue
url, keys, value = sys.argv[1], [f"key:{number:012}" for number in range(200)], "v" * 100
client = redis.Redis.from_url(url) if url.startswith("redis") else retinue.Client(url)
put = client.set if url.startswith("redis") else client.put
for line in sys.stdin:
    call = client.get if line.strip() == "get" else lambda key: put(key, value)
    call(keys[0])
    begun_s = time.process_time()
    for key in keys:
        if call(key) is None:
            sys.exit(f"{key} is missing.")
    print((time.process_time() - begun_s) / len(keys) * 1e6, flush=True)
"""

Times = dict[str, dict[str, list[float]]]
"""The microseconds of one call in each round, by operation and by caller."""


def _caller(url: str, source: Path) -> subprocess.Popen[str]:
    command, environment = [sys.executable, "-Pc", _CALLER, url], own_environment() | {"PYTHONPATH": str(source)}
    return subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def _round_us(caller: subprocess.Popen[str], operation: str) -> float:
    assert caller.stdout is not None
    print(operation, file=caller.stdin, flush=True)
    if not (line := caller.stdout.readline()):
        raise ClusterError(f"A client has failed in a {operation}: see above.")
    return float(line)


def measure(sources: Mapping[str, Path], starts: int) -> Times:
    """Start the callers so many times, because two processes of one source can differ. Raises `ClusterError`."""
    times_us: Times = {operation: defaultdict(list) for operation in OPERATIONS}
    with LocalCluster(1) as cluster:
        for _ in range(starts):
            with ExitStack() as stack:
                callers = {REDIS_PY: stack.enter_context(_caller(cluster.redis_url, CHECKOUT / "src"))}
                callers |= {name: stack.enter_context(_caller(cluster.url, path)) for name, path in sources.items()}
                for operation in OPERATIONS:
                    for caller in callers.values():
                        _round_us(caller, operation)
                    for number in range(ROUNDS_PER_START):
                        for name in reversed(callers) if number % 2 else callers:
                            times_us[operation][name].append(_round_us(callers[name], operation))
    return times_us


def table(times_us: Times) -> Table:
    """The medians. Each source is compared with redis-py, and each later one also with the first."""
    *baselines, _ = times_us[OPERATIONS[0]]
    columns = ["CPU, µs", *(f"ratio to {baseline}" for baseline in baselines[:2])]
    result = new_table("call", "client", *columns, right=columns)
    for operation, by_caller in times_us.items():
        for number, (name, own_us) in enumerate(by_caller.items()):
            ratios = [format_ratio(own_us, by_caller[baseline]) for baseline in baselines[: min(number, 2)]]
            result.add_row(operation, name, f"{statistics.median(own_us):.1f}", *ratios)
    return result
