"""API discovery by trial: a write route and a read route match if the read returns the written value, and no other.

The values are unique, so they can be found in a response of any schema. Their keys begin with `PROBE_PREFIX`.
"""

import asyncio
import itertools
import secrets
import time
from collections.abc import AsyncIterator, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from retinue.client.exchange import NotSent, Response, ResponseLost
from retinue.client.pool import Pool
from retinue.core.events import Outcome
from retinue.errors import ClusterError, Unauthorized
from retinue.lab.targets.dialects import DIALECTS, HOW_TO_NAME, OWN, Dialect, Route, excerpt
from retinue.lab.targets.foreign.candidates import ApiOperation, Candidates, operations_in
from retinue.lab.targets.foreign.receipts import Receipts, words_of
from retinue.lab.targets.foreign.schemas import Dumper, DumpSchema, ReadRoute, ValueSchema, document_of

PROBE_PREFIX = "retinueprobe"
READ_TIMEOUT_S = 3.0
DEADLINE_S = 40.0
REPLICATION_WAIT_S = 2.5
"""How long a value may take to reach any follower."""
CONCURRENCY = 6
NAMED_ATTEMPTS = 3
SHOWN_ATTEMPTS = 3

_DESCRIPTIONS = ("/openapi.json", "/swagger/v1/swagger.json", "/openapi/v1.json", "/v3/api-docs")


@dataclass
class Api:
    """The routes of a server and the schemas of its responses. Followers may run another program than the leader."""

    dialect: Dialect
    receipts: Receipts = field(default_factory=Receipts)
    reader: ReadRoute | None = None
    """The route that reads at the leader; `None` if the user named the dialect and the server stored no value."""
    dumper: Dumper | None = None
    follower_reader: ReadRoute | None = None
    """The route that reads at a follower; `None` if none is known."""
    follower_dumper: Dumper | None = None
    is_replicated: bool = False
    """Whether a written value reached a follower."""
    unreadable: str = ""
    """Why no route was found that reads at the leader; empty if there is a `reader`, or if every write fails."""


class TrialWrite(NamedTuple):
    """A write that discovery tried."""

    route: Route
    key: str
    value: str
    response: Response | None
    error: str = ""
    """Why there is no response."""

    @property
    def is_rejected(self) -> bool:
        """Whether the server does not have this route, or not in this form."""
        status = 0 if self.response is None else self.response.status
        return 300 <= status < 400 or status in (401, 403, 404, 405, 411, 415, 422, 501)

    def __str__(self) -> str:
        result = self.error if self.response is None else f"{self.response.status} {excerpt(self.response)[:80]}"
        return f"{self.route}: {result.strip()}"


class NotDiscovered(ClusterError):
    """No write stored a value that a read returned."""

    attempts: Sequence[TrialWrite] = ()


class DiscoveryOptions(NamedTuple):
    """The options of a discovery."""

    named: Dialect | None = None
    """The user's dialect: its write is used, and its other routes are tried first."""
    source_paths: Sequence[str] = ()
    """URL paths from the server's source code. Giving any also permits trials that are unsafe on a server in use."""
    wants_dump: bool = True
    write_timeout_s: float = 12.0


async def discover(leader: Pool, followers: Sequence[Pool], search: DiscoveryOptions) -> Api:
    """Find the API of a cluster. Raises `NotDiscovered`, which says what was tried, and `Unauthorized`."""
    operations = await _operations(leader)
    trial = _Trial(leader, followers, Candidates(operations, search.source_paths), search)
    if (api := await trial.run()) is not None:
        return api
    statuses = {each.response.status for each in trial.attempts if each.response}
    if 401 in statuses or (statuses == {403} and search.named is None):
        raise Unauthorized(f"The server at {leader.url} needs a token: put it into RETINUE_TOKEN.")
    error = NotDiscovered(_explanation(trial.attempts, operations, search))
    error.attempts = trial.attempts
    raise error


