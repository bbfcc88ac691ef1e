"""`--plot`: the exercise's own analysis, by the `quorum` experiment with its classic load."""

import asyncio

import msgspec

from retinue.errors import RetinueError
from retinue.lab.grader.probes.settings import Variables
from retinue.lab.grader.probes.starting import Starter, Unhealthy, warm_up
from retinue.lab.grader.probes.subject import Subject
from retinue.lab.grader.result import Checked, DrawnPlot

QUORUM_TIMEOUT_S = 240.0
MIN_DELAY_MS, MAX_DELAY_MS = 0.0, 1000.0


class _Analysis:
    """Runs the `quorum` experiment at one quorum after another, and collects the samples.

    The methods import the experiment lazily, because it loads scipy.
    """

    def __init__(self, subject: Subject, max_delay_ms: float | None) -> None:
        from retinue.lab.experiments.contract import Run
        from retinue.lab.experiments.quorum_samples import QuorumSample, QuorumSettings
        from retinue.lab.options import PRESETS, UNKNOWN_DELAYS

        delays = UNKNOWN_DELAYS if max_delay_ms is None else {"max_delay_ms": max_delay_ms}
        classic = {**PRESETS["classic"].settings, **delays}
        self.notes: list[str] = []
        self._subject = subject
        self._settings = QuorumSettings(followers=len(subject.followers), other_server=True, **classic)
        self._run: Run[QuorumSample] = Run()

    async def measure(self, quorum: int) -> None:
        from retinue.lab.experiments.quorum import Quorum

        self._subject.progress(f"plot: writes at quorum {quorum}")
        settings = msgspec.structs.replace(self._settings, quorums=(quorum,))
        try:
            async with asyncio.timeout(QUORUM_TIMEOUT_S):
                await Quorum().measure(self._subject.target, settings, self._run)
        except RetinueError as error:
            self.notes.append(f"Quorum {quorum}: {error.detail}")
        except TimeoutError:
            self.notes.append(f"Quorum {quorum}: the writes did not end within {QUORUM_TIMEOUT_S:g} s.")

    def add_to(self, checked: Checked) -> None:
        from retinue.lab.experiments.quorum import Quorum
        from retinue.lab.reports.figures import png

        checked.plot_note = " ".join(self.notes)
        if not self._run.samples:
            return
        summary, plots = Quorum().report(self._settings, self._run.samples)
        shown = {analysis.plot for analysis in summary.analyses}
        checked.tables = summary.tables[:1]
        checked.plots = [DrawnPlot(each.name, each.caption, png(each.figure)) for each in plots if each.name in shown]


def _writes_work(checked: Checked, subject: Subject) -> bool:
    works = any(put.is_acknowledged for put in subject.healthy_writes)
    checked.plot_note = "" if works else "No plot: no write is acknowledged."
    return works


async def plot_project(checked: Checked, subject: Subject, starter: Starter, variables: Variables) -> None:
    """Start the project at every quorum, and measure it."""
    if not _writes_work(checked, subject):
        return
    if starter.setup.quorum is None or not variables.quorum:
        checked.plot_note = "No plot: the write quorum cannot be set. Name its variable with --quorum-variable."
        return
    setup = starter.setup.with_delays(MIN_DELAY_MS, MAX_DELAY_MS)
    analysis = _Analysis(subject, MAX_DELAY_MS if setup.unit else None)
    for quorum in range(1, len(subject.followers) + 1):
        try:
            await starter.start(setup._replace(quorum=quorum))
            await warm_up(subject)
        except (RetinueError, Unhealthy) as error:
            analysis.notes.append(f"Quorum {quorum}: no write is acknowledged ({error}).")
        else:
            await analysis.measure(quorum)
    analysis.add_to(checked)


async def plot_running(checked: Checked, subject: Subject) -> None:
    """Measure a running server at the one quorum that it has."""
    if _writes_work(checked, subject):
        assert subject.quorum is not None
        analysis = _Analysis(subject, subject.max_delay_ms)
        await analysis.measure(subject.quorum)
        analysis.add_to(checked)
