"""What a busy machine must not change: the verdict on random delays, and the time that the probes get."""

import asyncio
import math
import random

import pytest

from retinue.lab.grader.probes import defects
from retinue.lab.grader.probes.budget import TimeLimit
from retinue.lab.grader.probes.delays import SingleWrites
from retinue.lab.grader.probes.findings import ProbeOutcome
from retinue.lab.grader.probes.subject import Subject, pools_at
from retinue.lab.grader.probes.tracking import Copy, Tracked
from retinue.lab.targets.dialects import DIALECTS
from retinue.lab.targets.foreign.discovery import Api

FOLLOWERS = [f"follower{number}" for number in range(1, 6)]
RUNS = 100
DELAYS = {
    "random": lambda rng: [rng.uniform(100, 800) for _ in FOLLOWERS],
    "constant": lambda _: [450] * len(FOLLOWERS),
    "shared": lambda rng: [rng.uniform(100, 800)] * len(FOLLOWERS),
    "per follower": lambda _: [100, 275, 450, 625, 800],
}


def verdicts(delays, stall_ms, hiccups=0):
    """The verdicts on ten writes whose sends each come up to `stall_ms` late, as reads at the leader show.

    In the first `hiccups` writes one send is a second late, and no read shows it.
    """
    found = []
    for seed in range(RUNS):
        rng, subject = random.Random(seed), Subject(lambda _: None)
        subject.connect(pools_at(dict.fromkeys(["leader", *FOLLOWERS], "http://127.0.0.1:1")), Api(DIALECTS["set"]))
        subject.max_delay_ms = 800
        writes = SingleWrites(subject, 100)
        for number in range(10):
            arrivals = [delay + rng.uniform(0, stall_ms) for delay in DELAYS[delays](rng)]
            arrivals[rng.randrange(len(arrivals))] += 1000 * (number < hiccups)
            polled = [40 * math.floor(ms / 40) for ms in arrivals]
            copies = [Copy(node, ms, ms + 50) for node, ms in zip(FOLLOWERS, polled, strict=True)]
            writes.writes.append(Tracked("k", "v", 0, copies, stall_ms=stall_ms))
        writes.judge_randomness()
        found.append(subject.verdict(defects.DELAY_NOT_RANDOM))
    return found


@pytest.mark.parametrize("delays", ["constant", "shared", "per follower"])
def test_noise_does_not_pass_for_a_random_delay(delays):
    assert {*verdicts(delays, 0)} == {ProbeOutcome.FOUND}
    assert ProbeOutcome.OK not in verdicts(delays, 0, hiccups=2)
    assert ProbeOutcome.OK not in verdicts(delays, 350) + verdicts(delays, 1000)


def test_random_delays_are_never_accused_and_pass_on_a_quiet_machine():
    assert {*verdicts("random", 0)} == {ProbeOutcome.OK}
    assert ProbeOutcome.FOUND not in verdicts("random", 100) + verdicts("random", 1000)


def test_a_start_does_not_count_against_the_limit():
    async def probe(budget, steps):
        async with budget.running():
            with budget.stopped():
                await asyncio.sleep(10 * budget.limit_s)
                steps.append("started")
            await asyncio.Event().wait()
        steps.append("ended")

    budget, steps = TimeLimit(0.01), []
    asyncio.run(probe(budget, steps))
    assert (steps, budget.is_spent) == (["started", "ended"], True)
