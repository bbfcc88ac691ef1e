"""The `throughput` experiment: requests per second, and latency as the load grows.

Closed loop: each client sends its next request after the previous response, so more clients add load until the machine
saturates. Open loop: requests arrive at a fixed rate, so a queue grows above the capacity.

In the simulator computation is free and nothing saturates, so only concurrency and delay remain.
"""

import asyncio
import itertools
import math
import re
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from typing import Annotated, Any, Final, Literal, NamedTuple

import msgspec
from msgspec import Meta

from retinue.client.redis_connection import RedisConnection
from retinue.core.events import Outcome
from retinue.errors import ClusterError
from retinue.lab.experiments.contract import Experiment, Report, Run, check_target, simulate_network
from retinue.lab.experiments.restarts import switch_quorum
from retinue.lab.experiments.throughput_answers import explain_latencies, explain_rates
from retinue.lab.histories.diagnosis import counted
from retinue.lab.loads import closed_loop, new_key_prefix, open_loop
from retinue.lab.options import SeveralQuorums, some_quorums
from retinue.lab.reports.figures import Panel, PlotSeries, plot, points
from retinue.lab.results import (
    NO,
    YES,
    Analysis,
    Latency,
    Plot,
    Row,
    RunSummary,
    Verdict,
    all_succeeded,
    grouped,
    table,
)
from retinue.lab.targets.contract import Seen, Target, Unsuitable, Written

KEYS = 100
WARM_UP_S = 0.3
MAX_CLIENTS = 4096
FAILURE_PAUSE_S = 0.01
"""Client backoff after a failure: rejections are immediate, and must not cause a busy loop."""

MAX_OPEN_LOOP_WRITES = 200_000
MAX_VIRTUAL_REQUESTS = 1000
VIRTUAL_REQUESTS_PER_CLIENT = 8
"""A simulated measurement ends after `MAX_VIRTUAL_REQUESTS` requests, or this many per client if that is more.

Simulated requests cost real time.
"""

BUSY = 0.85
"""From this fraction of a CPU on, the load generator may be the bottleneck."""

LINEAR_RANGE = 20
"""Latencies that differ by more than this factor are drawn on a logarithmic axis."""

CLOSED, OPEN = "closed", "open"
WRITE, READ = "write", "read"

SUCCEEDED = "succeeded (1/s)"
RATE_PLOT, LATENCY_PLOT = "throughput-over-clients", "throughput-latency-over-clients"

ClientProtocol = Literal["http", "resp"]
HTTP: Final = "http"
RESP: Final = "resp"


