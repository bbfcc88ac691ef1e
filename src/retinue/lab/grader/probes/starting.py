"""The first start of a solution: find settings under which its writes work, its API, and the unit of its delays."""

import asyncio
import itertools
import re
import time
from collections.abc import Sequence

from retinue.core.events import Outcome
from retinue.errors import ClusterError
from retinue.lab.grader.probes import defects, queues, recipes
from retinue.lab.grader.probes.budget import TimeLimit
from retinue.lab.grader.probes.delays import SingleWrites
from retinue.lab.grader.probes.failed_writes import statuses
from retinue.lab.grader.probes.findings import ProbeOutcome
from retinue.lab.grader.probes.nodes import NodeExited, Nodes
from retinue.lab.grader.probes.settings import StartSettings
from retinue.lab.grader.probes.subject import Put, Subject, pools_at
from retinue.lab.targets.contract import Written
from retinue.lab.targets.dialects import OWN, Dialect, Route
from retinue.lab.targets.foreign.candidates import is_usual_write
from retinue.lab.targets.foreign.discovery import Api, DiscoveryOptions, NotDiscovered, TrialWrite, discover
from retinue.lab.targets.foreign.receipts import Receipts, words_of

MIN_DELAY_MS, MAX_DELAY_MS = 100.0, 800.0
FIRST_WRITE_TIMEOUT_S = 6.0
LAST_WRITE_TIMEOUT_S = 15.0
"""The longer write timeout, for a start in which a slow write must not be taken for a failed one.

Such is a start with the project's own settings.
"""
WARM_UP_S = 6.0
"""A leader may refuse writes for this long while it finds its followers. A slow one gets a second try in any case."""
DISCOVERIES = 3
SLOW_DISCOVERY_S = 10.0
"""A discovery that takes longer may have missed a route by a timeout."""

_BAD_INPUT = re.compile(r"(?i)KeyError|ValueError|invalid literal|FormatException|JSONDecodeError|validation")
"""Signs that a server wants other fields or types, and has no better way to say so."""


class Unhealthy(Exception):
    """The error for a solution that acknowledges no write."""

    def __init__(
        self, route: Route, puts: Sequence[Put], undiscovered: NotDiscovered | None = None, *, is_evident: bool = True
    ) -> None:
        super().__init__(puts[-1].response_text)
        self.route = route
        self.puts = puts
        self.undiscovered = undiscovered
        """The error of the failed discovery of the solution's API, if no write even stored a value; else `None`."""
        self.is_evident = is_evident
        """Whether `route` is evidently the solution's write route."""


async def warm_up(subject: Subject, timeout_s: float = FIRST_WRITE_TIMEOUT_S) -> None:
    """Write until two writes are acknowledged, and learn what a success response looks like. Raises `Unhealthy`."""
    puts: list[Put] = []
    ends_s = time.monotonic() + WARM_UP_S
    while sum(put.is_acknowledged for put in puts) < 2:
        if time.monotonic() > ends_s and len(puts) > 2:
            if any(put.is_acknowledged for put in puts):
                break
            raise Unhealthy(subject.target.api.dialect.write, puts)
        await asyncio.sleep(0.5 if puts else 0)
        puts += await asyncio.gather(*(subject.put(timeout_ms=timeout_s * 1000) for _ in range(2)))
    learn_words(subject, puts)


def learn_words(subject: Subject, puts: Sequence[Put]) -> None:
    """Add the acknowledged ones of these writes to the examples of healthy responses."""
    for put in puts:
        if put.is_acknowledged and put.written.response is not None:
            subject.target.api.receipts.learn(words_of(put.written.response, put.key, put.value))


