"""Findings and their cures: the commands that end a problem, each with the machine to run it on."""

import shlex
from typing import Literal
from urllib.parse import urlsplit

import msgspec

from retinue.cli.doctor import survivors
from retinue.cli.doctor.checks import Check
from retinue.cli.doctor.gathering import Survey
from retinue.cluster.home.addresses import DEFAULT_PORT

HERE = "this machine"
NEW_MACHINE = "a new machine"
"""Placeholders for the machine of a `Step`. No member can have these names."""

_WAIT = "doctor --wait 30"

When = Literal[
    "always", "machine_up", "machine_lost", "address_changed", "network_blocked", "machine_stale", "still_wrong"
]
"""The case in which a cure applies. Only the operator can tell which case holds."""

_CASES: dict[When, str] = {
    "always": "",
    "machine_up": "If the machine is up",
    "machine_lost": "If gone for good",
    "address_changed": "If its address has changed",
    "network_blocked": "If the network blocks it",
    "machine_stale": "If {leaving} is a clone, an old snapshot, or of an earlier cluster",
    "still_wrong": "If that does not help",
}


class Step(msgspec.Struct, frozen=True):
    """One step of a cure: a `retinue` command, or else an action that the operator must take by hand."""

    machine: str
    command: str | None = None
    """The command to run. `TICKET` in it stands for the ticket that the previous step has printed."""
    action: str | None = None

    def __str__(self) -> str:
        """The step as text for an operator. `--yes` is left out, so that the command asks for confirmation."""
        return f"on {self.machine}: {self.action if self.command is None else self.command.removesuffix(' --yes')}"


class Cure(msgspec.Struct, frozen=True):
    """One way to end a problem: the steps to take in order, and the case in which they apply."""

    steps: list[Step]
    when: When = "always"

    @property
    def case(self) -> str:
        """The case in which the cure applies, in words.

        A machine that is to leave is named, because leaving on the wrong machine would cost the cluster a member.
        """
        leaving = (step.machine for step in self.steps if (step.command or "").startswith("retinue leave"))
        return _CASES[self.when].format(leaving=next(leaving, "it"))

    @property
    def lines(self) -> list[str]:
        """The cure as lines of text for a terminal."""
        case = self.case
        return [f"{case}:", *(f"  {step}" for step in self.steps)] if case else [*map(str, self.steps)]


class Finding(msgspec.Struct, frozen=True):
    """One problem that a check has found, with its cures."""

    level: Literal["wrong", "warning"]
    """`wrong`: a part of the cluster does not work now. `warning`: a risk."""
    check: Check
    member: str | None
    problem: str
    cures: list[Cure]
    """The alternative cures. The operator takes the first one whose case applies."""

    @property
    def needs_only_time(self) -> bool:
        """Whether the problem should end by itself, once the others are cured."""
        usual = next((cure for cure in self.cures if cure.when == "always"), None)
        return usual is not None and all(_WAIT in (step.command or "") for step in usual.steps)

    @property
    def message(self) -> str:
        """The problem and its cures in one line."""
        cures = (f"{cure.case or 'Cure'}, {'; then '.join(map(str, cure.steps))}." for cure in self.cures)
        return " ".join([self.problem, *cures])


class Steps:
    """Builds the steps of cures to suit the kind of cluster: homes, the local cluster, or nodes started by hand."""

    def __init__(self, survey: Survey) -> None:
        self._survey = survey

    def run(self, machine: str, words: str) -> Step:
        """The step that runs the subcommand `words` on the machine with this label."""
        own = self._survey.machine
        option = own.home_option if own is not None and machine in (own.label, HERE) else ""
        command, yes, _ = words.partition(" --yes")
        return Step(machine, f"retinue {command}{option}{yes}")

    def send(self, name: str, words: str) -> Step:
        """The step that addresses the subcommand `words` to the member `name`, which must have responded."""
        survey = self._survey
        if survey.has_homes:
            return self.run(survey.label(name), words)
        return Step(HERE, f"retinue {words} --url {shlex.quote(survey.nodes[name].url)}")

    def to_cluster(self, words: str) -> Step:
        """The step that addresses the subcommand `words` to the best-informed member, usually the leader."""
        assert self._survey.reference is not None
        return self.send(self._survey.reference.status.node, words)

    def do(self, name: str, action: str) -> Step:
        """The step in which the operator takes an action by hand on a member's machine."""
        return Step(self._survey.label(name), action=action)

    def wait(self) -> list[Step]:
        """The steps that wait for the cluster to recover by itself, with `doctor --wait`."""
        if not (self._survey.nodes or self._survey.has_homes) and self._survey.reference is not None:
            return [self.run(HERE, f"{_WAIT} --url {shlex.quote(self._survey.reference.url)}")]
        return [self.to_cluster(_WAIT) if self._survey.nodes else self.run(HERE, _WAIT)]

    def restart(self, name: str) -> list[Step]:
        """The steps that start a member's node, or restart it if it hangs."""
        if self._survey.has_homes:
            return [self.run(self._survey.label(name), "restart")]
        if self._survey.local_dir:
            return [Step(HERE, f"retinue restart {name} --data-dir {shlex.quote(self._survey.local_dir)}")]
        return [self.do(name, "start or restart the node")]

    def resync(self, name: str) -> list[Step]:
        """The steps that make a member set its data aside and fetch it again."""
        if self._survey.has_homes:
            return [self.run(self._survey.label(name), "resync --yes")]
        return [self.do(name, "stop the node, move its data directory away and start it again")]

    def relieve_disk(self, name: str) -> Step:
        """The step that makes a member's slow disk fast again."""
        return self.do(name, "stop what else loads the disk, or move the data directory to a faster one")

    def needed_promotion(self) -> list[Step]:
        """The step that promotes a surviving voter, if there is no leader and too few voters for an election."""
        survey, voters = self._survey, survivors.voters(self._survey)
        if survey.leader is not None or len(voters) >= survivors.voters_needed(survey):
            return []
        return [self.send(survivors.most_advanced(survey, voters), "promote")]

    def add(self) -> list[Step]:
        """The steps that add a member."""
        return self._admit("invite", "member add URL")

    def replace(self, name: str) -> list[Step]:
        """The steps that replace a member with a node on a new machine."""
        return self._admit(f"invite --replace {self._survey.label(name)}", f"member replace {name} URL")

    def rejoin(self, name: str) -> list[Step]:
        """The steps that make the machine at a member's address start over as that member, without its data."""
        if not self._survey.has_homes:
            return self.resync(name)
        label = self._survey.label(name)
        port = urlsplit(self._survey.url(name)).port
        join = f"join TICKET --name {label}" + ("" if port == DEFAULT_PORT else f" --port {port}")
        return [self.leave(label), self.to_cluster(f"invite --replace {label}"), self.run(label, join)]

    def leave(self, machine: str) -> Step:
        """The step that takes a machine's node out of service, without a change of the members."""
        if self._survey.has_homes:
            return self.run(machine, "leave --force --yes")
        return Step(machine, action="stop the node")

    def _admit(self, invitation: str, change: str) -> list[Step]:
        if self._survey.has_homes:
            return [self.to_cluster(invitation), self.run(NEW_MACHINE, "join TICKET")]
        start = Step(NEW_MACHINE, action="start a follower with an empty data directory; its address is URL")
        return [start, self.to_cluster(change)]