class ThroughputSettings(SeveralQuorums, frozen=True, kw_only=True):
    """Settings of `retinue lab throughput`. All combinations of multi-valued options are measured."""

    quick: Annotated[
        bool, Meta(description="measure only writes, with 1 and with 64 clients, at the middle write quorum")
    ] = False
    quorums: Annotated[
        tuple[int, ...],
        Meta(description="write quorums; the open loop uses the middle one (default: smallest, middle and largest)"),
    ] = ()
    clients: Annotated[
        tuple[Annotated[int, Meta(ge=1, le=MAX_CLIENTS)], ...],
        Meta(description="clients of the closed loop (default: 1,4,16,64,256)"),
    ] = ()
    door: Annotated[
        tuple[ClientProtocol, ...],
        Meta(min_length=1, description="client protocol: http, resp (the Redis protocol), or both"),
    ] = (HTTP,)
    pipeline: Annotated[
        tuple[Annotated[int, Meta(ge=1, le=1000)], ...],
        Meta(min_length=1, description="requests in flight per Redis protocol connection"),
    ] = (1,)
    value_bytes: Annotated[
        tuple[Annotated[int, Meta(ge=1, le=1 << 20)], ...], Meta(min_length=1, description="sizes of the values")
    ] = (100,)
    duration_s: Annotated[float, Meta(ge=0.1, le=3600, description="duration of each measurement")] = 2.0
    fractions: Annotated[
        tuple[Annotated[float, Meta(gt=0, le=10)], ...],
        Meta(description="rates of the open loop, as fractions of the highest rate of the closed loop"),
    ] = (0.25, 0.5, 0.75, 0.9, 1.1)

    @property
    def default_quorums(self) -> tuple[int, ...]:
        """The smallest, the middle and the largest write quorum; only the middle one with `quick`."""
        usual = some_quorums(self.followers)
        return (_middle(usual),) if self.quick else usual

    @property
    def chosen_clients(self) -> tuple[int, ...]:
        """The numbers of clients to measure."""
        return self.clients or ((1, 64) if self.quick else (1, 4, 16, 64, 256))

    @property
    def open_case(self) -> Case:
        """The requests of the open loop: writes over HTTP at the middle quorum."""
        return Case(WRITE, _middle(self.chosen_quorums), HTTP, 1, self.value_bytes[0])

    def cases(self) -> Iterator[Case]:
        """The requests of the closed loop. Only the Redis protocol has pipelines, and reads have no quorum."""
        for value_bytes, protocol in itertools.product(self.value_bytes, self.door):
            for pipeline in self.pipeline if protocol == RESP else (1,):
                for quorum in self.chosen_quorums:
                    yield Case(WRITE, quorum, protocol, pipeline, value_bytes)
                if not self.quick:
                    yield Case(READ, 0, protocol, pipeline, value_bytes)