def _explanation(attempts: Sequence[TrialWrite], operations: Sequence[ApiOperation], search: DiscoveryOptions) -> str:
    named, source_paths = search.named, search.source_paths
    if named is not None:
        return (
            f"A value written with {named.write} does not come back from {named.read} or any usual read "
            f"({attempts[-1]}): correct --dialect."
        )
    origins = [f"the {len(operations)} operations of its OpenAPI description"] if operations else []
    origins += [f"{len(source_paths)} paths in its source"] if source_paths else []
    paths = [*dict.fromkeys(attempt.route.bare_path for attempt in attempts)]
    nearest = sorted(
        attempts, key=lambda each: (each.is_rejected, each.response is not None and each.response.status == 404)
    )
    return (
        f"No write stored a value that a read returned. Tried {len(attempts)} writes from "
        f"{', '.join([*origins, 'the usual routes'])}, at {', '.join(paths[:12])}{', ...' if paths[12:] else ''}. "
        f"Responses: {'; '.join(map(str, nearest[:SHOWN_ATTEMPTS]))}. Name the API with {HOW_TO_NAME}."
    )


async def _send(pool: Pool, method: str, path: str, body: Any = None) -> Response | None:
    try:
        return await pool.request(method, path, body, timeout_s=READ_TIMEOUT_S)
    except NotSent, ResponseLost:
        return None


async def _operations(pool: Pool) -> list[ApiOperation]:
    responses = await asyncio.gather(*(_send(pool, "GET", path) for path in _DESCRIPTIONS))
    return next(filter(None, (operations_in(each.json_object) for each in responses if each is not None)), [])


def _has(response: Response | None, attempt: TrialWrite) -> bool:
    return response is not None and 200 <= response.status < 300 and attempt.value.encode() in response.body


