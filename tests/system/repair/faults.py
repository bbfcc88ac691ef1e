"""The faults of a schedule. Each round draws some for a healthy cluster.

Two assumptions of docs/reference/guarantees.md limit the draw: one machine with the data is left, and a disk is set
back only while the others work.
"""

import random
import re
import shutil
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from tests.system.disks import damages
from tests.system.repair.machines import Interruption, Machine, Site, log


class Faults:
    def __init__(self, site: Site, rng: random.Random, *, whole_disks: bool = False) -> None:
        self.site, self.rng = site, rng
        self._outages = [name for name in OUTAGES if not (whole_disks and name in ("damage", "bad_rows"))]
        self.snapshots: dict[Machine, Path] = {}
        self.returning: list[Machine] = []
        """Machines that were given up, and come back once the cluster is repaired."""
        self._members: list[Machine] = []
        self._keeper: Machine | None = None

    def draw(self, wanted: list[str]) -> list[str]:
        """Cause the faults that are named, or one or two random ones. Returns their names."""
        self._members = self.site.with_nodes()
        self._leader, self._keeper = self.site.leader(), self.rng.choice(self._members)
        for machine in self._members:
            machine.is_stale = False
        names = wanted or [self.rng.choice([*COMMANDS, *self._outages, *self._outages, "roll_back", "roll_back"])]
        if not wanted and names != ["roll_back"] and self.rng.random() < 0.5:
            names.append(self.rng.choice([name for name in self._outages if name not in names]))
        for name in names:
            log(f"fault: {name}")
            getattr(self, name)()
        return names

    def _victim(self, *, loses_data: bool = False) -> Machine:
        """A member; the leader more often than others."""
        able = [each for each in self._members if each.has_node and not (loses_data and each is self._keeper)]
        able = able or [self.site.spare()]
        victim = self.rng.choice(able + [each for each in able if each is self._leader])
        log(f"  strikes {victim}, while {self._leader} led")
        return victim

    # --- outages ---

    def kill(self) -> None:
        self._victim().kill()

    def kill_all(self) -> None:
        for machine in self._members:
            machine.kill()

    def hang(self) -> None:
        self._victim().signal(signal.SIGSTOP)

    def partition(self) -> None:
        self._victim().cut_off(True)

    def wipe(self) -> None:
        victim = self._victim(loses_data=True)
        victim.kill()
        shutil.rmtree(victim.home / "data", ignore_errors=True)
        if self.rng.random() < 0.7:
            victim.run("retinue start")

    def damage(self) -> None:
        victim = self._victim(loses_data=True)
        is_running = self.rng.random() < 0.3
        if not is_running:
            victim.kill()
        if (victim.home / "data/retinue.db").exists():
            earlier = damages.read_files(self.snapshots[victim] / "data") if victim in self.snapshots else {}
            log(f"  {damages.damage_a_file(victim.home / 'data', earlier, random.Random(self.rng.random()))}")
        if is_running:  # Damage that stayed hidden until the next round could be in the only copy that is left then.
            time.sleep(1)
            victim.run("retinue restart")

    def bad_rows(self) -> None:
        """Each member but one has a flipped bit in another committed row."""
        victims = [each for each in self._members if each.has_node and each is not self._keeper]
        for victim in victims:
            victim.run("retinue stop")
        for number, victim in enumerate(victims):
            with suppress(FileNotFoundError):
                if keys := re.findall(rb"ledger/c\d-\d+", (victim.home / "data/retinue.db").read_bytes()):
                    damages.flip_bit_in(victim.home / "data", keys[number % len(keys)])
                    log(f"  strikes {victim}")

    def clone(self) -> None:
        original, clone = self._victim(), self.site.spare()
        if original.has_node:
            original.copy_disk(clone.home)
            clone.is_stale = True
            if self.rng.random() < 0.7:  # as under a DNS name
                clone.edit_identity(host="0.0.0.0")
            clone.run("retinue start")

    def roll_back(self) -> None:
        victim = self._victim()
        snapshot = self.snapshots.pop(victim, None) or self.take_snapshot(victim)
        time.sleep(1)
        victim.switch(on=False)
        shutil.rmtree(victim.home)
        snapshot.rename(victim.home)
        self.snapshots.pop(victim, None)
        self.site.leader()
        victim.switch(on=True)
        victim.is_stale = True
        victim.run("retinue start")

    def take_snapshot(self, machine: Machine) -> Path:
        if machine not in self.snapshots:
            self.snapshots[machine] = machine.copy_disk(machine.home.with_name("snapshot"))
        return self.snapshots[machine]

    def lose_machine(self) -> None:
        self._lose(self._victim(loses_data=True))

    def lose_majority(self) -> None:
        others = [each for each in self._members if each is not self._keeper]
        for machine in self.rng.sample(others, (len(self._members) + 1) // 2):
            self._lose(machine)

    def lose_majority_for_a_while(self) -> None:
        """All that are lost come back, so they are enough to form the old cluster again."""
        self.lose_majority()
        self.returning = [each for each in self._members if each.is_lost]

    def _lose(self, machine: Machine) -> None:
        machine.switch(on=False)
        if self.rng.random() < 0.5 and machine not in self.returning:
            self.returning.append(machine)

    def bring_back(self) -> None:
        for machine in self.returning:
            log(f"fault: {machine} returns")
            machine.switch(on=True)
            machine.is_stale = True
            machine.run("retinue start")
        self.returning.clear()

    def new_address(self) -> None:
        self._move(self._victim(), self.site.new_address())

    def new_addresses(self) -> None:
        """All machines get other addresses; sometimes those of each other."""
        old = [each.address for each in self._members]
        new = old[1:] + old[:1] if self.rng.random() < 0.3 else [self.site.new_address() for _ in old]
        for machine in self._members:
            machine.kill()
        for machine, address in zip(self._members, new, strict=True):
            self._move(machine, address)

    def _move(self, machine: Machine, address: str) -> None:
        if self.rng.random() < 0.7:  # by a reboot
            machine.kill()
        machine.take_address(address)

    # --- interrupted commands ---

    def join(self) -> None:
        ticket = self._victim().must("retinue invite").strip()
        self.site.spare().run(ticket, self.interruption("home", "members", "data", kills_node=True))

    def leave(self) -> None:
        self._leaver().run("retinue leave --yes", self.interruption("members", "take-over", kills_node=True))

    def remove(self) -> None:
        command = f"retinue member remove {self._leaver().name}"
        self._victim().run(command, self.interruption("members", "take-over", kills_node=True))

    def _leaver(self) -> Machine:
        return self._victim(loses_data=True)

    def promote(self) -> None:
        self._victim().run("retinue promote", self.interruption("take-over", kills_node=True))

    def rotate(self) -> None:
        self._victim().run("retinue rotate", self.interruption("rotation", "ca", kills_node=True))

    def finish_rotation(self) -> None:
        self._victim().must("retinue rotate")
        self._victim().run("retinue rotate --finish", self.interruption("secret", "ca", kills_node=True))

    def interruption(self, *points: str, kills_node: bool = False) -> Interruption:
        """Kill a command, and perhaps a node, when one of the `POINTS` is passed, or after a random time."""
        point = self.rng.choice([*points, *points, "time"])
        delay_s, victim = self.rng.uniform(0.3, 2.5), self._victim() if kills_node and self.rng.random() < 0.6 else None
        before = self._observe(point)

        def is_due(taken_s: float) -> bool:
            if taken_s < delay_s if point == "time" else self._observe(point) <= before:
                return False
            log(f"  interrupted at the point {point}" + (f", with {victim}" if victim else ""))
            if victim is not None:
                victim.signal(signal.SIGKILL)
            return True

        return is_due

    def _observe(self, point: str) -> set[tuple[str, object]]:
        seen = set()
        for machine in self.site.machines.values() if point in POINTS else ():
            with suppress(OSError):
                seen |= {(machine.name, value)} if (value := POINTS[point](machine.home)) else set()
        return seen


OUTAGES = (
    *("kill", "kill_all", "hang", "partition", "wipe", "clone", "damage", "bad_rows"),
    *("lose_machine", "lose_majority", "new_address", "new_addresses"),
)
COMMANDS = ("join", "join", "leave", "remove", "promote", "rotate", "finish_rotation")

POINTS: dict[str, Callable[[Path], object]] = {
    "home": lambda home: (home / "node.json").read_text(),
    "data": lambda home: (home / "data/retinue.db").stat().st_ino,
    "staging": lambda home: (home / "data/restoring").exists(),
    "members": lambda home: (home / "node.log").read_text().count("the members are now"),
    "take-over": lambda home: (home / "node.log").read_text().count("leads in epoch"),
    "rotation": lambda home: (home / "secret.rotation").exists(),
    "secret": lambda home: (home / "secret").read_text(),
    "ca": lambda home: (home / "ca.pem").read_text(),
}
"""What changes in a home at a step of a command."""