async def discover_with_retries(
    subject: Subject, urls: dict[str, str], search: DiscoveryOptions, token: str = ""
) -> None:
    """Discover the API and connect the subject. Raises `Unhealthy` if a write route fails, and `NotDiscovered`."""
    pools = pools_at(urls, token)
    leader, *followers = pools.values()
    ends_s = time.monotonic() + WARM_UP_S
    for number in itertools.count(1):
        slow_s = time.monotonic() + SLOW_DISCOVERY_S
        try:
            api = await discover(leader, followers, search)
        except NotDiscovered as error:
            failing = [each for each in error.attempts if _has_failed(each)]
            # After an acknowledgement the read may be missing; but under a wrong unit the true write may hang.
            has_success = any(_put_of(each).is_acknowledged for each in error.attempts)
            if not failing or (has_success and all(each.response for each in failing)):
                if number > 1 or time.monotonic() < slow_s:
                    raise
            elif number > 1 and time.monotonic() > ends_s:
                evident = [each for each in failing if search.named or _is_write_route(each, error.attempts)]
                first = (evident or failing)[0]
                raise Unhealthy(
                    first.route, [_put_of(first)], error, is_evident=bool(evident) and not has_success
                ) from None
        else:
            subject.connect(pools, api)
            # What was learned while the writes did not work yet, or they or their sends were slow, is incomplete.
            has_reads = api.is_replicated or not followers
            has_all = has_reads and (api.dialect.delete is not None or time.monotonic() < slow_s)
            is_complete = api.receipts.has_examples and (has_all or number > 1)
            await warm_up(subject, search.write_timeout_s)
            if is_complete or (number >= DISCOVERIES and time.monotonic() > ends_s + WARM_UP_S):
                return
        await asyncio.sleep(0.5)


def _has_failed(attempt: TrialWrite) -> bool:
    response = attempt.response
    if attempt.is_rejected:
        return False
    return response is None or response.status >= 500 or (response.status < 300 and _put_of(attempt).reports_failure)


def _is_write_route(attempt: TrialWrite, attempts: Sequence[TrialWrite]) -> bool:
    """Whether a route is named like a write, or rejects as malformed what has key and value in another place."""
    return is_usual_write(attempt.route) or any(
        other.response is not None
        and other.response.status in (400, 422)
        and (other.route.method, other.route.bare_path) == (attempt.route.method, attempt.route.bare_path)
        for other in attempts
    )


def _put_of(attempt: TrialWrite) -> Put:
    response = attempt.response
    if response is None:
        return Put(
            attempt.key, attempt.value, Written(outcome=Outcome.UNKNOWN, begun_ms=0, ended_ms=0, detail=attempt.error)
        )
    outcome = Receipts().outcome(response, attempt.key, attempt.value)
    written = Written(outcome=outcome, begun_ms=0, ended_ms=0, status=response.status, response=response)
    return Put(attempt.key, attempt.value, written)


def judge_unhealthy(subject: Subject, error: Unhealthy, log: str = "", caveat: str = "") -> None:
    """Report that writes fail, unless the check may be to blame. Raises `NotDiscovered` if its request may be wrong."""
    last = error.puts[-1]
    if error.undiscovered and (not error.is_evident or _BAD_INPUT.search(f"{last.response_text} {log}")):
        raise error.undiscovered
    evidence = f"with all nodes up, no write is acknowledged: {error.route.method} {error.route.path} got {error}"
    if caveat or not (last.reports_failure or "no response within" in last.written.detail):
        advice = caveat or "the response could not be read: send that request with curl, and read the leader's log"
        subject.conclude(ProbeOutcome.UNDECIDED, evidence, defects.WRITES_FAIL, advice=advice)
        return
    recipe = recipes.WRITE_FAILS._replace(note=f"The leader's log ends:\n{log}" if log else "")
    subject.api = subject.api or Api(Dialect(OWN, write=error.route, read=error.route))  # The recipe only writes.
    subject.found(defects.WRITES_FAIL, evidence, statuses(error.puts), recipe)


