"""The experiment interface: settings in, samples out, and a report built from them.

An experiment is one module with one class. `measure` fills a `Run`. `report` depends only on settings and samples, so a
report can be rebuilt from `results.json`. Experiments do not know how their cluster was started, and write no files.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from typing import ClassVar, NamedTuple

import msgspec

from retinue.lab.options import ExperimentSettings, check_quorums
from retinue.lab.results import Attachment, Plot, QuorumProbe, RunSummary
from retinue.lab.targets.contract import Target, Unsuitable

NO_THEORY = (
    "No theory applies, because the delivery order of this server's links is unknown: pass --delivery=independent or "
    "--delivery=in-order."
)


def no_theory(settings: ExperimentSettings) -> str:
    """Why no theory applies, and which options to add."""
    if settings.delay_known:
        return NO_THEORY
    return "No theory applies, because this server's delay is unknown: pass --max-delay-ms and --delivery."


class Report(NamedTuple):
    """Summary and plots of a run. Plots are drawn lazily; those of the analyses head the page."""

    summary: RunSummary
    plots: Iterator[Plot]


class Run[SampleT: msgspec.Struct]:
    """The samples and progress of an experiment. It survives an interruption of the experiment.

    `show` is called with `share` and `what` whenever they change.
    """

    def __init__(self, show: Callable[[float, str], None] = lambda share, what: None) -> None:
        self.samples: list[SampleT] = []
        self.attachments: list[Attachment] = []
        self.probes: list[QuorumProbe] | None = None
        """The test writes after each `--restart`, which show whether it has set the write quorum.

        `None` if the server was not restarted.
        """
        self.why_stopped = ""
        """Why the experiment has left out the rest of its run, without an error."""
        self.share = 0.0
        """The completed fraction, from 0 to 1."""
        self.what = "starting"
        """A short description of the current stage."""
        self._show = show
        self._stage = ""
        self._total = 1.0
        self._begun = self._length = 0.0

    def expect(self, total: float) -> None:
        """Set the total length of all stages, in any unit."""
        self._total = total

    def begin(self, what: str, length: float) -> None:
        """End the current stage and begin the next."""
        self._begun += self._length
        self._stage, self._length = what, length
        self.at(0.0)

    def at(self, share: float, detail: str = "") -> None:
        """Report the completed fraction of this stage, with an optional detail."""
        self.share = max(self.share, (self._begun + min(share, 1.0) * self._length) / self._total)
        self.what = f"{self._stage}: {detail}" if detail else self._stage
        self._show(self.share, self.what)


class Experiment[SettingsT: ExperimentSettings, SampleT: msgspec.Struct](ABC):
    """Base class of experiments. Each sample is a struct and one row of `results.csv`, so keep it small."""

    name: ClassVar[str]
    title: ClassVar[str]
    question: ClassVar[str]
    settings_type: type[SettingsT]
    sample_type: type[SampleT]

    def unused(self, target: Target, settings: SettingsT) -> dict[str, str]:
        """The experiment's settings without effect on this target or with the other settings, each with the reason."""
        return {}

    @abstractmethod
    async def measure(self, target: Target, settings: SettingsT, run: Run[SampleT]) -> None:
        """Add samples to `run`. Raises `Unsuitable` before anything is written, and any error of the target."""

    @abstractmethod
    def report(self, settings: SettingsT, samples: Sequence[SampleT]) -> Report:
        """Build summary and plots from at least one sample; the run may be incomplete."""


# --- preparing the target ---


def require_reads(target: Target) -> None:
    """Raise `Unsuitable`, before anything is measured, if some nodes cannot be read."""
    if target.unreadable:
        raise Unsuitable(target.unreadable)


def check_target(target: Target, quorums: Sequence[int], option: str, *, compares: bool = True) -> None:
    """Raise `Unsuitable` or `SettingsError` if the target cannot be measured at these quorums.

    `compares`: the experiment reads from followers, so their addresses must be known.
    """
    if compares:
        require_reads(target)
    if len(target.nodes) > 1:
        check_quorums(quorums, option, len(target.nodes) - 1)
    elif compares:
        raise Unsuitable("No follower of this server is known: give their addresses with --followers.")
    if not (set(quorums) <= set(target.quorums) if target.quorums else len(quorums) == 1):
        raise Unsuitable(
            "The lab cannot change this server's write quorum: set it on the server and pass it as --write-quorum, "
            "or pass a command that restarts the server with another quorum as --restart."
        )


async def choose_quorum(target: Target, quorum: int) -> None:
    """Set the target's write quorum, if it can be changed.

    The experiments also request the quorum with each write.
    """
    if target.settings is not None:
        await target.settings.set_quorum(quorum)


async def simulate_network(target: Target, settings: ExperimentSettings) -> None:
    """Apply the settings' simulated network. A target that cannot change its network is assumed to have it."""
    if target.network is not None and target.conditions != settings.conditions:
        await target.network.simulate(settings.conditions)
