"""The contract of an experiment: settings in, samples out, and what to make of them.

An experiment is one module with one class. `measure` fills a `Run`; `report` is a function of settings and samples
alone, so a report can be made again from `results.json`. No experiment knows how its cluster was started, and none
writes files.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from typing import ClassVar, Generic, NamedTuple, TypeVar

import msgspec

from retinue.lab.options import ExperimentSettings, check_quorums
from retinue.lab.results import Attachment, Plot, Summary
from retinue.lab.targets.contract import Target, Unsuitable

NO_THEORY = (
    "There is no theory to compare with, because it is not known how the links of this server deliver: say it with "
    "--delivery=independent or --delivery=in-order."
)


class Report(NamedTuple):
    """What samples say. The pictures are drawn as they are asked for; the first one opens the report."""

    summary: Summary
    pictures: Iterator[Plot]


SettingsT = TypeVar("SettingsT", bound=ExperimentSettings)
SampleT = TypeVar("SampleT", bound=msgspec.Struct)


class Run(Generic[SampleT]):
    """What an experiment has measured so far, and how far it has come. It outlives an experiment that is interrupted.

    `share` is the part that is done, from 0 to 1, and `what` what happens now, a few words. `show` is told of changes.
    """

    def __init__(self, show: Callable[[float, str], None] = lambda share, what: None) -> None:
        self.samples: list[SampleT] = []
        self.attachments: list[Attachment] = []
        self.share = 0.0
        self.what = "starting"
        self._show = show
        self._stage = ""
        self._total = 1.0
        self._begun = self._length = 0.0

    def expect(self, total: float) -> None:
        """Say how long all stages take together, in any unit."""
        self._total = total

    def begin(self, what: str, length: float) -> None:
        """End the present stage and begin the next."""
        self._begun += self._length
        self._stage, self._length = what, length
        self.at(0.0)

    def at(self, share: float, detail: str = "") -> None:
        """Tell how much of this stage is done, and maybe what happens in it."""
        self.share = max(self.share, (self._begun + min(share, 1.0) * self._length) / self._total)
        self.what = f"{self._stage}: {detail}" if detail else self._stage
        self._show(self.share, self.what)


class Experiment(ABC, Generic[SettingsT, SampleT]):
    """One experiment. Samples are structs: each is a row of `results.csv`, so they are small."""

    name: ClassVar[str]
    title: ClassVar[str]
    question: ClassVar[str]
    settings_type: type[SettingsT]
    sample_type: type[SampleT]

    @abstractmethod
    async def measure(self, target: Target, settings: SettingsT, run: Run[SampleT]) -> None:
        """Put samples into `run`. Raises `Unsuitable` before anything is written, and what the target raises."""

    @abstractmethod
    def report(self, settings: SettingsT, samples: Sequence[SampleT]) -> Report:
        """Make summary and pictures of these samples, complete or not; there is at least one."""


# --- before an experiment measures ---


def check_target(target: Target, quorums: Sequence[int], option: str, *, compares: bool = True) -> None:
    """Raise `Unsuitable` or `SettingsError` when this target cannot be measured at these quorums.

    `compares`: the experiment needs the followers, so their addresses have to be known.
    """
    if len(target.nodes) > 1:
        check_quorums(quorums, option, len(target.nodes) - 1)
    elif compares:
        raise Unsuitable("No follower of this server is known: give their addresses with --followers.")
    if not (set(quorums) <= set(target.quorums) if target.quorums else len(quorums) == 1):
        raise Unsuitable(
            "The write quorum of this server cannot be changed from here: set it there and give it as --write-quorum, "
            "or give the command that starts the server with another one as --restart."
        )


async def choose_quorum(target: Target, quorum: int) -> None:
    """Make this the target's own write quorum, where that can be changed. Writes ask for it too."""
    if target.settings is not None:
        await target.settings.set_quorum(quorum)


async def simulate_network(target: Target, settings: ExperimentSettings) -> None:
    """Let the target simulate the network of the settings. A target that cannot is assumed to have it already."""
    if target.network is not None and target.conditions != settings.conditions:
        await target.network.simulate(settings.conditions)
