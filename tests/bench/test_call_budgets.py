"""Python calls per operation, against a budget. Unlike a time, they do not depend on the machine or its load.

After a gain, lower the budget. `bench/lockstep.py --functions` shows where the calls are. They miss the work inside a
loop, which `bench/instructions.py` counts.
"""

import json
import subprocess
import sys
from pathlib import Path

import pytest

BENCH = Path(__file__).parents[2] / "bench"
TOLERANCE = 1.05

BUDGETS = {
    "SET, one client": {"leader": 162, "follower": 38},
    "SET, pipelines of 16": {"leader": 14, "follower": 2.7},
    "SET": {"leader": 7.6, "follower": 0.7},
    "GET": {"leader": 12, "follower": 0},
    "SET EX": {"leader": 33.6, "follower": 3.7},
    "SET NX": {"leader": 46.9, "follower": 1.7},
    "INCR": {"leader": 16.7, "follower": 0.7},
    "script": {"leader": 128.6, "follower": 3.7},
    "HSET": {"leader": 59.0, "follower": 1.9},
    "ZINCRBY": {"leader": 71.0, "follower": 6.9},
    "LPUSH and RPOP": {"leader": 149.4, "follower": 0.7},
    "MULTI of ten": {"leader": 350, "follower": 9.7},
    "HSET and HGET, pipelines of 50": {"leader": 116.4, "follower": 2.1},
    "Celery job": {"leader": 1728, "follower": 218},
    "RQ job": {"leader": 6244, "follower": 1044},
    "HTTP PUT": {"leader": 71.6, "follower": 0.7},
    "HTTP PUT of JSON": {"leader": 82.6, "follower": 0.7},
    "HTTP POST /set": {"leader": 80.6, "follower": 0.7},
    "HTTP GET": {"leader": 64.0, "follower": 0},
    "expiry": {"leader": 7.4, "follower": 2.1},
}


def counted(script, *options):
    return json.loads(subprocess.check_output([sys.executable, "-P", BENCH / script, *options], timeout=100))


@pytest.mark.slow(unless=["sharded table"])
@pytest.mark.parametrize("options", [[], ["--sharded"]], ids=["small table", "sharded table"])
def test_each_operation_keeps_its_budget_on_each_role(options):
    calls = counted("lockstep.py", *options)
    assert calls.keys() == BUDGETS.keys()
    wrong = {
        (workload, role): calls[workload][role]
        for workload, budgets in BUDGETS.items()
        for role, budget in budgets.items()
        if not budget / 2 <= calls[workload][role] <= budget * TOLERANCE
    }
    assert wrong == {}


def test_the_blocking_client_keeps_its_budget():
    calls = counted("client_calls.py")
    assert 27 <= calls["Client.put"] <= 54 * TOLERANCE
    assert 27 <= calls["Client.get"] <= 58 * TOLERANCE
