"""Functions that earlier releases offered, on top of the code that replaced them. `_moved.py` leads here."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from retinue.client.exchange import Response
from retinue.client.pool import Pool
from retinue.lab.targets.contract import Seen
from retinue.lab.targets.dialects import MS, Dialect, Route, named_dialect
from retinue.lab.targets.foreign.candidates import Candidates, operations_in
from retinue.lab.targets.foreign.target import api_of
from retinue.lab.targets.retinue_responses import cell_from


async def recognise(pool: Pool, wanted: str | None = None) -> Dialect:
    """The dialect of a server. Use `discover`."""
    return (await api_of({"leader": pool}, None if wanted is None else named_dialect(wanted))).dialect


def described_dialect(paths: Mapping[str, object], dialects: Iterable[Dialect]) -> Dialect | None:
    """The first dialect whose write is in an OpenAPI description, with its other routes from there. Use `discover`."""
    operations = operations_in({"paths": dict(paths)})
    offered, candidates = {(each.method, each.path) for each in operations}, Candidates(operations)

    def first(*routes: Route | None) -> Route | None:
        return next((route for route in routes if route and (route.method, route.bare_path) in offered), None)

    for dialect in dialects:
        if first(dialect.write) and (read := first(dialect.read, *candidates.reads())):
            dump = first(dialect.dump, *(route for route in candidates.dumps() if route.path != read.bare_path))
            delete = first(dialect.delete, *candidates.deletes(dialect.write))
            return dialect._replace(read=read, dump=dump or dialect.dump, delete=delete)
    return None


def seen_from(response: Response, begun_ms: float, key: str) -> Seen:
    """Parse a retinue node's response to a read. Use `Target.read`."""
    ended_ms, session = response.ended_s * MS, response.headers.get("retinue-session", "")
    try:
        return Seen(begun_ms=begun_ms, ended_ms=ended_ms, responded=True, cell=cell_from(response), session=session)
    except ValueError as error:
        return Seen(begun_ms=begun_ms, ended_ms=ended_ms, responded=False, detail=str(error), status=response.status)
