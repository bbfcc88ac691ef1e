"""An operator who does only what `retinue doctor` prints, and knows only what has happened to the machines."""

import json
import random
import re
import shutil
import time
from collections import Counter
from urllib.parse import urlsplit

from tests.system.repair.machines import Interruption, Machine, Site, log

MAX_VISITS = 40
TRIES = 2
"""How often a cure is taken before the one for `still_wrong`."""


class Operator:
    """Repairs one outage. `interruption` kills the first command of a cure that it can catch."""

    def __init__(self, site: Site, rng: random.Random, interruption: Interruption | None = None) -> None:
        self.site, self.rng, self.interruption = site, rng, interruption
        self.was_told_of_loss = self.was_told_to_rotate = False
        self.failed_commands = 0
        self._tries = Counter()

    def repair(self) -> None:
        """Go on until the doctor is content on every machine that has a node."""
        content, stuck = set(), set()
        for _ in range(MAX_VISITS):
            waiting = [each for each in self.site.with_nodes() if each not in content]
            if not waiting:
                return
            machine = self.rng.choice([each for each in waiting if each not in stuck] or waiting)
            done = machine.run("retinue doctor --json")
            report = json.loads(done.out)
            assert "findings" in report, done.err
            if done.code == 0:
                content.add(machine)
                continue
            content.clear()
            for finding in report["findings"]:
                log(f"    {finding['check']}: {finding.get('problem') or finding['message']}")
                assert finding.get("cures"), f"a finding has no commands: {finding}"
            stuck = set() if self._cure(machine, report) else stuck | {machine}
        raise AssertionError(f"the doctor is not content after {MAX_VISITS} visits")

    def _cure(self, here: Machine, report: dict) -> bool:
        for finding in report["findings"]:
            key = finding["check"], finding["member"], here if finding["check"] == "machine" else None
            cures = [each for each in finding["cures"] if self._applies(each["when"], here, finding, report)]
            if cures and self._tries[key] >= TRIES:
                cures = [each for each in finding["cures"] if each["when"] == "still_wrong"] or cures
            if cures:
                self._tries[key] += 1
                self._take(here, cures[0]["steps"])
                return True
        return False

    def _applies(self, when: str, here: Machine, finding: dict, report: dict) -> bool:
        members = {each["name"]: each for each in report["members"]}
        if finding["check"] == "majority" and when == "machine_lost":
            return not any(self._of(each).has_node and not each["responds"] for each in members.values())
        if when == "network_blocked":
            return any(each.is_cut_off for each in self.site.with_nodes())
        member = members.get(finding["member"])
        machine = here if finding["check"] == "machine" or member is None else self._of(member)
        has_moved = member is not None and urlsplit(member["url"]).hostname != machine.address
        return {
            "always": True,
            "machine_up": machine.has_node and member is not None,
            "machine_lost": not machine.has_node,
            "machine_stale": machine.has_node and machine.is_stale,
            "address_changed": machine.has_node and has_moved,
            "still_wrong": False,
        }[when]

    def _of(self, member: dict) -> Machine:
        """The machine with a member's label, or else with its address."""
        host = urlsplit(member["url"]).hostname
        return self.site.machines.get(member["label"]) or self.site.first_at[host]

    def _take(self, here: Machine, steps: list[dict]) -> None:
        ticket = ""
        for step in steps:
            if step["command"] is None:
                self._act(step)
                continue
            name = step["machine"]
            machine = {"this machine": lambda: here, "a new machine": self.site.spare}.get(name)
            machine = machine() if machine else self.site.machines[name]
            interruption = None if "doctor" in step["command"] else self.interruption
            done = machine.run(step["command"].replace("TICKET", ticket), interruption)
            self.was_told_of_loss |= "may be lost" in done.err or "--accept-loss" in step["command"]
            self.was_told_to_rotate |= "change it with `retinue rotate`" in " ".join(done.err.split())
            if done.code < 0:
                self.interruption = None
            if done.code:
                self.failed_commands += done.code > 0
                return
            ticket = done.out.split()[-1].strip("'") if done.out.startswith("retinue join") else ""

    def _act(self, step: dict) -> None:
        """The actions that faults of the campaign can need. The application fetches new CAs by itself."""
        log(f"  on {step['machine']}: {step['action']}")
        if step["action"].startswith("open its"):
            for machine in self.site.with_nodes():
                machine.cut_off(False)
        elif step["action"].startswith("stop the node that calls"):
            time.sleep(1)  # The doctor on that machine has the commands, and this finding outlasts them by seconds.
        elif step["action"].startswith("try `"):
            self.site.machines[step["machine"]].run(step["action"].split("`")[1])
        elif copy := re.fullmatch("check its disk, then delete (.+)", step["action"]):
            shutil.rmtree(copy[1], ignore_errors=True)
        else:
            assert step["action"].startswith("give applications the CAs"), f"no command: {step}"