def _middle(quorums: Sequence[int]) -> int:
    return sorted(quorums)[(len(quorums) - 1) // 2]


class Case(msgspec.Struct, frozen=True):
    """One kind of request."""

    kind: str
    quorum: int = 0
    """The write quorum; 0 for reads."""
    door: ClientProtocol = HTTP
    """The protocol; named after the option `--door`."""
    pipeline: int = 1
    value_bytes: int = 100

    @property
    def details(self) -> list[str]:
        """What sets these requests apart from others of their kind; default values are omitted."""
        quorum = f"quorum {self.quorum}" if self.quorum else ""
        protocol = "Redis protocol" if self.door == RESP else ""
        pipeline = f"pipeline {self.pipeline}" if self.pipeline > 1 else ""
        size = f"{self.value_bytes:,} B" if self.value_bytes != 100 else ""
        return [detail for detail in (quorum, protocol, pipeline, size) if detail]

    @property
    def name(self) -> str:
        """A short label for this kind of request, such as "writes, quorum 3"."""
        return ", ".join([f"{self.kind}s", *self.details])


class LoadSample(Case, frozen=True, kw_only=True):
    """One measurement: all requests at one client count (closed loop) or one rate (open loop).

    Latencies cover the successful requests, and are 0 if there are none. In the open loop they count from the scheduled
    start.
    """

    mode: str
    clients: int = 0
    """The number of clients of the closed loop; 0 in the open loop."""
    rate_per_s: float = 0.0
    """The offered rate of the open loop; 0 in the closed loop."""
    duration_s: float
    count: int = 0
    """The number of successful requests."""
    failures: int = 0
    first_failure: str = ""
    """The error message of the first failure."""
    mean_ms: float = 0.0
    p50_ms: float = 0.0
    p95_ms: float = 0.0
    p99_ms: float = 0.0
    max_ms: float = 0.0
    client_cpu: float = 0.0
    """The fraction of one CPU that the load generator used; 0 on virtual time."""
    virtual: bool = False
    failure_kinds: tuple[tuple[str, int], ...] = ()
    """The number of failures of each `RequestFailure.kind`."""

    @property
    def per_second(self) -> float:
        """Successful requests per second."""
        return self.count / self.duration_s


class RequestFailure(NamedTuple):
    """Why a request did not succeed. `kind`: the HTTP status, the first word of a Redis error, or `NO_RESPONSE`."""

    kind: str
    detail: str


NO_RESPONSE = "no answer"
_REDIS_ERROR = re.compile(r"^([A-Z]{3,})\b")

Rows = Mapping[str, Sequence[Row]]
"""The table rows of the closed-loop measurements, by the name of their kind of request."""

Request = Callable[[], Coroutine[Any, Any, float | RequestFailure]]
"""A function that sends one request, and returns its latency in ms or the failure."""


class Throughput(Experiment[ThroughputSettings, LoadSample]):
    """Closed loop by clients and quorum, open loop by rate."""

    name = "throughput"
    title = "Throughput and latency under load"
    question = "How many requests per second does the cluster handle, and how does latency grow with the load?"
    settings_type = ThroughputSettings
    sample_type = LoadSample

    def unused(self, target: Target, settings: ThroughputSettings) -> dict[str, str]:
        """The settings without effect, and why: pipelines need the Redis protocol, and the open loop needs HTTP."""
        reasons = (
            {} if RESP in settings.door else {"pipeline": "only the Redis protocol has pipelines: add --door=resp"}
        )
        if settings.quick or HTTP not in settings.door:
            reasons["fractions"] = "the open loop runs only over HTTP, and not with --quick"
        if target.virtual and settings.duration_s > ThroughputSettings().duration_s:
            reasons["duration_s"] = (
                f"a simulated measurement ends early, after {MAX_VIRTUAL_REQUESTS:,} requests or more"
            )
        return reasons

    async def measure(self, target: Target, settings: ThroughputSettings, run: Run[LoadSample]) -> None:
        """Measure writes at each quorum, reads, then writes at fixed rates."""
        check_target(target, settings.chosen_quorums, "--quorums", compares=len(target.nodes) == 1)
        if RESP in settings.door and (target.redis is None or target.settings is None):
            raise Unsuitable("The Redis protocol cannot be measured here: leave out --door=resp.")
        await simulate_network(target, settings)
        meter = Meter(target, settings.duration_s)
        cases = list(settings.cases())
        fractions = () if settings.quick else settings.fractions
        run.expect(len(cases) * len(settings.chosen_clients) + len(fractions))
        capacity = 0.0
        for case in cases:
            if case.quorum:
                await switch_quorum(target, settings, case.quorum, run)
            await meter.fill(case)
            for clients in settings.chosen_clients:
                run.begin(f"{case.name}, {counted(clients, 'client')}", 1)
                sample = await meter.closed(case, clients)
                if case == settings.open_case:
                    capacity = max(capacity, sample.per_second)
                run.samples.append(sample)
        if capacity > 0:
            await switch_quorum(target, settings, settings.open_case.quorum, run)
            for fraction in fractions:
                run.begin(f"writes at {fraction:.0%} of the highest rate", 1)
                run.samples.append(await meter.open(settings.open_case, fraction * capacity))

    def report(self, settings: ThroughputSettings, samples: Sequence[LoadSample]) -> Report:
        """Build a report with the highest rate of each kind of request, followed by all measurements."""
        closed = {name: [_row(sample) for sample in results] for name, results in _closed(samples).items()}
        opened = [_row(sample) for sample in samples if sample.mode == OPEN]
        virtual = any(sample.virtual for sample in samples)
        return Report(_summary(settings, samples, virtual, closed, opened), _plots(settings, virtual, closed, opened))


def _summary(
    settings: ThroughputSettings, samples: Sequence[LoadSample], virtual: bool, closed: Rows, opened: Sequence[Row]
) -> RunSummary:
    where = "on virtual time" if virtual else "in memory" if settings.memory else "synced to disk"
    if settings.other_server:
        where = settings.delays
    verdicts = _verdicts(samples, virtual)
    tables = [
        table(
            f"Highest rates: {counted(settings.followers, 'follower')}, {where}",
            [_best(name, results) for name, results in _closed(samples).items()],
            "Each row has the highest rate of successful requests in the closed loop, with its clients and its p99.",
            printed=5,
        ),
        table(
            "Closed loop: each client waits for a response before its next request",
            [row for results in closed.values() for row in results],
            "Reads go to all nodes in turn, and with --door resp to the leader.",
            "Generator CPU: the share of one processor that the load generator used.",
            keys=2,
        ),
        table(
            "Open loop: writes come at a fixed rate",
            opened,
            "Latency counts from the scheduled start of a write, so it includes queueing.",
            keys=2,
        ),
    ]
    return RunSummary(
        tables=[made for made in tables if made.rows],
        analyses=[
            Analysis("How many requests per second?", RATE_PLOT, " ".join(explain_rates(samples))),
            Analysis("How does latency grow with the load?", LATENCY_PLOT, " ".join(explain_latencies(samples))),
        ],
        key_table=tables[0] if closed else None,
        conclusion=" ".join(verdict.why for verdict in verdicts.values() if verdict.answer == YES),
        verdicts=verdicts,
    )


def _plots(settings: ThroughputSettings, virtual: bool, closed: Rows, opened: Sequence[Row]) -> Iterator[Plot]:
    """Plot throughput and latency by clients, and latency by rate, for measurements with a successful request."""
    closed = {name: succeeded for name, rows in closed.items() if (succeeded := _with_successes(rows))}
    opened = _with_successes(opened)
    if closed:
        yield from _clients_plots(closed, virtual)
    if opened:
        quantiles = [
            PlotSeries(name, points(opened, "offered (1/s)", f"{name} (ms)"), joined=True)
            for name in ("p50", "p95", "p99")
        ]
        heading = f"Latency at fixed rates: {settings.open_case.name}"
        caption = "Writes at a fixed rate. Latency counts from the scheduled start, so it includes queueing."
        panel = Panel(heading, "offered writes per second", "latency (ms)", quantiles, log=_log_axis(quantiles))
        yield plot("throughput-over-rate", caption, panel)


def _with_successes(rows: Sequence[Row]) -> list[Row]:
    return [row for row in rows if row[SUCCEEDED]]


def _clients_plots(closed: Rows, virtual: bool) -> Iterator[Plot]:
    rates, latencies = (
        [PlotSeries(name, points(rows, "clients", column), joined=True) for name, rows in closed.items()]
        for column in (SUCCEEDED, "p99 (ms)")
    )
    counts = sorted({row["clients"] for rows in closed.values() for row in rows})
    yield plot(
        RATE_PLOT,
        "Successful requests per second, by the number of clients.",
        Panel("Throughput", "clients", "successful requests per second", rates, counts, "xy" if virtual else "x"),
    )
    yield plot(
        LATENCY_PLOT,
        "The p99 latency of successful requests, by the number of clients.",
        Panel("p99 latency", "clients", "latency (ms)", latencies, counts, f"x{_log_axis(latencies)}"),
    )


# --- tables and verdicts ---


def _closed(samples: Sequence[LoadSample]) -> dict[str, list[LoadSample]]:
    """The closed-loop samples by kind of request, in the order measured, reads last."""
    closed = sorted((sample for sample in samples if sample.mode == CLOSED), key=lambda sample: sample.kind == READ)
    names = dict.fromkeys(sample.name for sample in closed)
    return {name: sorted(grouped(closed, "name")[name], key=lambda sample: sample.clients) for name in names}


def _best(name: str, results: Sequence[LoadSample]) -> Row:
    """The summary row of one kind of request, with the measurement that had the highest rate.

    Its last column is the median latency with the fewest clients.
    """
    best = max(results, key=lambda sample: sample.per_second)
    return {
        "requests": name,
        "per second": best.per_second,
        "clients": best.clients,
        "p99 (ms)": _row(best)["p99 (ms)"],
        f"p50 of {counted(results[0].clients, 'client')} (ms)": _row(results[0])["p50 (ms)"],
    }


def _log_axis(series: Sequence[PlotSeries]) -> str:
    """The logarithmic axis: "y" if a linear one would flatten the small values, else none."""
    values = [y for each in series for _, y in each.points]
    return "y" if max(values) > LINEAR_RANGE * min(values) else ""


def _row(sample: LoadSample) -> Row:
    """The row of a measurement. Without a successful request, its latencies are empty."""
    return {
        "requests": sample.name,
        "clients": sample.clients or None,
        "offered (1/s)": sample.rate_per_s or None,
        SUCCEEDED: sample.per_second,
        **{
            f"{name} (ms)": getattr(sample, f"{name}_ms") if sample.count else None
            for name in ("mean", "p50", "p95", "p99", "max")
        },
        "failures": sample.failures,
        "first failure": sample.first_failure or None,
        "generator CPU (%)": None if sample.virtual else 100 * sample.client_cpu,
    }


def _verdicts(samples: Sequence[LoadSample], virtual: bool) -> dict[str, Verdict]:
    failures, succeeded = sum(sample.failures for sample in samples), sum(sample.count for sample in samples)
    verdicts = {"requests_answered": all_succeeded(succeeded, succeeded + failures, "requests succeeded")}
    if not virtual:
        busiest = max((sample.client_cpu for sample in samples), default=0.0)
        why = f"The load generator used up to {100 * busiest:.0f} % of one processor"
        if busiest >= BUSY:
            verdicts["generator_had_reserves"] = Verdict(NO, f"{why}: it was probably the bottleneck, not the cluster.")
        else:
            verdicts["generator_had_reserves"] = Verdict(YES, f"{why}.")
    return verdicts


# --- measuring ---


class Meter:
    """Load generator: sends requests to its own keys and measures them. On virtual time the request count is capped.

    `readers`: the nodes that get HTTP reads, round-robin; all by default.
    """

    def __init__(
        self, target: Target, duration_s: float, warm_up_s: float = WARM_UP_S, readers: Sequence[str] = ()
    ) -> None:
        self._warm_up_s = warm_up_s
        self._readers = readers or target.nodes
        self._target = target
        self._duration_s = duration_s
        prefix = new_key_prefix(target)
        self._keys = [f"{prefix}{number}" for number in range(KEYS)]
        self._sequence = itertools.count()

    async def fill(self, case: Case) -> None:
        """Write every key once, so that reads find something."""
        await closed_loop(self._keys, 10, lambda key: self._target.write(key, "x" * case.value_bytes))

    async def closed(self, case: Case, clients: int) -> LoadSample:
        """Measure a closed loop with this many clients."""
        with ExitStack() as opened:
            workers = [self._http(case)] * clients
            if case.door == RESP:
                assert self._target.redis is not None
                connections = [opened.enter_context(closing(await self._target.redis())) for _ in range(clients)]
                workers = [self._resp(case, connection) for connection in connections for _ in range(case.pipeline)]
            max_requests = math.inf
            if self._target.virtual:
                max_requests = max(MAX_VIRTUAL_REQUESTS, clients * VIRTUAL_REQUESTS_PER_CLIENT)
            else:
                await _run(workers, self._warm_up_s, math.inf)
            begun_ms, cpu_s = self._target.now_ms(), time.process_time()
            results = await _run(workers, self._duration_s, max_requests)
        return self._sample(case, results, begun_ms, cpu_s, mode=CLOSED, clients=clients)

    async def open(self, case: Case, rate_per_s: float) -> LoadSample:
        """Write at a fixed rate."""
        max_requests = MAX_VIRTUAL_REQUESTS if self._target.virtual else MAX_OPEN_LOOP_WRITES
        count = min(max(1, round(rate_per_s * self._duration_s)), max_requests)
        begun_ms, cpu_s = self._target.now_ms(), time.process_time()
        results: list[float | RequestFailure] = []

        async def write(number: int, intended_ms: float) -> None:
            written = await self._target.write(self._keys[number % KEYS], "x" * case.value_bytes, case.quorum)
            results.append(_latency_ms(written, intended_ms))

        await open_loop(self._target, range(count), rate_per_s, write)
        return self._sample(case, results, begun_ms, cpu_s, mode=OPEN, rate_per_s=round(rate_per_s, 2))

    def _sample(
        self, case: Case, results: Sequence[float | RequestFailure], begun_ms: float, cpu_s: float, **known: Any
    ) -> LoadSample:
        """Build the sample of the requests since `begun_ms` (target clock) and `cpu_s` (process CPU time)."""
        duration_s, cpu_s = (self._target.now_ms() - begun_ms) / 1000, time.process_time() - cpu_s
        latencies_ms = [each for each in results if not isinstance(each, RequestFailure)]
        failures = [each for each in results if isinstance(each, RequestFailure)]
        seen = Latency.of(latencies_ms or [0.0])
        return LoadSample(
            **msgspec.structs.asdict(case),
            **known,
            duration_s=round(duration_s, 6),
            count=len(latencies_ms),
            failures=len(failures),
            first_failure=failures[0].detail if failures else "",
            failure_kinds=tuple(Counter(failure.kind for failure in failures).most_common()),
            **{name: round(getattr(seen, name), 4) for name in ("mean_ms", "p50_ms", "p95_ms", "p99_ms", "max_ms")},
            client_cpu=0.0 if self._target.virtual else round(cpu_s / duration_s, 3),
            virtual=self._target.virtual,
        )

    def _http(self, case: Case) -> Request:
        """A function that sends the next request with the target's own `read` or `write`."""
        target, value = self._target, "x" * case.value_bytes

        async def request() -> float | RequestFailure:
            number = next(self._sequence)
            key = self._keys[number % KEYS]
            if case.kind == READ:
                seen = await target.read(self._readers[number % len(self._readers)], key)
                return seen.ended_ms - seen.begun_ms if seen.responded else _http_failure(seen)
            written = await target.write(key, value, case.quorum)
            return _latency_ms(written, written.begun_ms)

        return request

    def _resp(self, case: Case, connection: RedisConnection) -> Request:
        """A function that sends the next request over this connection."""
        words = ("GET",) if case.kind == READ else ("SET", "x" * case.value_bytes)

        async def request() -> float | RequestFailure:
            key = self._keys[next(self._sequence) % KEYS]
            begun_ms = self._target.now_ms()
            try:
                await connection.execute(words[0], key, *words[1:])
            except ClusterError as error:
                code = _REDIS_ERROR.search(error.detail)
                return RequestFailure(code[1] if code else NO_RESPONSE, error.detail)
            return self._target.now_ms() - begun_ms

        return request


def _latency_ms(written: Written, begun_ms: float) -> float | RequestFailure:
    """The write's latency since `begun_ms`, or the failure."""
    return written.ended_ms - begun_ms if written.outcome is Outcome.COMMITTED else _http_failure(written)


def _http_failure(response: Seen | Written) -> RequestFailure:
    return RequestFailure(str(response.status or NO_RESPONSE), response.detail)


async def _run(workers: Sequence[Request], duration_s: float, max_requests: float) -> list[float | RequestFailure]:
    """Run all workers for this long, or up to `max_requests`. Returns a latency or failure for each request."""
    loop = asyncio.get_running_loop()
    until_s = loop.time() + duration_s
    results: list[float | RequestFailure] = []
    sent = 0

    async def client(request: Request) -> None:
        nonlocal sent
        while loop.time() < until_s and sent < max_requests:
            sent += 1
            results.append(await request())
            if isinstance(results[-1], RequestFailure):
                await asyncio.sleep(FAILURE_PAUSE_S)

    await closed_loop(workers, len(workers), client)
    return results
