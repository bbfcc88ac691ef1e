"""The experiment `throughput`: how many requests a second, and what happens to latency on the way there.

Closed loop: each client sends its next request when the last is answered, so more clients mean more load until the
machine is busy. Open loop: requests come at a fixed rate whatever happens, so above the capacity a queue grows.

In the simulator computing takes no time, so nothing is ever busy: what is left is concurrency against delay.
"""

from __future__ import annotations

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

from retinue.checking.diagnosis import counted
from retinue.core.events import Outcome
from retinue.errors import ClusterError
from retinue.lab.experiments.contract import Experiment, Report, Run, check_target, choose_quorum, simulate_network
from retinue.lab.loads import closed_loop, new_keys, open_loop
from retinue.lab.options import SeveralQuorums, some_quorums
from retinue.lab.reports.figures import Panel, Series, plot, points
from retinue.lab.results import NO, YES, Latency, Plot, Row, Summary, Verdict, all_succeeded, grouped, table
from retinue.lab.targets.contract import Seen, Target, Unsuitable, Written
from retinue.lab.targets.redis import RedisConnection

KEYS = 100
WARM_UP_S = 0.3
MAX_CLIENTS = 4096
FAILURE_PAUSE_S = 0.01
"""After a failure a client waits: refusals come at once, and must not become a busy loop."""

MAX_OPEN_LOOP_WRITES = 200_000
MAX_VIRTUAL_REQUESTS = 1000
VIRTUAL_REQUESTS_PER_CLIENT = 8
"""On virtual time each request costs real time, so a measurement ends after the larger of these two numbers."""

BUSY = 0.85
"""From this share of a processor on, the load generator itself may be the limit."""

LINEAR_RANGE = 20
"""Latencies that differ by more than this factor are drawn on a logarithmic axis."""

CLOSED, OPEN = "closed", "open"
WRITE, READ = "write", "read"

Door = Literal["http", "resp"]
HTTP: Final = "http"
RESP: Final = "resp"


class ThroughputSettings(SeveralQuorums, frozen=True, kw_only=True):
    """What `retinue lab throughput` can be told. Of options with several values all combinations are measured."""

    quick: Annotated[
        bool, Meta(description="measure only writes, with 1 and with 64 clients, at the middle write quorum")
    ] = False
    quorums: Annotated[
        tuple[int, ...],
        Meta(
            description="write quorums, the open loop takes the middle one (default: smallest, middle and largest one)"
        ),
    ] = ()
    clients: Annotated[
        tuple[Annotated[int, Meta(ge=1, le=MAX_CLIENTS)], ...],
        Meta(description="clients of the closed loop (default: 1,4,16,64,256)"),
    ] = ()
    door: Annotated[
        tuple[Door, ...],
        Meta(min_length=1, description="how clients ask: http, resp (the Redis protocol), or both"),
    ] = (HTTP,)
    pipeline: Annotated[
        tuple[Annotated[int, Meta(ge=1, le=1000)], ...],
        Meta(min_length=1, description="requests under way on each connection of the Redis protocol"),
    ] = (1,)
    value_bytes: Annotated[
        tuple[Annotated[int, Meta(ge=1, le=1 << 20)], ...], Meta(min_length=1, description="sizes of the values")
    ] = (100,)
    duration_s: Annotated[
        float, Meta(ge=0.1, le=3600, description="how long each number of clients and each rate lasts")
    ] = 2.0
    fractions: Annotated[
        tuple[Annotated[float, Meta(gt=0, le=10)], ...],
        Meta(description="rates of the open loop, as fractions of the highest rate of the closed loop"),
    ] = (0.25, 0.5, 0.75, 0.9, 1.1)

    @property
    def usual_quorums(self) -> tuple[int, ...]:
        """The smallest, the middle and the largest; only the middle one if it has to be quick."""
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
        for value_bytes, door in itertools.product(self.value_bytes, self.door):
            for pipeline in self.pipeline if door == RESP else (1,):
                for quorum in self.chosen_quorums:
                    yield Case(WRITE, quorum, door, pipeline, value_bytes)
                if not self.quick:
                    yield Case(READ, 0, door, pipeline, value_bytes)


