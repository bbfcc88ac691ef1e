"""The answers to the two questions of a `faults` run, with their explanations."""

from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean
from typing import TYPE_CHECKING

from retinue.lab.histories.diagnosis import counted
from retinue.lab.results import YES, Verdict
from retinue.lab.settling import EQUAL, KEPT, LINEARIZABLE

if TYPE_CHECKING:
    from retinue.lab.experiments.faults_report import TrialResult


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
    faults = sum(result.faults for result in checked)
    kept = (
        f"0 of {_acknowledged(checked)} were lost in a run with {counted(faults, 'fault') if faults else 'no faults'}"
    )
    if violated:
        return f"{kept}, but the run violated another guarantee."
    if unchecked := len(results) - len(checked):
        return f"{kept}, but {counted(unchecked, 'more schedule')} could not be checked."
    return f"No: {kept}."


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
    yield f"An outage is a time without a commit of at least {outage_ms:g} ms and twice the median latency."
    yield "Availability is the share of attempts that committed in a bar of the plot, averaged over the bars."
    if any(result.attempts("waiting") for result in results):
        yield "An unusually slow attempt counts against it in each bar through which it waits."
