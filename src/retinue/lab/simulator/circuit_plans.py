"""The plans of runs with clients of proxies (`circuit_clients.py`)."""

import random

import msgspec

from retinue.lab.simulator.faults import (
    SeedPlan,
    draw_deserted,
    draw_elected,
    draw_mixed,
    draw_replaced,
    draw_scattered,
)
from retinue.lab.simulator.member_faults import draw_members

_BASES = draw_mixed, draw_mixed, draw_elected, draw_scattered, draw_deserted, draw_replaced, draw_members
_SHORT_KEEP_MS = 200.0


def draw_circuits(rng: random.Random) -> SeedPlan:
    """A plan with clients of proxies.

    Half of the runs have few faults, and in a quarter leaders delete records early.
    """
    plan = rng.choice(_BASES)(rng)
    is_calm = rng.random() < 0.5
    faults = {fault: min(count, 2) if is_calm else count for fault, count in plan.faults.items()}
    proxies, keep_ms = rng.randint(2, 3), rng.choice((0, 0, 0, _SHORT_KEEP_MS))
    return msgspec.structs.replace(plan, faults=faults, clients=1, proxies=proxies, circuit_keep_ms=keep_ms)


def draw_forgetful(rng: random.Random) -> SeedPlan:
    """A plan with clients of proxies that stay away for longer than leaders keep their records and messages."""
    return msgspec.structs.replace(draw_circuits(rng), circuit_keep_ms=_SHORT_KEEP_MS)