class Starter:
    """Starts the nodes with given settings, and keeps the subject connected to them."""

    def __init__(self, subject: Subject, nodes: Nodes, named: Dialect | None, budget: TimeLimit) -> None:
        self.setup = StartSettings()
        """The settings of the latest start."""
        self._budget = budget
        self._subject = subject
        self._nodes = nodes
        self._search = DiscoveryOptions(named, ("/", *nodes.source_paths), False, FIRST_WRITE_TIMEOUT_S)
        self._api: Api | None = None
        self._urls: dict[str, str] = {}

    @property
    def leader(self) -> str:
        """The leader's name."""
        return next(iter(self._urls))

    async def start(self, setup: StartSettings, followers: StartSettings | None = None) -> None:
        """Start all nodes anew with `setup`.

        `followers` are the followers' settings, if they differ from the leader's.
        """
        subject, variables = self._subject, self._nodes.variables
        values = setup.values(variables)
        subject.settings_line = " ".join(f"{name}={text}" for name, text in values.items())
        subject.progress(f"starting with {subject.settings_line or 'its own settings'}")
        following = (followers or setup).values(variables)
        with self._budget.stopped():
            try:
                self._urls = await self._nodes.start(values, following)
            except ClusterError as error:
                if isinstance(error, NodeExited) or not self._urls:
                    raise
                self._urls = await self._nodes.start(values, following)  # Retry: the project has started before.
        self.setup = setup
        subject.is_healthy = setup.max_ms <= MAX_DELAY_MS
        subject.quorum = setup.quorum if variables.quorum else None
        subject.max_delay_ms = setup.max_ms if setup.unit else None
        if self._api is not None:
            subject.connect(pools_at(self._urls), self._api)

    async def restart_leader(self) -> None:
        """Restart the leader alone."""
        assert self._api is not None
        with self._budget.stopped():
            self._urls[self._subject.leader] = await self._nodes.restart(self._subject.leader)
        self._subject.connect(pools_at(self._urls), self._api)

    async def first_start(self, quorum: int) -> SingleWrites:
        """Start with this quorum and random delays, trying each possible delay unit. Return the first tracked writes.

        Where that fails, the project's own delays and then its own quorum are used. Raises `Unhealthy` if writes fail
        with its own settings too, and `ClusterError`.
        """
        setups = [
            StartSettings(quorum, unit).with_delays(MIN_DELAY_MS, MAX_DELAY_MS)
            for unit in self._nodes.variables.units()
        ]
        works = False
        for setup in (*setups, StartSettings(quorum)):
            try:
                writes = await self._try(setup)
            except (NodeExited, Unhealthy) as error:
                # A wrong unit makes writes hang, or nodes exit. After any other failure, first check that the project
                # works with its own settings.
                is_explicit = isinstance(error, Unhealthy) and error.puts[-1].reports_failure
                if not works and (is_explicit or setup not in setups[:1]):
                    await self._try(StartSettings())
                    works = True
                continue
            if setup.unit is None:
                return writes
            if not writes.is_clearly_delayed:
                await writes.run(4)
            if not writes.has_wrong_unit:
                # A number of seconds, read as milliseconds, is no delay; but a busy machine may look like one.
                if writes.is_clearly_delayed or setup.unit.ms < 1000:
                    return writes
                if await self._has_effect(setup, writes):
                    return await self._try(setup)
            works = True
            if not self._subject.target.api.is_replicated:  # The followers could not show how they are read.
                self._api = None
        return await self._try(StartSettings())

    async def _has_effect(self, setup: StartSettings, short: SingleWrites) -> bool:
        """Whether the solution reads its delays in the unit of `setup`, tested by a start with a long delay.

        If it does, writes reach the followers later than the earlier writes in `short` did.
        """
        delay_ms = max(queues.DELAY_MS, 2 * short.slowest_ms)
        await self.start(setup.with_delays(delay_ms - queues.DELAY_RANGE_MS, delay_ms))
        self._subject.progress("the unit of the delays")
        for _ in range(2):  # The first write may be slow anyway.
            [write] = (await queues.single_write(self._subject, delay_ms)).writes
            if write.arrived_ms - write.begun_ms < short.slowest_ms + delay_ms / 4:
                return False
        return True

    async def _try(self, setup: StartSettings) -> SingleWrites:
        subject = self._subject
        search = (
            self._search._replace(write_timeout_s=LAST_WRITE_TIMEOUT_S) if setup == StartSettings() else self._search
        )
        await self.start(setup)
        subject.healthy_writes.clear()  # The attempt before may have had the delays in a wrong unit.
        if self._api is None:
            subject.progress("discovering the API")
            await discover_with_retries(subject, self._urls, search)
            self._api = subject.target.api
        else:
            await warm_up(subject, search.write_timeout_s)
        writes = SingleWrites(subject, setup.min_ms)
        subject.progress("single writes")
        await writes.run(2)
        return writes
