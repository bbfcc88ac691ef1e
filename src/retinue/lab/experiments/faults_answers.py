"""The answers to the two questions of a `faults` run, with their explanations."""

from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean
from typing import TYPE_CHECKING

from retinue.cluster.local.faults import Action
from retinue.lab.histories.diagnosis import counted
from retinue.lab.results import YES, Verdict
from retinue.lab.settling import EQUAL, KEPT, LINEARIZABLE

if TYPE_CHECKING:
    from retinue.lab.experiments.faults_report import TrialResult

SLOW_ACTION_MS = 2000.0
"""The duration from which a fault or repair has noticeably stretched its schedule."""


def explain_losses(results: Sequence[TrialResult], verdicts: Mapping[str, Verdict], *, violated: bool) -> Iterator[str]:
    """Whether an acknowledged write was lost, and what else was checked."""
    yield _losses_answer(results, violated)
    yield "After the writes, the lab waits for the nodes to settle, and compares their data with the responses."
    if verdicts[KEPT].answer != YES:
        yield verdicts[KEPT].why
    yield verdicts[EQUAL].why
    yield verdicts[LINEARIZABLE].why
    yield "Linearizable means that all responses fit one order of the reads and writes."


def _losses_answer(results: Sequence[TrialResult], violated: bool) -> str:
    if lost := sum(result.lost or 0 for result in results):
        return f"Yes: {lost:,} of {_acknowledged(results)} {'was' if lost == 1 else 'were'} lost."
    checked = [result for result in results if result.answer(KEPT) == YES]
    if not checked:
        return "This run cannot tell whether an acknowledged write is lost."
    faults = sum(result.faults for result in results)
    run = f"a run with {counted(faults, 'fault') if faults else 'no faults'}"
    violation = ", but the run violated another guarantee" if violated else ""
    if unchecked := len(results) - len(checked):
        kept = sum(result.committed for result in checked)
        return (
            f"Of {_acknowledged(results)} in {run}, {kept:,} were kept and the others, in "
            f"{counted(unchecked, 'schedule')}, are undecided{violation}."
        )
    return f"{'' if violated else 'No: '}0 of {_acknowledged(results)} were lost in {run}{violation}."


def _acknowledged(results: Sequence[TrialResult]) -> str:
    return counted(sum(result.committed for result in results), "acknowledged write")


def explain_availability(results: Sequence[TrialResult], outage_ms: float) -> Iterator[str]:
    """The longest outage and the availability. `outage_ms`: the shortest outage that counts."""
    shares = [result.available for result in results if result.available is not None]
    if not shares:
        yield "The run ended before any write attempt did, so the availability is unknown."
        return
    available = f"writes were {100 * fmean(shares):.0f} % available"
    if len(results) > 1:
        available += f" on average over {counted(len(shares), 'schedule')}"
    if longest_ms := max(result.longest_outage_ms for result in results):
        yield f"The longest outage lasted {longest_ms:,.0f} ms, and {available}."
    else:
        yield f"There was no outage, and {available}."
    if any(result.doubt for result in results):
        yield "These figures include an undecided schedule, whose outages may be the lab's own doing."
    yield from slow_actions(results)
    yield f"An outage is a time without a commit of at least {outage_ms:g} ms and twice the median latency."
    yield "Availability is the share of attempts that committed in a bar of the plot, averaged over the bars."
    if any(result.attempts("waiting") for result in results):
        yield "An unusually slow attempt counts against it in each bar through which it waits."


def slow_actions(results: Sequence[TrialResult]) -> list[str]:
    """The sentence on the slowest fault or repair, if it may have added much to an outage."""
    actions = [record for result in results for record in result.deeds if record.action is not Action.PROMOTE]
    slowest = max(actions, key=lambda record: record.took_ms, default=None)
    if slowest is None or slowest.took_ms < SLOW_ACTION_MS:
        return []
    needed = f"The lab needed {slowest.took_ms:,.0f} ms for “{slowest.label}”"
    return [f"{needed}, which prolonged any fault at that time: with more idle cores, outages may be shorter."]
