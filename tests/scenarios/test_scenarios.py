"""Scripted scenarios: tricky schedules, step by step, with the outcome that the protocol guarantees.

Each `*.txt` beside this file is one script: a cluster of six nodes in memory, in which nothing is random. A
line is a step or, with `expect`, an assertion. Node names are `leader`, `f1` .. `f5`. A line
`kills: NAME ...` names the mutants of the protocol that the script must catch. With a line `failover: MS`
the nodes elect a leader when theirs has been silent for so long.

    write ID KEY=VALUE [at=NODE] [id=REQUEST] [expires=MS]             send a write; `KEY=-` deletes
    read ID KEY [at=NODE]                                              a strong read
    hold KIND|all [from NODE ..] [to NODE ..] [with VERSION ..]        keep messages back: append, ack, seal, ...
    release | lose                                                     deliver what is held back, or lose it
    deliver VERSION                                                    of the entries that are held back, only this one
    cut NODE .. | heal | stop NODE .. | start NODE .. | restart NODE | promote NODE [accept_loss]
    wipe NODE .. | put_back NODE                                       empty disks; the disk before that
    start_leader [quorum=K]                                            with role=leader, and a changed write_quorum
    foreign NODE ..                                                    the leader finds these in another cluster
    advance MS                                                         in ticks of 100 ms
    expect write ID: committed VERSION | REASON | waiting
    expect read ID: VALUE | absent | REASON | waiting
    expect row NODE VERSION: put KEY=VALUE | delete KEY | noop | none  what is on its disk
    expect role NODE: leader serving | leader | candidate | follower
    expect promised NODE: EPOCH
    expect committed NODE VERSION: yes | no
    expect voter NODE: yes | no
    expect converged
"""

import re
from pathlib import Path

import pytest

from retinue.core.entries import Change, Kind
from retinue.core.events import ForeignMembers, Outcome, ReadResult, Reason, StrongRead, Write
from retinue.core.messages import Append
from retinue.core.replica import Limits, Replica
from retinue.lab.simulator.mutants import MUTANTS
from tests.core.cluster import Cluster
from tests.core.parts import FOREVER, value

SCRIPTS = {path.stem: path.read_text(encoding="utf-8") for path in sorted(Path(__file__).parent.glob("*.txt"))}
KILLS = [
    (name, mutant)
    for name, script in SCRIPTS.items()
    for line in re.findall(r"^kills: (.*)", script, re.MULTILINE)
    for mutant in line.split()
]

TICK_MS = 100


class Stage(Cluster):
    """The cluster of a script, whose steps are the methods of `Cluster` and those named `do_...`."""

    def __init__(self, replica: type[Replica], script: str) -> None:
        self.call_ids: dict[str, int] = {}
        failover = re.search(r"^failover: (\d+)", script, re.MULTILINE)
        super().__init__(replica=replica, limits=Limits(failover_ms=float(failover[1]) if failover else 0))

    def play(self, line: str) -> None:
        """Run one line of a script."""
        step, _, wanted = re.sub(r"\bf(\d)\b", r"follower\1", line).partition(": ")
        action, *words = step.split()
        if action == "expect":
            found = getattr(self, f"expect_{words[0]}")(*words[1:])
            assert found == wanted, found
        else:
            (getattr(self, f"do_{action}", None) or getattr(self, action))(*words)
            self.run()

    def call_id(self, label: str) -> int:
        return self.call_ids.setdefault(label, len(self.call_ids) + 1000)

    # --- steps ---

    def do_write(self, label: str, pair: str, *options: str) -> None:
        key, text = pair.split("=")
        given = dict(option.split("=") for option in options)
        put = Change(Kind.PUT, key, text.encode(), expires_ms=int(given.get("expires", 0)))
        change = Change(Kind.DELETE, key) if text == "-" else put
        write = Write(self.call_id(label), change, FOREVER, request_id=given.get("id", ""))
        self.propose(write, to=given.get("at", "leader"))

    def do_read(self, label: str, key: str, at: str = "at=leader") -> None:
        self.handle(at.removeprefix("at="), StrongRead(self.call_id(label), key, FOREVER))

    def do_hold(self, kind: str, *options: str) -> None:
        chosen: dict[str, set[str]] = {"from": set(), "to": set(), "with": set()}
        for option in options:
            if option in chosen:
                places = chosen[option]
            else:
                places.add(option)

        def match(sender: str, to: str, message: object) -> bool:
            versions = {str(entry.version) for entry in message.entries} if isinstance(message, Append) else set()
            found = ({sender}, {to}, versions)
            fits = all(not wanted or wanted & each for wanted, each in zip(chosen.values(), found, strict=True))
            return fits and kind in ("all", type(message).__name__.lower())

        self.hold(match)

    def do_promote(self, node: str, accept_loss: str = "") -> None:
        call_id = self.call_id(f"promote {node} {self.now}")
        self.promote(node, call_id, accept_loss=bool(accept_loss), within=1000 if accept_loss else FOREVER)

    def do_start_leader(self, quorum: str = "") -> None:
        self.start("leader", lead=True, quorum=int(quorum.removeprefix("quorum=")) if quorum else None)

    def do_foreign(self, *names: str) -> None:
        self.handle("leader", ForeignMembers(names))

    def do_deliver(self, version: str) -> None:
        self.deliver_only(int(version))

    def do_advance(self, ms: str) -> None:
        self.advance(TICK_MS, int(ms) // TICK_MS)

    # --- assertions ---

    def expect_write(self, label: str) -> str:
        result = self.replies.get(self.call_id(label))
        if result is None:
            return "waiting"
        if isinstance(result, ReadResult):
            return result.reason.value if result.reason is not Reason.OK else (value(result.row) or b"absent").decode()
        return f"committed {result.version}" if result.outcome is Outcome.COMMITTED else result.reason.value

    expect_read = expect_write

    def expect_row(self, node: str, version: str) -> str:
        row = self.disks[node].log.get(int(version))
        if row is None:
            return "none"
        content = f"{row.key}={row.value.decode()}" if row.kind == Kind.PUT else row.key
        return f"{Kind(row.kind).name.lower()} {content}".rstrip()

    def expect_role(self, node: str) -> str:
        return self[node].role + (" serving" if self[node].serving else "")

    def expect_promised(self, node: str) -> str:
        return str(self.disks[node].hard.promised)

    def expect_committed(self, node: str, version: str) -> str:
        return "yes" if self[node].is_committed(int(version)) else "no"

    def expect_voter(self, node: str) -> str:
        return "yes" if self[node].may_vote else "no"

    def expect_converged(self) -> str:
        self.assert_converged()
        return ""


def play(name: str, replica: type[Replica]) -> None:
    """Play a script; raises AssertionError with the line that went wrong."""
    stage = Stage(replica, SCRIPTS[name])
    for number, line in enumerate(SCRIPTS[name].splitlines(), 1):
        if line and not line.startswith(("#", "kills:", "failover:")):
            try:
                stage.play(line)
            except AssertionError as error:
                raise AssertionError(f"{name}.txt:{number}: {line}: {error}") from error


@pytest.mark.parametrize("name", SCRIPTS)
def test_scenario(name: str) -> None:
    play(name, Replica)


@pytest.mark.parametrize(("name", "mutant"), KILLS)
def test_scenario_stops_the_mutant(name: str, mutant: str) -> None:
    with pytest.raises((AssertionError, KeyError)):
        play(name, MUTANTS[mutant].part)
