"""Commands on sets."""

from __future__ import annotations

from typing import TYPE_CHECKING

from retinue.core.collection import SET
from retinue.resp.commands.arguments import each_option
from retinue.resp.commands.elements import (
    NO_KEYS,
    all_of,
    array_head,
    at_least,
    editing,
    finish,
    listing,
    picks,
    pop_count,
    random_elements,
    reading,
    remove_fields,
    scan_elements,
    set_head,
)
from retinue.resp.commands.set_algebra import combine, count_common, operands_of, operation_of, release
from retinue.resp.commands.table import ALL_KEYS, NO_KEY, TWO_KEYS, counted_keys
from retinue.resp.execution.edits import Edits
from retinue.resp.keys import ReplyTask
from retinue.resp.protocol.replies import NULLS, ONE, ZERO, CommandError, bulk, integer

if TYPE_CHECKING:
    from retinue.resp.client_state import ClientState


def _add(edits: Edits, raw_key: bytes, members: list[bytes]) -> int:
    edit = edits.of(raw_key, SET)
    items = edit.open().items
    return len([edit.put(member, b"") for member in members if member not in items])


@editing("sadd", -3)
def sadd(edits: Edits, arguments: list[bytes]) -> bytes:
    """SADD key member [member ...]: adds members to a set, and returns how many are new."""
    return integer(_add(edits, arguments[1], arguments[2:]))


@editing("srem", -3)
def srem(edits: Edits, arguments: list[bytes]) -> bytes:
    """SREM key member [member ...]: removes members of a set."""
    return integer(remove_fields(edits, arguments, SET))


@editing("smove", 4, TWO_KEYS)
def smove(edits: Edits, arguments: list[bytes]) -> bytes:
    """SMOVE source destination member: moves a member from one set to another."""
    if not (source := edits.of(arguments[1], SET)).count:
        return ZERO
    target = edits.of(arguments[2], SET)
    if arguments[3] not in source.open().items:
        return ZERO
    if target is not source:
        source.put(arguments[3], None)
        _add(edits, arguments[2], arguments[3:])
    return ONE


@editing("spop", -2, returns_value=True)
def spop(edits: Edits, arguments: list[bytes]) -> bytes:
    """SPOP key [count]: removes and returns random members of a set."""
    most, edit = pop_count(arguments), edits.of(arguments[1], SET)
    if most is not None and most >= edit.count:
        members = [member for member, _ in all_of(edits.draft, edit.collection)]
        edits.replace(arguments[1], SET)
    else:
        members = picks(edits.draft, edit.open(), 1 if most is None else most)
        edit.update(dict.fromkeys(members))
    if most is None:
        return bulk(members[0]) if members else NULLS[edits.protocol]
    return finish(edits.draft, listing(edits.draft, set_head(edits.protocol, len(members)), map(bulk, members)))


@reading("scard", 2)
def scard(client: ClientState, arguments: list[bytes]) -> bytes:
    """SCARD key: the number of members of a set."""
    return integer(client.view.collection(arguments[1], SET).count)


@reading("sismember", 3)
def sismember(client: ClientState, arguments: list[bytes]) -> bytes:
    """SISMEMBER key member: whether a set has a member."""
    return integer(arguments[2] in client.view.collection(arguments[1], SET).open().items)


@reading("smismember", -3)
def smismember(client: ClientState, arguments: list[bytes]) -> bytes:
    """SMISMEMBER key member [member ...]: for each of these, whether a set has it."""
    items = client.view.collection(arguments[1], SET).open().items
    return array_head(len(arguments) - 2) + b"".join([ONE if member in items else ZERO for member in arguments[2:]])


@reading("smembers", 2)
def smembers(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """SMEMBERS key: the members of a set."""
    found = client.view.collection(arguments[1], SET)
    return listing(
        client.view, set_head(client.protocol, found.count), (bulk(member) for member, _ in all_of(client.view, found))
    )


@reading("srandmember", -2)
def srandmember(client: ClientState, arguments: list[bytes]) -> bytes | ReplyTask:
    """SRANDMEMBER key [count]: random members of a set; with a negative count they may repeat."""
    return random_elements(client, arguments, SET)


@reading("sscan", -3)
def sscan(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """SSCAN key cursor [MATCH pattern] [COUNT count]: the members of a set, a page at a time."""
    return scan_elements(client, arguments, SET)


# --- several sets ---


@reading("sunion sinter sdiff", -2, ALL_KEYS)
def sunion(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """SUNION key [key ...]: the members of any of these sets. SINTER: of all. SDIFF: of the first only."""
    members = yield from combine(client.view, operation_of(arguments[0]), operands_of(client.view, arguments[1:]))
    try:
        return (yield from listing(client.view, set_head(client.protocol, len(members)), map(bulk, members)))
    finally:
        release(members)


@editing("sunionstore sinterstore sdiffstore", -3, ALL_KEYS)
def sunionstore(edits: Edits, arguments: list[bytes]) -> bytes:
    """SUNIONSTORE destination key [key ...]: stores the result of SUNION. Likewise SINTERSTORE and SDIFFSTORE."""
    members = finish(
        edits.draft, combine(edits.draft, operation_of(arguments[0]), operands_of(edits.draft, arguments[2:]))
    )
    edits.store(arguments[1], SET, dict.fromkeys(members, b""))
    return integer(len(members))


@reading("sintercard", -3, NO_KEY, movable_keys=counted_keys(1))
def sintercard(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """SINTERCARD numkeys key [key ...] [LIMIT limit]: how many members all these sets have in common."""
    end, limit = 2 + at_least(arguments[1], 1, NO_KEYS), 0
    if end > len(arguments):
        raise CommandError("ERR Number of keys can't be greater than number of args")
    for _, raw in each_option(arguments[end:], (), ("LIMIT",)):
        limit = at_least(raw, 0, "ERR LIMIT can't be negative")
    return integer((yield from count_common(client.view, operands_of(client.view, arguments[2:end]), limit)))
