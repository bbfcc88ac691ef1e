"""The dashboard's list of keys, a page at a time.

A page comes from the node with the newest log. While nobody leads, that log may have gaps, so the writes that it lacks
are added from the other nodes.
"""

import asyncio
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlencode

from retinue.core.keyspace.names import Names
from retinue.dashboard.newest import may_fill_gaps
from retinue.dashboard.replicas import Replicas
from retinue.node.status.previews import unescaped
from retinue.server.http.lists import PAGE_DEFAULT


async def newest_page(replicas: Replicas, path: str, query: Mapping[str, str]) -> dict[str, Any]:
    """The page of `GET /previews` at this path, with the newest copy of each key. Raises the nodes' errors."""
    others = may_fill_gaps(await replicas.reports("/replicas"))
    responses = await asyncio.gather(*(replicas.read(path, name) for name in [None, *others]))
    pages = [response.checked().json_object for response in responses]
    if not others:
        return pages[0]
    db, limit = int(query.get("db", 0)), int(query.get("limit", PAGE_DEFAULT))
    database = Names().databases[db]
    copies = [{item["key"]: item for item in page["items"]} for page in pages]

    def order(key: str) -> str:
        return database.name_of(unescaped(key))

    async def newest_item(key: str) -> Any:
        if len({each.get(key, {}).get("version") for each in copies}) == 1:
            return copies[0][key]
        reports = await replicas.reports(f"/replicas?{urlencode({'db': db, 'key': key})}")
        return next((report["item"] for report in reports if report.get("is_newest")), None)

    keys = sorted({key for each in copies for key in each}, key=order)
    ends = [page["next"] for page in pages if page["next"] is not None]
    if len(keys) > limit:
        ends.append(keys[limit - 1])
    end = min(ends, key=order, default=None)
    items = await asyncio.gather(*(newest_item(key) for key in keys if end is None or order(key) <= order(end)))
    return {"items": [item for item in items if item is not None], "next": end}
