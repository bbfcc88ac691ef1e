"""An operator who does only what `retinue doctor` prints, or what a node prints when it refuses to start."""

import json
import re
import shlex
import time
from pathlib import Path

from tests.system.disks.nodes import TIMEOUT_S, Node, fork, happens, have_settled

WAIT_S = 2.0
"""How long the nodes get before each visit of the doctor."""


class Operator:
    def __init__(self, folder: Path, nodes: list[Node]) -> None:
        self._folder, self._nodes = folder, {node.name: node for node in nodes}
        self.cures: list[str] = []
        self.was_told_of_loss = False
        self.restored: dict = {}
        """What `retinue salvage` has reported, if its backup was restored."""
        self._salvaged: dict = {}

    def repair(self) -> None:
        nodes, deadline_s, findings = list(self._nodes.values()), time.monotonic() + TIMEOUT_S, []
        while not happens(lambda: have_settled(nodes), WAIT_S):
            assert time.monotonic() < deadline_s, f"not repaired: {[each['problem'] for each in findings]}"
            findings = self._run(f"retinue doctor --url {','.join(node.url for node in nodes)}")["findings"]
            wrong = (each for each in findings if each["level"] == "wrong")
            cures = ((each, cure) for each in wrong for cure in each["cures"])
            for finding, cure in cures:
                if cure["when"] in ("always", "machine_up"):
                    self.was_told_of_loss |= "may lose acknowledged writes" in finding["problem"]
                    for step in cure["steps"]:
                        self._take(step, self._nodes.get(step["machine"], nodes[0]))
                        above = re.search(r"a version above (\d+)", step["action"] or "")
                        if above and len(nodes) == 1 and self._salvaged.get("version", 0) > int(above[1]):
                            self._restore(nodes[0])
                            break
                    break

    def _take(self, step: dict, node: Node) -> None:
        command, action = step["command"], step["action"]
        if command is None and action.startswith("try `"):
            command = action.split("`")[1]
        if command is None and action.startswith("restore that backup"):
            self._restore(node)
        elif command is None:
            self._act(action, node)
        elif (subcommand := command.split()[1]) != "doctor":
            self.cures.append(subcommand)
            report = self._run(command)
            if subcommand == "salvage":
                self._salvaged = report

    def _restore(self, node: Node) -> None:
        node.stop()
        if "next_steps" not in self._salvaged:  # Nothing was readable, which leaves the operator's own backups.
            assert "backup" in self._salvaged["detail"], f"no advice: {self._salvaged['detail']}"
            self._start_empty(node)
            return
        self.restored = self._salvaged
        *commands, serve = re.findall("`(.+?)`", " ".join(self.restored["next_steps"]))
        for command in commands:
            self._run(command)
        node.data_dir = Path(shlex.split(serve)[-1])
        node.start()

    def _act(self, action: str, node: Node) -> None:
        assert action.startswith(("start ", "stop the node")), f"no command: {action}"
        node.stop()
        if "data directory away" in action:
            self._start_empty(node)
        elif action.startswith("start "):
            self.cures.append("restart")
            node.start()
            if not node.is_running:
                last_words = node.log_file.read_text().splitlines()[-1]
                assert " away" in last_words or "another directory" in last_words, f"no advice: {last_words}"
                self._start_empty(node)

    def _start_empty(self, node: Node) -> None:
        self.cures.append("wipe")
        self.was_told_of_loss = True
        node.data_dir.rename(self._folder / f"{node}.aside-{len(self.cures)}")
        node.start()

    def _run(self, line: str) -> dict:
        out, log = self._folder / "out", self._folder / "operator.log"
        out.write_text("")
        process = fork([*shlex.split(line)[1:], "--json"], {}, out, log)
        try:
            code = process.wait(TIMEOUT_S)
        finally:
            if process.is_running():
                process.kill()
        report = json.loads(out.read_text())
        with log.open("a") as opened:
            print(f"{time.strftime('%X')} {line} -> {code} {json.dumps(report)}", file=opened)
        return report
