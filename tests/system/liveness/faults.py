"""The faults of a schedule. Each lasts until a later round ends it, so they overlap."""

import random
import time
from collections.abc import Callable
from functools import partial

from retinue.errors import RetinueError
from tests.system.liveness.conditions import Conditions, Fault, delay_under, link_under
from tests.system.liveness.hardware import Link, set_sync_ms, shape
from tests.system.liveness.names import NEVER, SERVERS, host_name
from tests.system.repair.machines import Machine, Site, log
from tests.waiting import wait_until

OF_NAMES = ("first_server_dead", "first_server_dead", "servers_dead", "servers_slow", "name_dead")
OF_NODES = (
    "kill",
    "kill",
    "kill_leader",
    "restart",
    "new_address",
    "unplug",
    "cut_off",
    "one_way",
    "lossy",
    "slow_disk",
)
OF_DATA = ("slow_link", "catch_up")
"""These write a backlog, so they come first in a round, while there is a leader."""

MAX_BACKLOG_BYTES = 10_000_000
DEAD = Link(loss=1)


class Faults:
    """`check` raises if the rule is broken. A wait of the schedule calls it."""

    def __init__(self, site: Site, conditions: Conditions, check: Callable[[], None]) -> None:
        self.site, self.conditions, self.nodes, self._check = site, conditions, conditions.nodes, check
        self._rng = random.Random()
        self._leader = self.nodes[0]
        self._shaped: dict[Machine, dict[Machine, Link]] = {}
        self._backlog: dict[int, int] = {}
        """The size of each large value, by version."""

    def run_round(self, seed: str, wanted: list[str]) -> None:
        """End some faults, and cause those that are named, or random ones. Enough healthy nodes are left afterwards."""
        rng = random.Random(seed)
        names = wanted or [
            *([rng.choice(OF_DATA)] if rng.random() < 0.25 else []),
            *([rng.choice(OF_NAMES)] if rng.random() < 0.45 else []),
            *rng.sample(OF_NODES, rng.choice([1, 1, 2])),
        ]
        outage_s = rng.choice([1, 3, 8])
        self._leader = self._find_leader()
        log(f"{self._leader} leads")
        for fault in list(self.conditions.faults):
            if not wanted and rng.random() < 0.35:
                self._end(fault)
        for number, name in enumerate(names):
            self._rng = random.Random(f"{seed}/{number}")  # Timing changes the draws of a fault, but not of the next.
            getattr(self, name)()
        self._restore_majority(outage_s)

    def end_all(self) -> None:
        for fault in sorted(self.conditions.faults, key=lambda each: each.down is not None):
            self._end(fault)

    def _restore_majority(self, outage_s: float = 0) -> None:
        """After an outage, end the oldest fault whose end is enough, or else the oldest ones."""
        faults = self.conditions.faults
        has_majority = partial(self.conditions.has_majority, application=self.site.machines["app"])
        if not has_majority(faults):
            log(f"too few healthy nodes reach each other for {outage_s} s")
            time.sleep(outage_s)
        while not has_majority(faults):
            decisive = (fault for fault in faults if has_majority([each for each in faults if each is not fault]))
            self._end(next(decisive, faults[0]))

    def _begin(self, fault: Fault) -> Fault:
        log(f"fault: {fault.text}")
        self.conditions.faults.append(fault)
        if fault.down:
            fault.down.kill()
        self._apply()
        return fault

    def _end(self, fault: Fault) -> None:
        log(f"ends: {fault.text}")
        if node := fault.down:
            with node.home.with_name("start.log").open("a") as output:
                node.spawn(["retinue", "start"], output, output)
            wait_until(lambda: self._check() or node.status(), f"{node} starts, under: {self.conditions}", 90, 0.3)
            log(f"  {node} runs")
        self.conditions.faults.remove(fault)
        self._apply()

    def _apply(self) -> None:
        faults, machines = self.conditions.faults, self.site.machines.values()
        self.conditions.names.delays = {key: delay_under(faults, *key) for fault in faults for key in fault.delays}
        for machine in machines:
            links = {each: link for each in machines if (link := link_under(faults, each, machine)) != Link()}
            if links != self._shaped.get(machine, {}):
                shape(machine, links)
                self._shaped[machine] = links
        for node in self.nodes:
            set_sync_ms(node, max((fault.sync_ms.get(node, 0) for fault in faults), default=0))
        self._allow_for_backlog()

    def _allow_for_backlog(self) -> None:
        for node in self.nodes:
            if self._backlog and (status := node.status()):
                lacking = (size for version, size in self._backlog.items() if version > status["trusted"])
                self.conditions.allow_for(node, sum(lacking))

    def _find_leader(self) -> Machine:
        """The node that takes writes, or else the last one that did."""
        return next((node for node in (self._leader, *self.nodes) if node.status().get("writable")), self._leader)

    def _running(self) -> list[Machine]:
        return [node for node in self.nodes if all(fault.down is not node for fault in self.conditions.faults)]

    def _victim(self) -> Machine:
        """A node; the leader more often than others."""
        return self._leader if self._rng.random() < 0.4 else self._rng.choice(self.nodes)

    def _others(self, node: Machine) -> list[Machine]:
        return [each for each in self.nodes if each is not node]

    def _some_others(self, node: Machine) -> list[Machine]:
        """One other node, or all."""
        return self._rng.choice([self._others(node), [self._rng.choice(self._others(node))]])

    def _impair(self, node: Machine, others: list[Machine], link: Link, text: str) -> None:
        ways = [way for other in others for way in ((node, other), (other, node))]
        self._begin(Fault(text, links=dict.fromkeys(ways, link)))

    # --- names ---

    def _delay(self, text: str, servers: tuple[str, ...], named: list[Machine], delay_s: float) -> None:
        self._begin(Fault(text, delays={(server, node): delay_s for server in servers for node in named}))

    def first_server_dead(self) -> None:
        self._delay("the first name server is dead", SERVERS[:1], self.nodes, NEVER)

    def servers_dead(self) -> None:
        self._delay("both name servers are dead", SERVERS, self.nodes, NEVER)

    def servers_slow(self) -> None:
        """A response that takes 5 s is too late for the system's resolver, as if the server were dead."""
        delay_s = self._rng.choice([1, 2.5, 4])
        self._delay(f"both name servers take {delay_s} s", SERVERS, self.nodes, delay_s)

    def name_dead(self) -> None:
        node = self._victim()
        self._delay(f"{host_name(node)} gets no response", SERVERS, [node], NEVER)

    def new_address(self) -> None:
        node = self._victim()
        node.take_address(self.site.new_address())
        self._begin(Fault(f"{node} has moved to {node.address}"))

    # --- nodes ---

    def _kill(self, node: Machine) -> Fault:
        earlier = next((fault for fault in self.conditions.faults if fault.down is node), None)
        return earlier or self._begin(Fault(f"{node} is killed", down=node))

    def kill(self) -> None:
        self._kill(self._victim())

    def kill_leader(self) -> None:
        self._kill(self._leader)

    def restart(self) -> None:
        self._end(self._kill(self._victim()))

    def slow_disk(self) -> None:
        node, ms = self._victim(), self._rng.choice([200, 700, 1500])
        self._begin(Fault(f"each sync of {node} takes {ms} ms", sync_ms={node: ms}))

    # --- links ---

    def unplug(self) -> None:
        node = self._victim()
        others = [each for each in self.site.machines.values() if each is not node]
        self._impair(node, others, DEAD, f"{node} is cut off from all nodes and clients")

    def cut_off(self) -> None:
        node = self._victim()
        others = self._rng.choice([self._others(node), self._some_others(node)])
        self._impair(node, others, DEAD, f"{node} is cut off from {others}")

    def one_way(self) -> None:
        node = self._victim()
        senders, receivers = self._rng.sample([[node], self._some_others(node)], 2)
        ways = [(sender, receiver) for sender in senders for receiver in receivers]
        self._begin(Fault(f"nothing from {senders} arrives at {receivers}", links=dict.fromkeys(ways, DEAD)))

    def lossy(self) -> None:
        node, loss = self._victim(), self._rng.choice([0.02, 0.1, 0.3])
        others = self._some_others(node)
        self._impair(node, others, Link(loss=loss), f"{loss:.0%} of the packets between {node} and {others} are lost")

    def slow_link(self) -> None:
        """Large values are written while the links of a node are slow."""
        node, (mbit, size) = self._victim(), self._draw_backlog()
        self._restore_majority()
        self._slow_down(node, mbit)
        self._write(size)
        self._allow_for_backlog()

    def catch_up(self) -> None:
        """A follower misses large values, and returns behind slow links. Often, writes then need it."""
        node, (mbit, size) = self._rng.choice(self._others(self._leader)), self._draw_backlog()
        absence = self._kill(node)
        self.conditions.faults.sort(key=lambda fault: fault is absence)
        self._restore_majority()
        self._write(size)
        self._slow_down(node, mbit)
        if absence in self.conditions.faults:
            self._end(absence)
        if self._rng.random() < 0.6:
            followers = [each for each in self._running() if each not in (node, self._leader)]
            for follower in followers[len(self.nodes) // 2 - 1 :]:
                self._kill(follower)

    def _draw_backlog(self) -> tuple[int, int]:
        """The speed of a link, and as many bytes as it carries in some seconds."""
        mbit, seconds = self._rng.choice([2, 2, 5, 10, 25]), self._rng.choice([4, 8, 12])
        return mbit, min(mbit * 125_000 * seconds, MAX_BACKLOG_BYTES)

    def _slow_down(self, node: Machine, mbit: int) -> None:
        self._impair(node, self._others(node), Link(mbit=mbit), f"the links of {node} carry {mbit} Mbit/s")

    def _write(self, size: int) -> None:
        """Write values of this size in all. Each waits for its quorum, so only the other nodes fall behind."""
        value_bytes = self._rng.choice([200_000, 500_000])
        log(f"  writing {size // value_bytes} values of {value_bytes} bytes")
        for _ in range(size // value_bytes):
            wait_until(partial(self._try_to_write, value_bytes), f"a large write, under: {self.conditions}", 60, 0.5)

    def _try_to_write(self, size: int) -> bool:
        """All attempts have one request id, so that no node gets more data than it was given the time for."""
        self._check()
        number = len(self._backlog)
        value, headers = random.Random(number).randbytes(size // 2).hex(), {"Idempotency-Key": f"large-{number}"}
        try:
            receipt = self._leader.request("PUT", f"/kv/large/{number}", {"value": value}, headers, timeout_s=10)
        except RetinueError:
            self._leader = self._find_leader()
            return False
        self._backlog[receipt["version"]] = size
        return True