def _middle(quorums: Sequence[int]) -> int:
    return sorted(quorums)[(len(quorums) - 1) // 2]


class Case(msgspec.Struct, frozen=True):
    """One sort of requests. `quorum`: 0 for reads, which need none."""

    kind: str
    quorum: int = 0
    door: Door = HTTP
    pipeline: int = 1
    value_bytes: int = 100

    @property
    def name(self) -> str:
        """The case in a few words; default values are left out."""
        quorum = f", quorum {self.quorum}" if self.quorum else ""
        door = ", Redis protocol" if self.door == RESP else ""
        pipeline = f", pipeline {self.pipeline}" if self.pipeline > 1 else ""
        size = f", {self.value_bytes:,} B" if self.value_bytes != 100 else ""
        return f"{self.kind}s{quorum}{door}{pipeline}{size}"


class LoadSample(Case, frozen=True, kw_only=True):
    """One measurement: all requests of one number of clients (closed loop) or one rate (open loop).

    `clients` is 0 in the open loop, `rate_per_s` 0 in the closed one. Latencies are of the `count` requests that
    succeeded, 0 without any; in the open loop they count from the intended start. `first_failure`: why the first of the
    `failures` had no success. `client_cpu`: what share of one processor the load generator itself used; 0 on virtual
    time (`virtual`). `failure_kinds`: how many there were of each `Failure.kind`.
    """

    mode: str
    clients: int = 0
    rate_per_s: float = 0.0
    duration_s: float
    count: int = 0
    failures: int = 0
    first_failure: str = ""
    mean_ms: float = 0.0
    p50_ms: float = 0.0
    p95_ms: float = 0.0
    p99_ms: float = 0.0
    max_ms: float = 0.0
    client_cpu: float = 0.0
    virtual: bool = False
    failure_kinds: tuple[tuple[str, int], ...] = ()

    @property
    def per_second(self) -> float:
        """Successful requests per second."""
        return self.count / self.duration_s


class Failure(NamedTuple):
    """Why a request did not succeed. `kind`: the HTTP status, the first word of a Redis error, or `NO_RESPONSE`."""

    kind: str
    detail: str


NO_RESPONSE = "no answer"
_REDIS_ERROR = re.compile(r"^([A-Z]{3,})\b")

Rows = Mapping[str, Sequence[Row]]
"""Measurements of the closed loop, by sort of requests."""

Request = Callable[[], Coroutine[Any, Any, float | Failure]]
"""Sends one request; its latency in ms, or why it did not succeed."""


class Throughput(Experiment[ThroughputSettings, LoadSample]):
    """Closed loop by clients and quorum, open loop by rate."""

    name = "throughput"
    title = "Throughput and latency under load"
    question = "How many requests a second does the cluster take, and what does latency do on the way there?"
    settings_type = ThroughputSettings
    sample_type = LoadSample

    async def measure(self, target: Target, settings: ThroughputSettings, run: Run[LoadSample]) -> None:
        """Measure writes at each quorum, reads, then writes at fixed rates."""
        check_target(target, settings.chosen_quorums, "--quorums")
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
                await choose_quorum(target, case.quorum)
            await meter.fill(case)
            for clients in settings.chosen_clients:
                run.begin(f"{case.name}, {counted(clients, 'client')}", 1)
                sample = await meter.closed(case, clients)
                if case == settings.open_case:
                    capacity = max(capacity, sample.per_second)
                run.samples.append(sample)
        if capacity > 0:
            await choose_quorum(target, settings.open_case.quorum)
            for fraction in fractions:
                run.begin(f"writes at {fraction:.0%} of the highest rate", 1)
                run.samples.append(await meter.open(settings.open_case, fraction * capacity))

    def report(self, settings: ThroughputSettings, samples: Sequence[LoadSample]) -> Report:
        """The highest rate of each sort of requests, then all measurements."""
        closed = {name: [_row(sample) for sample in found] for name, found in _closed(samples).items()}
        opened = [_row(sample) for sample in samples if sample.mode == OPEN]
        virtual = any(sample.virtual for sample in samples)
        return Report(
            _summary(settings, samples, virtual, closed, opened), _pictures(settings, virtual, closed, opened)
        )


def _summary(
    settings: ThroughputSettings, samples: Sequence[LoadSample], virtual: bool, closed: Rows, opened: Sequence[Row]
) -> Summary:
    where = "on virtual time" if virtual else "in memory" if settings.memory else "synced to disk"
    verdicts = _verdicts(samples, virtual)
    tables = [
        table(
            f"Highest rates: {counted(settings.followers, 'follower')}, {where}",
            [_best(name, found) for name, found in _closed(samples).items()],
            printed=5,
        ),
        table(
            "Closed loop: each client sends the next request when the last is answered",
            [row for found in closed.values() for row in found],
            "Reads go to all nodes in turn, and with --door resp to the leader.",
            "Generator CPU: what share of one processor the sending program itself used.",
            keys=2,
        ),
        table(
            "Open loop: writes come at a fixed rate",
            opened,
            "Latency counts from the intended start of a write, so waiting to be sent is part of it.",
            keys=2,
        ),
    ]
    return Summary(
        tables=[made for made in tables if made.rows],
        reading=_reading(virtual, opened),
        conclusion=" ".join(verdict.why for verdict in verdicts.values() if verdict.answer == YES),
        verdicts=verdicts,
    )


def _pictures(settings: ThroughputSettings, virtual: bool, closed: Rows, opened: Sequence[Row]) -> Iterator[Plot]:
    """Throughput and latency over clients, latency over rate; of measurements in which a request succeeded."""
    closed = {name: answered for name, rows in closed.items() if (answered := _answered(rows))}
    opened = _answered(opened)
    if closed:
        yield _clients_picture(closed, virtual)
    if opened:
        quantiles = [
            Series(name, points(opened, "offered (1/s)", f"{name} (ms)"), joined=True) for name in ("p50", "p95", "p99")
        ]
        heading = f"Latency at fixed rates: {settings.open_case.name}"
        caption = "Writes that come at a fixed rate: close to the highest rate of the closed loop a queue grows."
        panel = Panel(heading, "offered writes per second", "latency (ms)", quantiles, log=_wide(quantiles))
        yield plot("throughput-over-rate", caption, panel)


def _answered(rows: Sequence[Row]) -> list[Row]:
    return [row for row in rows if row["answered (1/s)"]]


def _clients_picture(closed: Rows, virtual: bool) -> Plot:
    rates, latencies = (
        [Series(name, points(rows, "clients", column), joined=True) for name, rows in closed.items()]
        for column in ("answered (1/s)", "p99 (ms)")
    )
    counts = sorted({row["clients"] for rows in closed.values() for row in rows})
    caption = "Each client sends its next request when the last is answered: above some number they only wait longer."
    log = "x"
    if virtual:
        caption, log = "On virtual time nothing is ever busy, so the rate grows with the clients.", "xy"
    return plot(
        "throughput-over-clients",
        caption,
        Panel("Throughput", "clients", "requests per second", rates, counts, log),
        Panel("p99 latency", "clients", "latency (ms)", latencies, counts, f"x{_wide(latencies)}"),
    )


# --- what the samples say ---


def _closed(samples: Sequence[LoadSample]) -> dict[str, list[LoadSample]]:
    """The samples of the closed loop by sort of requests: in the order of measuring, reads last."""
    closed = sorted((sample for sample in samples if sample.mode == CLOSED), key=lambda sample: sample.kind == READ)
    names = dict.fromkeys(sample.name for sample in closed)
    return {name: sorted(grouped(closed, "name")[name], key=lambda sample: sample.clients) for name in names}


def _best(name: str, found: Sequence[LoadSample]) -> Row:
    """The measurement with the highest rate, beside the latency of the fewest clients."""
    best = max(found, key=lambda sample: sample.per_second)
    return {
        "requests": name,
        "per second": round(best.per_second),
        "clients": best.clients,
        "p99 (ms)": best.p99_ms,
        f"p50 of {counted(found[0].clients, 'client')} (ms)": found[0].p50_ms,
    }


def _wide(series: Sequence[Series]) -> str:
    """Which axis is logarithmic: y, if a linear one would flatten the small values, else none."""
    values = [y for each in series for _, y in each.points]
    return "y" if max(values) > LINEAR_RANGE * min(values) else ""


def _row(sample: LoadSample) -> Row:
    return {
        "requests": sample.name,
        "clients": sample.clients or None,
        "offered (1/s)": sample.rate_per_s or None,
        "answered (1/s)": sample.per_second,
        "mean (ms)": sample.mean_ms,
        "p50 (ms)": sample.p50_ms,
        "p95 (ms)": sample.p95_ms,
        "p99 (ms)": sample.p99_ms,
        "max (ms)": sample.max_ms,
        "failures": sample.failures,
        "first failure": sample.first_failure or None,
        "generator CPU (%)": None if sample.virtual else 100 * sample.client_cpu,
    }


def _verdicts(samples: Sequence[LoadSample], virtual: bool) -> dict[str, Verdict]:
    failures, answered = sum(sample.failures for sample in samples), sum(sample.count for sample in samples)
    found = {"requests_answered": all_succeeded(answered, answered + failures, "requests succeeded")}
    if not virtual:
        busiest = max((sample.client_cpu for sample in samples), default=0.0)
        why = f"The load generator used up to {100 * busiest:.0f} % of one processor"
        if busiest >= BUSY:
            found["generator_had_reserves"] = Verdict(NO, f"{why}: it was probably the limit, not the cluster.")
        else:
            found["generator_had_reserves"] = Verdict(YES, f"{why}.")
    return found


def _reading(virtual: bool, opened: Sequence[Row]) -> list[str]:
    if virtual:
        return [
            "These are not the rates of any machine: on virtual time computing costs nothing, so nothing is ever busy.",
            "What it shows is concurrency against delay, by Little's law: rate = clients / latency.",
        ]
    reading = [
        "One client waits for every answer; many share the work, such as each sync of a disk, until something is busy."
    ]
    if opened:
        first, last = opened[0], opened[-1]
        reading.append(
            f"At a fixed rate the p99 is {first['p99 (ms)']:,.1f} ms at {first['offered (1/s)']:,.0f} writes/s and "
            f"{last['p99 (ms)']:,.1f} ms at {last['offered (1/s)']:,.0f}: plan for well below the highest rate."
        )
    return reading


# --- measuring ---


class Meter:
    """Sends requests to keys of its own, and measures them; on virtual time each measurement has few requests.

    `readers`: the nodes to which reads over HTTP go in turn; all by default.
    """

    def __init__(
        self, target: Target, duration_s: float, warm_up_s: float = WARM_UP_S, readers: Sequence[str] = ()
    ) -> None:
        self._warm_up_s = warm_up_s
        self._readers = readers or target.nodes
        self._target = target
        self._duration_s = duration_s
        fresh = new_keys(target)
        self._keys = [f"{fresh}{number}" for number in range(KEYS)]
        self._turns = itertools.count()

    async def fill(self, case: Case) -> None:
        """Write every key once, so that reads find something."""
        await closed_loop(self._keys, 10, lambda key: self._target.write(key, "x" * case.value_bytes))

    async def closed(self, case: Case, clients: int) -> LoadSample:
        """Let this many clients send, each its next request when the last is answered."""
        with ExitStack() as opened:
            lanes = [self._http(case)] * clients
            if case.door == RESP:
                assert self._target.redis is not None
                connections = [opened.enter_context(closing(await self._target.redis())) for _ in range(clients)]
                lanes = [self._resp(case, connection) for connection in connections for _ in range(case.pipeline)]
            most = math.inf
            if self._target.virtual:
                most = max(MAX_VIRTUAL_REQUESTS, clients * VIRTUAL_REQUESTS_PER_CLIENT)
            else:
                await _run(lanes, self._warm_up_s, math.inf)
            begun_ms, cpu_s = self._target.now_ms(), time.process_time()
            found = await _run(lanes, self._duration_s, most)
        return self._sample(case, found, begun_ms, cpu_s, mode=CLOSED, clients=clients)

    async def open(self, case: Case, rate_per_s: float) -> LoadSample:
        """Write at a fixed rate."""
        most = MAX_VIRTUAL_REQUESTS if self._target.virtual else MAX_OPEN_LOOP_WRITES
        count = min(max(1, round(rate_per_s * self._duration_s)), most)
        begun_ms, cpu_s = self._target.now_ms(), time.process_time()
        found: list[float | Failure] = []

        async def write(number: int, intended_ms: float) -> None:
            written = await self._target.write(self._keys[number % KEYS], "x" * case.value_bytes, case.quorum)
            found.append(_latency_ms(written, intended_ms))

        await open_loop(self._target, range(count), rate_per_s, write)
        return self._sample(case, found, begun_ms, cpu_s, mode=OPEN, rate_per_s=round(rate_per_s, 2))

    def _sample(
        self, case: Case, found: Sequence[float | Failure], begun_ms: float, cpu_s: float, **known: Any
    ) -> LoadSample:
        """The sample of the requests since `begun_ms` on the target's clock and `cpu_s` of processor time."""
        duration_s, cpu_s = (self._target.now_ms() - begun_ms) / 1000, time.process_time() - cpu_s
        latencies_ms = [each for each in found if not isinstance(each, Failure)]
        failures = [each for each in found if isinstance(each, Failure)]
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
        """Sends the next request by the target's own way."""
        target, value = self._target, "x" * case.value_bytes

        async def request() -> float | Failure:
            turn = next(self._turns)
            key = self._keys[turn % KEYS]
            if case.kind == READ:
                seen = await target.read(self._readers[turn % len(self._readers)], key)
                return seen.ended_ms - seen.begun_ms if seen.answered else _http_failure(seen)
            written = await target.write(key, value, case.quorum)
            return _latency_ms(written, written.begun_ms)

        return request

    def _resp(self, case: Case, connection: RedisConnection) -> Request:
        """Sends the next request over this connection."""
        words = ("GET",) if case.kind == READ else ("SET", "x" * case.value_bytes)

        async def request() -> float | Failure:
            key = self._keys[next(self._turns) % KEYS]
            begun_ms = self._target.now_ms()
            try:
                await connection.ask(words[0], key, *words[1:])
            except ClusterError as error:
                code = _REDIS_ERROR.search(error.detail)
                return Failure(code[1] if code else NO_RESPONSE, error.detail)
            return self._target.now_ms() - begun_ms

        return request


def _latency_ms(written: Written, begun_ms: float) -> float | Failure:
    """How long a write took since then, or why it did not commit."""
    return written.ended_ms - begun_ms if written.outcome is Outcome.COMMITTED else _http_failure(written)


def _http_failure(response: Seen | Written) -> Failure:
    return Failure(str(response.status or NO_RESPONSE), response.detail)


async def _run(lanes: Sequence[Request], duration_s: float, most: float) -> list[float | Failure]:
    """Let all lanes send for this time, or until `most` requests are sent. Returns a latency or an error for each."""
    loop = asyncio.get_running_loop()
    until_s = loop.time() + duration_s
    found: list[float | Failure] = []
    sent = 0

    async def client(request: Request) -> None:
        nonlocal sent
        while loop.time() < until_s and sent < most:
            sent += 1
            found.append(await request())
            if isinstance(found[-1], Failure):
                await asyncio.sleep(FAILURE_PAUSE_S)

    await closed_loop(lanes, len(lanes), client)
    return found
