"""The answers to the two questions of a `throughput` run, with their explanations."""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from retinue.lab.histories.diagnosis import counted
from retinue.lab.reports.phrases import but_failed, ends, listed, rounded
from retinue.lab.results import grouped

if TYPE_CHECKING:
    from retinue.lab.experiments.throughput import LoadSample


def explain_rates(samples: Sequence[LoadSample]) -> Iterator[str]:
    """The sentences on the highest rates of writes and of reads, and what they mean."""
    best = _best_of_each_kind(samples)
    if not best:
        yield "No request succeeded, so the rate is unknown."
        yield "See the first failures in the table of the closed loop."
        return
    virtual = best[0].virtual
    rates = listed(f"{rounded(sample.per_second)} {sample.kind}s per second ({_setup(sample)})" for sample in best)
    failed = sum(sample.failures for sample in samples)
    failures = but_failed(failed, failed + sum(sample.count for sample in samples), "requests")
    yield f"The {'simulated ' if virtual else ''}cluster handled up to {rates}{failures}."
    yield "The plot counts successful requests, and these are its highest points."
    if virtual:
        yield "They are not the rates of any machine: on virtual time computation is free, so nothing saturates."
        yield "They show only concurrency against delay, by Little's law: rate = clients / latency."
    else:
        yield "One client waits for every response; many share work such as disk syncs, until a resource saturates."
        if any(sample.clients == max(other.clients for other in samples) for sample in best):
            yield "A rate that is highest with the most clients may grow further with more."


def explain_latencies(samples: Sequence[LoadSample]) -> Iterator[str]:
    """The sentences on how the p99 latency changes with the load, for the kind of write with the highest rate."""
    best = _best_of_each_kind(samples)
    if not best:
        yield "No request succeeded, so the latency is unknown."
        return
    same = [sample for sample in samples if sample.count and sample.clients and sample.name == best[0].name]
    by_clients = ends(sorted(same, key=lambda sample: sample.clients))
    seen = listed(f"{rounded(sample.p99_ms)} ms with {counted(sample.clients, 'client')}" for sample in by_clients)
    details = f" ({', '.join(best[0].details)})" if best[0].details else ""
    yield f"The p99 latency of {best[0].kind}s{details} was {seen}."
    yield "Of the successful requests, 99 % took at most this long."
    if len(by_clients) == 1:
        yield "One number of clients cannot show a change."
    if not best[0].virtual:
        yield "Once a resource is saturated, more clients only wait longer."
    if opened := [sample for sample in samples if sample.count and sample.rate_per_s]:
        by_rate = ends(sorted(opened, key=lambda sample: sample.rate_per_s))
        seen = listed(f"{rounded(each.p99_ms)} ms at {rounded(each.rate_per_s)} per second" for each in by_rate)
        yield f"For writes at a fixed rate ({', '.join(opened[0].details)}), the p99 was {seen}."


def _best_of_each_kind(samples: Sequence[LoadSample]) -> list[LoadSample]:
    """The closed-loop measurement with the highest rate of writes, and then that of reads."""
    kinds = grouped([sample for sample in samples if sample.count and sample.clients], "kind")
    return [max(here, key=lambda sample: sample.per_second) for here in reversed(kinds.values())]


def _setup(sample: LoadSample) -> str:
    return ", ".join([*sample.details, counted(sample.clients, "client")])
