"""Random faults for a cluster with a dashboard, and what its nodes themselves say once they have settled."""

import random
import time
from contextlib import suppress
from typing import NamedTuple

from retinue.client.blocking import call
from retinue.errors import RetinueError
from retinue.server.feed.canvas import PAINTED
from tests.waiting import PRACTICE_START_S, WAIT_TIMEOUT_S

SETTLED_S = 2.5
"""A cluster has settled when nothing has changed for this time, which is longer than a failover."""

AGREEMENT_S = 60.0
KEYS = list(PAINTED)
CURES = {"down": "start", "paused": "resume", "cut": "heal"}
FAULTS = {"kill": "down", "pause": "paused", "cut": "cut"}


class Facts(NamedTuple):
    """What a view must show. `old` has the number of keys that differ from the leader's, for each follower."""

    leader: str | None
    states: dict[str, str]
    write_quorum: int | None
    takes_writes: bool
    old: dict[str, int]


class Schedule:
    """Acts on a cluster through its dashboard, and reads the nodes without it."""

    def __init__(self, live, seed):
        self.live = live
        self.random = random.Random(seed)
        self.steps = []
        with live.watching() as page:
            self.urls = {member["name"]: member["url"] for member in next(iter(page))["members"]}
        self.faults = {}
        self._last_values = {}
        """The data of each node just before it was killed or paused."""
        self._unwritten = self.random.sample(KEYS, len(KEYS))

    @property
    def next_key(self):
        return self._unwritten[-1]

    def do(self, name, action):
        self.steps.append(f"{action} {name}")
        if action in ("kill", "pause"):
            self._last_values[name] = self.values(name)
        path = f"{self.live.path}/nodes/{name}/{action}"
        address = f"127.0.0.1:{self.live.record.port}"
        call(address, "POST", path, token=self.live.record.token, timeout_s=PRACTICE_START_S).checked()
        if action in FAULTS:
            self.faults[name] = FAULTS[action]
        else:
            del self.faults[name]

    def step(self):
        """Change the write quorum, or harm or cure one or two nodes. The leader is chosen most often."""
        facts = self.facts()
        if facts.takes_writes and self.random.random() < 0.25:
            self.set_quorum(self.random.randint(1, len(self.urls) - 1))
            return
        for _ in range(self.random.randint(1, 2)):
            likely = [*self.faults, *self.faults] + [facts.leader] * 3 * (facts.leader is not None)
            name = self.random.choice([*self.urls, *likely])
            self.do(name, CURES[self.faults[name]] if name in self.faults else self.random.choice(list(FAULTS)))

    def set_quorum(self, write_quorum):
        status = self.live("PATCH", "/config", {"write_quorum": write_quorum}).status
        self.steps.append(f"quorum {write_quorum}: {status}")

    def write(self):
        """Give some keys another value if the cluster takes writes. No key is written twice."""
        facts = self.facts()
        for _ in range(self.random.randint(1, 3) if facts.takes_writes else 0):
            key = self._unwritten.pop()
            value = 3 if self.values(facts.leader).get(key) != "3" else 1
            self.steps.append(f"write {key}: {self.live('PUT', f'/kv/{key}', {'value': value}).status}")

    def _read(self, name, path):
        return call(self.urls[name], "GET", path, timeout_s=WAIT_TIMEOUT_S).checked().json_object

    def values(self, name):
        return {item["key"]: item["value"] for item in self._read(name, "/previews?limit=200")["items"]}

    def facts(self):
        running = [name for name in self.urls if self.faults.get(name, "cut") == "cut"]
        statuses = {name: self._read(name, "/status") for name in running}
        states = {name: self.faults.get(name, "up") for name in self.urls}
        epoch = max((status["epoch"] for status in statuses.values()), default=0)
        leader = next(
            (name for name in running if (statuses[name]["role"], statuses[name]["epoch"]) == ("leader", epoch)), None
        )
        if leader is None:
            return Facts(None, states, None, False, {})
        values = self._last_values | {name: self.values(name) for name in running}
        old = {name: len(values[leader].items() - values[name].items()) for name in self.urls if name != leader}
        return Facts(leader, states, statuses[leader]["write_quorum"], statuses[leader]["writable"], old)

    def settle(self):
        """Wait until the nodes have said the same for a while, and return that."""
        deadline_s = time.monotonic() + AGREEMENT_S
        facts, since_s = None, 0.0
        while facts is None or time.monotonic() < since_s + SETTLED_S:
            assert time.monotonic() < deadline_s, f"the cluster does not settle after {self.steps}"
            now = None
            with suppress(RetinueError):
                now = self.facts()
            if now != facts:
                facts, since_s = now, time.monotonic()
            time.sleep(0.25)
        return facts

    def check(self, *views):
        """Assert that each view, a function that asserts something of `Facts`, agrees with the settled cluster.

        A view that lags on a busy machine gets more tries.
        """
        deadline_s = time.monotonic() + AGREEMENT_S
        while True:
            facts = self.settle()
            try:
                for view in views:
                    view(facts)
            except AssertionError as error:
                if time.monotonic() > deadline_s:
                    error.add_note(f"after {self.steps}, the nodes say {facts}")
                    raise
            else:
                return facts

    def play(self, steps, *views):
        for _ in range(steps):
            self.step()
            if self.check(*views).takes_writes:
                self.write()
        self.check(*views)
