"""The batch route: atomic writes of several keys, under conditions on any keys."""

import asyncio
from typing import TYPE_CHECKING, Any

from msgspec import UNSET

from retinue.core.entries import Change, Encoding, Kind
from retinue.core.events import Condition
from retinue.errors import BadRequest, InvalidValue
from retinue.server.http import expiry
from retinue.server.http.receipts import receipt_body, receipt_response, submit, write_with_ttl
from retinue.server.http.requests import LARGE_BODY_BYTES
from retinue.server.http.responses import Response
from retinue.server.http.schemas import BatchBody, BatchItem, PutQuery, validate
from retinue.server.http.values import checked_key, sparing_collections, without_fraction

if TYPE_CHECKING:
    from retinue.server.http.requests import NodeRequest


async def batch(request: NodeRequest) -> Response:
    """Write several keys atomically, if the keys in `if_versions` have these versions."""
    if request.condition() is not None:
        raise BadRequest(
            'A batch has its conditions in the body, as in "if_versions": {"KEY": 42}: omit If-Match and If-None-Match.'
        )
    settings = request.settings
    document = await request.read_object(settings.batch_limit_bytes)
    request.take_quorum(document)
    if isinstance(versions := document.get("if_versions"), dict):
        without_fraction(versions, *versions)
    query, body = request.query(PutQuery), validate(document, BatchBody)
    if not 1 <= len(body.writes) <= settings.batch_limit:
        raise InvalidValue(f"A batch must have 1 to {settings.batch_limit} writes: split it.")
    if len(body.if_versions) > settings.batch_limit:
        raise InvalidValue(f"A batch may have at most {settings.batch_limit} conditions: split it.")
    # Only the last write of each key is applied.
    changes: dict[str, Change] = {}
    for item in body.writes:
        change = changes[item.key] = _change(request, item, query.get("ttl"))
        if change.encoding == Encoding.JSON and len(change.value) > LARGE_BODY_BYTES:
            await asyncio.sleep(0)  # Encoding this value took a while, so let other requests run.
    conditions = {key: _condition(request, key, version, changes) for key, version in body.if_versions.items()}
    options: dict[str, Any] = {"batch": True, "conditions": conditions, "attempt": request.attempt()}
    if any(change.expires_ms for change in changes.values()):
        receipt = await write_with_ttl(request, query, tuple(changes.values()), "Batch", **options)
    else:
        receipt = receipt_body(await submit(request, query, tuple(changes.values()), **options), "Batch")
    receipt.first_version, receipt.writes = receipt.version, len(changes)
    return receipt_response(receipt)


def _change(request: NodeRequest, item: BatchItem, default_ttl_s: float | None) -> Change:
    key = checked_key(item.key)
    if item.delete == (item.value is not UNSET):
        raise InvalidValue('Each write of a batch must have either a value or "delete": true.')
    if item.delete:
        if item.ttl is not None:
            raise InvalidValue(f"The delete of key {key!r} cannot have a ttl: omit it.")
        return Change(Kind.DELETE, key)
    return Change(Kind.PUT, key, *request.stored(item), expiry.ttl_ms(item.ttl or default_ttl_s))


def _condition(request: NodeRequest, key: str, version: int | str, changes: dict[str, Change]) -> Condition:
    condition = request.condition_of_tags(
        checked_key(key), b'"%b"' % str(version).removeprefix("W/").strip('"').encode()
    )
    return sparing_collections(condition, changes[key]) if key in changes else condition
