"""One run: write, damage one node's file while another node lags, start the nodes in any order, and check the keys."""

import random
import re
import shutil
import signal
import time
from contextlib import suppress
from pathlib import Path

from retinue.client.blocking import call
from retinue.errors import RetinueError
from retinue.plumbing.ports import free_ports
from retinue.server.backup.restoring import restore_into
from tests.system.disks import damages
from tests.system.disks.ledger import Ledger, Value
from tests.system.disks.nodes import POLL_S, TIMEOUT_S, Node, happens, have_settled, leader_of
from tests.system.disks.repairing import Operator
from tests.waiting import wait_until

ELECTION_S = 1.5
"""How long two nodes get to elect a leader that lacks writes, before the third one starts."""


class Schedule:
    """`run` returns the outcome, or fails with an assertion whose message begins with the kind of failure."""

    def __init__(self, seed: int, folder: Path, *, has_collections: bool) -> None:
        rng = self._rng = random.Random(seed)
        names = ["leader", "follower1", "follower2"][: rng.choice([1, 3, 3])]
        self._folder = folder
        self._nodes = [Node(folder, *each) for each in zip(names, free_ports(len(names)), strict=True)]
        self._victim, *self._others = rng.sample(self._nodes, len(names))
        self._age = rng.choices(["young", "old", "restored", "compacted"], [4, 4, 3, 1])[0]
        self._when = rng.choices(["stopped", "running", "rolled back"], [14, 5, 1])[0]
        self._signal = rng.choice([signal.SIGTERM, signal.SIGKILL, signal.SIGKILL])
        self._reboots = rng.random() < 0.5
        self._order = rng.sample(self._nodes, len(names))
        self._damage_rng = random.Random(rng.random())
        self._ledger = Ledger(random.Random(rng.random()), has_collections=has_collections)
        self._operator = Operator(folder, self._nodes)
        self._damage = "all files"

    def __str__(self) -> str:
        cluster = f"{self._others[0]} lags, start {self._order}" if self._others else "alone"
        end = self._signal.name + " and reboot" * self._reboots
        crashes = "".join(f"; {node} exited with {node.crashes}" for node in self._nodes if node.crashes)
        return f"{self._age} {self._victim} {self._when}, {self._damage}; {end}; {cluster}{crashes}"

    def run(self) -> str:
        try:
            self._start_new()
            self._strike(self._fill())
            self._start_again()
            outcome = self._judge()
        finally:
            for node in self._nodes:
                node.stop(signal.SIGKILL)
            for log in self._folder.glob("*.log"):
                assert not re.search("Traceback|This is a bug", log.read_text()), f"traceback: in {log.name}"
        return f"{'cluster' if self._others else 'single node'}, {outcome}"

    def _start_new(self) -> None:
        first, *followers = self._nodes
        for node in self._nodes:
            node.settings = {"role": "follower", "failover_ms": 5000, "leader_returns": False, "log_retention": 0}
        urls = ",".join(node.url for node in followers)
        first.settings |= {"role": "leader", "followers": urls, "write_quorum": "majority"}
        self._victim.settings["scrub_interval_s"] = 0.3
        for node in reversed(self._nodes):
            node.start()

    def _write(self, count: int, **options: int) -> None:
        running = [node for node in self._nodes if node.is_running]
        wait_until(lambda: have_settled(running), "the intact nodes settle", TIMEOUT_S, POLL_S)
        assert self._ledger.write(leader_of(running), count, **options), "no write: before the damage"

    def _fill(self) -> damages.Files:
        """Write, in the end without one node. Returns the victim's files at some earlier time."""
        rng, victim = self._rng, self._victim
        self._write(rng.randint(1, 20))
        snapshots = [victim.snapshot()]
        if self._age != "young":  # The write-ahead log has started over, and has old frames after its end.
            self._write(rng.randint(100, 200), max_bytes=60_000)
            snapshots.append(victim.snapshot())
        if self._age == "restored":
            self._restore()
            snapshots = [victim.snapshot()]
        elif self._age == "compacted":
            self._compact()
        if rng.random() < 0.25:
            victim.stop()
            snapshots.append(damages.read_files(victim.data_dir))
            victim.start()
            self._write(1)
        for lagging in self._others[:1]:
            lagging.stop()
        self._write(rng.randint(1, 15))
        snapshots.append(victim.snapshot())
        self._write(rng.randint(2, 15))
        return rng.choice(snapshots)

    def _restore(self) -> None:
        """Start over from a backup, which is the cheapest way to a checkpoint in every store."""
        backup, count = self._folder / "backup.jsonl", len(self._nodes)
        backup.write_bytes(call(leader_of(self._nodes).url, "GET", "/backup").checked().body)
        for node in self._nodes:
            node.stop(signal.SIGKILL)
            shutil.rmtree(node.data_dir)
        restore_into(self._nodes[0].data_dir, backup, nodes=count, write_quorum=count // 2)
        self._start_new()
        self._write(1)

    def _compact(self) -> None:
        """Write and delete so much that the victim takes a checkpoint, and drops the log before it."""
        url = leader_of(self._nodes).url
        for method, body in ("PUT", {"value": "x" * 1_000_000}), ("DELETE", None):
            for number in range(42):
                call(url, method, f"/kv/filler{number}", body).checked()
            self._write(1)
            time.sleep(0.3)  # Only a tick notes the size of the data.
        wait_until(lambda: self._victim.status().get("floor"), "a checkpoint", TIMEOUT_S, POLL_S)

    def _strike(self, earlier: damages.Files) -> None:
        victim = self._victim
        if self._when == "running":
            leader = leader_of(self._nodes)
            self._damage = damages.damage_a_file(victim.data_dir, earlier, self._damage_rng)
            self._ledger.write(leader, self._rng.choice([0, 5, 40]))
            if self._rng.random() < 0.7:
                self._ledger.check_watch(victim)
                self._await_scrub()
            self._read(victim)
            victim.status()  # Notes a healing, which the restart forgets.
        for node in victim, *self._others:
            node.stop(self._signal)
        if self._when == "stopped":
            self._damage = damages.damage_a_file(victim.data_dir, earlier, self._damage_rng)
        elif self._when == "rolled back":
            damages.roll_back(victim.data_dir, earlier)
        for node in self._nodes if self._reboots else ():
            node.reboot()

    def _await_scrub(self) -> None:
        """Give the victim time for a whole scrub, if it runs and its release has one."""
        wanted = self._victim.status().get("scrubs", 0) + 2
        happens(lambda: self._victim.status().get("scrubs", wanted) >= wanted, 3)

    def _start_again(self) -> None:
        for node in self._nodes:
            node.settings |= {"failover_ms": 500, "leader_returns": self._rng.random() < 0.5}
        *early, last = self._order
        for node in early:
            node.start()
            self._read(node)
        if early and happens(lambda: leader_of(early), ELECTION_S):
            self._takes_a_write()
        last.start()
        self._read(last)

    def _takes_a_write(self) -> bool:
        with suppress(RetinueError):
            if leader := leader_of(self._nodes):
                return call(leader.url, "PUT", "/kv/later", {"value": "1"}).status == 200
        return False

    def _read(self, node: Node) -> dict[str, Value] | None:
        values = self._ledger.read(node)
        altered = self._ledger.altered(values or {}) - set(self._operator.restored.get("keys_in_doubt_at_version", ()))
        assert not altered, f"altered: {sorted(altered)} on {node}"
        return values

    def _repaired_values(self) -> dict[str, Value]:
        """Repair until a write succeeds, and return what all nodes then serve."""
        found = []

        def all_serve() -> bool:
            self._operator.repair()
            found[:] = map(self._read, self._nodes) if self._takes_a_write() else [None]
            return None not in found

        wait_until(all_serve, "all nodes serve", TIMEOUT_S, POLL_S)
        assert all(each == found[0] for each in found), "replicas differ: after the repair"
        return found[0]

    def _judge(self) -> str:
        values = self._repaired_values()
        self._ledger.check_watch(self._victim)
        self._victim.stop(signal.SIGKILL)
        self._victim.start()
        assert self._repaired_values() == values, "lost: at the restart after the repair"
        assert not any(node.has_reported_damage for node in self._others), "false alarm: on an intact node"
        cures = " and ".join(dict.fromkeys(self._operator.cures))
        if not (lost := self._ledger.lost(values)):
            is_needless = self._others and self._operator.was_told_of_loss and self._when != "rolled back"
            assert not is_needless, f"not healed by itself: two nodes were intact, and it took {cures}"
            unaided = "healed by itself" if self._victim.has_reported_damage else "no damage reported"
            return f"nothing lost, {f'cured by {cures}' if cures else unaided}"
        if not self._others and self._operator.was_told_of_loss:
            if report := self._operator.restored:
                silent = {key for key in lost if values[key] or not report["may_lack_keys"]} - {
                    *report["keys_in_doubt"]
                }
                assert not silent, f"lost: the salvage had no doubt of {sorted(silent)}"
            elif "wipe" not in cures:
                assert self._ledger.is_prefix(values), "lost: more than the newest writes"
            return f"loss announced, cured by {cures}"
        if self._when == "rolled back":
            return "undetectable loss, consistent rollback"
        is_power_cut = self._signal == signal.SIGKILL and self._reboots
        assert not self._ledger.lost(values, but_for_last_write=is_power_cut), f"lost: {len(lost)} keys"
        return "undetectable loss, last commit"