class _Trial:
    """The requests of one discovery."""

    def __init__(
        self, leader: Pool, followers: Sequence[Pool], candidates: Candidates, search: DiscoveryOptions
    ) -> None:
        named = search.named
        self.attempts: list[TrialWrite] = []
        self._leader = leader
        self._followers = followers
        self._candidates = candidates
        self._named = named
        self._search = search
        self._timeout_s = search.write_timeout_s
        self._reads = [*dict.fromkeys([*([named.read] if named else []), *candidates.reads()])]
        named_dumps = [named.dump] if named and named.dump else []
        named_dumps += [named.read] if named and "{key}" not in str(named.read) else []
        self._dumps = [*dict.fromkeys([*named_dumps, *candidates.dumps()])]
        self._run = secrets.token_hex(3)
        self._numbers = itertools.count(1)

    async def run(self) -> Api | None:
        """Try the candidate write routes in turn, and return the API of one that works; `None` if none does.

        A route whose values reach a follower is preferred, because others may bypass replication.
        """
        deadline_s = time.monotonic() + DEADLINE_S
        fallback: Api | None = None
        done: set[str] = set()
        for route in [self._named.write] * NAMED_ATTEMPTS if self._named else self._candidates.writes():
            if time.monotonic() > deadline_s:
                break
            if route.bare_path in done:
                continue
            begun_s = time.monotonic()
            attempt = await self._write(route)
            hangs = time.monotonic() - begun_s >= 0.99 * self._timeout_s
            self.attempts.append(attempt)
            api = None if attempt.is_rejected else await self._confirm(attempt)
            if api is not None and (api.is_replicated or not self._followers):
                return api
            if api is not None or hangs:
                done.add(route.bare_path)
            fallback = fallback or api
        return fallback

    def _new_key(self) -> str:
        return f"{PROBE_PREFIX}{self._run}k{next(self._numbers)}x"

    async def _write(self, route: Route, key: str = "") -> TrialWrite:
        key, value = key or self._new_key(), f"zq{self._run}n{next(self._numbers)}qz"
        try:
            path, body = route.address(key, value), route.body(key, value)
            response = await self._leader.request(route.method, path, body, timeout_s=self._timeout_s)
        except (NotSent, ResponseLost) as error:
            return TrialWrite(route, key, value, None, str(error))
        return TrialWrite(route, key, value, response)

    async def _confirm(self, first: TrialWrite) -> Api | None:
        """Discover the rest of the API from the trial write `first`; `None` if no route reads its value back."""
        leader = self._leader
        if not (await self._find_read(leader, first, self._reads) or await self._find_dump(leader, first, self._dumps)):
            return None
        second = await self._write(first.route) if first.response is not None else first
        reader, dumper = await self._learn(leader, first, second, self._reads, self._dumps)
        if reader is None:
            return None
        api = Api(Dialect(OWN, first.route, reader.route), reader=reader, dumper=dumper)
        if self._followers:
            await self._read_followers(api, first, second)
        written = [first, second]
        if first.response is not None:
            written.append(await self._write(first.route, first.key))  # an overwrite may get another response
            await self._find_delete(api, written[-1], second)
        for attempt in written:
            response = attempt.response
            if response and Receipts().outcome(response, attempt.key, attempt.value) is Outcome.COMMITTED:
                api.receipts.learn(words_of(response, attempt.key, attempt.value))
        dialect = api.dialect._replace(dump=dumper.route if dumper else None)
        name = next((each.name for each in DIALECTS.values() if each[1:] == dialect[1:]), OWN)
        api.dialect = dialect._replace(name=self._named.name if self._named else name)
        return api

    # --- reads ---

    async def _find_read(
        self, pool: Pool, wanted: TrialWrite, routes: Sequence[Route], other: TrialWrite | None = None
    ) -> ReadRoute | None:
        """The first of these routes that returns the value of the trial write `wanted`, and not that of `other`."""
        key = wanted.key
        async for route, response in self._responses(pool, routes, key):
            is_alone = _has(response, wanted) and not (other and other is not wanted and _has(response, other))
            if is_alone and (schema := ValueSchema.learn(document_of(response), key, wanted.value)):
                return ReadRoute(route, schema)
        return None

    async def _find_dump(self, pool: Pool, wanted: TrialWrite, routes: Sequence[Route]) -> Dumper | None:
        async for route, response in self._responses(pool, routes):
            if _has(response, wanted) and (schema := DumpSchema.learn(document_of(response), *wanted[1:3])):
                return Dumper(route, schema)
        return None

    async def _responses(
        self, pool: Pool, routes: Iterable[Route], key: str = ""
    ) -> AsyncIterator[tuple[Route, Response]]:
        """Send a request to each of these routes, and yield each route that responds, with its response.

        The first request is sent alone, and the others in batches. Stops once two batches have timed out.
        """
        waiting = iter(routes)
        stalls = 0
        for size in itertools.chain([1], itertools.repeat(CONCURRENCY)):
            batch = [*itertools.islice(waiting, size)]
            if not batch or stalls > 1:
                return
            begun_s = time.monotonic()
            sent = (_send(pool, route.method, route.address(key), route.body(key) if key else None) for route in batch)
            responses = await asyncio.gather(*sent)
            stalls += time.monotonic() - begun_s >= READ_TIMEOUT_S
            for route, response in zip(batch, responses, strict=True):
                if response is not None:
                    yield route, response

    async def _learn(
        self, pool: Pool, wanted: TrialWrite, other: TrialWrite, reads: Sequence[Route], dumps: Sequence[Route]
    ) -> tuple[ReadRoute | None, Dumper | None]:
        """Find out how to read at a node that has the trial write `wanted`. Returns the routes to read and to dump.

        If the node has no route that reads one key, its dump serves for that too.
        """
        reader = await self._find_read(pool, wanted, reads, other)
        if reader is not None:
            key = self._new_key()
            absent = await _send(pool, *reader.request(key))
            ignores_key = _has(absent, wanted)
            reader = None if ignores_key else reader if absent is None else reader.knowing_absent(absent, key)
        dumper = await self._find_dump(pool, wanted, dumps) if reader is None or self._search.wants_dump else None
        return reader or (ReadRoute(dumper.route, dumper.schema) if dumper else None), dumper

    async def _read_followers(self, api: Api, first: TrialWrite, second: TrialWrite) -> None:
        """Find the followers' routes to read and to dump, and add them to `api`.

        They are learned from a follower that one of the two trial writes has reached. The leader's read route is tried
        first.
        """
        assert api.reader is not None
        own = [] if isinstance(api.reader.schema, DumpSchema) else [api.reader.route]
        dumps = [*dict.fromkeys([*([api.dumper.route] if api.dumper else []), *self._dumps])]
        reads = [*dict.fromkeys([*own, *self._reads])]

        async def reached(reads: Sequence[Route], dumps: Sequence[Route]) -> tuple[Pool, TrialWrite] | None:
            async def has(pool: Pool, wanted: TrialWrite) -> bool:
                return bool(await self._find_read(pool, wanted, reads) or await self._find_dump(pool, wanted, dumps))

            places = [*itertools.product(self._followers, (first, second))]
            return next(itertools.compress(places, await asyncio.gather(*(has(*place) for place in places))), None)

        deadline_s = time.monotonic() + REPLICATION_WAIT_S
        if (found := await reached(own, ())) is None:
            if operations := await _operations(self._followers[0]):
                theirs = Candidates(operations)
                reads, dumps = [*dict.fromkeys([*theirs.reads(), *reads])], [*dict.fromkeys([*theirs.dumps(), *dumps])]
            found = await reached(reads, dumps)
        while found is None and time.monotonic() < deadline_s:
            await asyncio.sleep(0.2)
            found = await reached(own, ())
        if (found := found or await reached(reads, dumps)) is not None:
            pool, wanted = found
            other = second if wanted is first else first
            api.follower_reader, api.follower_dumper = await self._learn(pool, wanted, other, reads, dumps)
            api.is_replicated = True
        elif await self._has_route(self._followers[0], api.reader):
            api.follower_reader, api.follower_dumper = api.reader, api.dumper

    async def _has_route(self, pool: Pool, reader: ReadRoute) -> bool:
        """Whether a node responds to a read as the leader does, and not as it does to an unknown path."""
        key = self._new_key()
        read, leading = [await _send(node, *reader.request(key)) for node in (pool, self._leader)]
        unknown = await _send(pool, "GET", f"/{key}x/{key}")
        if read is None or leading is None or read.status != leading.status:
            return False
        is_named = self._named is not None and read.body == leading.body
        return is_named or read.status < 300 or (unknown is not None and unknown.body != read.body)

    # --- deletes ---

    async def _find_delete(self, api: Api, kept: TrialWrite, doomed: TrialWrite) -> None:
        """Add to `api` the route that deletes the key of `doomed` and not that of `kept`. Then delete `kept` too."""
        reader, leader = api.reader, self._leader
        assert reader is not None
        named = [self._named.delete] if self._named and self._named.delete else []
        if not _has(await _send(leader, *reader.request(doomed.key)), doomed):
            api.dialect = api.dialect._replace(delete=next(iter(named), None))
            return
        for route in dict.fromkeys([*named, *self._candidates.deletes(api.dialect.write)]):
            deleted = await self._delete(route, doomed.key)
            if deleted is None:
                return
            gone = await _send(leader, *reader.request(doomed.key)) if 200 <= deleted.status < 300 else None
            if gone is None or _has(gone, doomed):
                continue
            if _has(await _send(leader, *reader.request(kept.key)), kept):
                api.dialect = api.dialect._replace(delete=route)
                api.reader = reader.knowing_absent(gone, doomed.key) if gone.status < 300 else reader
                if api.dumper and _has(await _send(leader, api.dumper.route.method, api.dumper.route.path), doomed):
                    api.dumper = api.dumper._replace(has_deleted=True)
                    api.follower_dumper = api.follower_dumper and api.follower_dumper._replace(has_deleted=True)
                await self._delete(route, kept.key)
            return

    async def _delete(self, route: Route, key: str) -> Response | None:
        try:
            return await self._leader.request(route.method, route.address(key), route.body(key), None, self._timeout_s)
        except NotSent, ResponseLost:
            return None
