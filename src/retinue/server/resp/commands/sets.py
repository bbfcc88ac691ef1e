"""Commands on the members of a set. `set_algebra.py` has those that combine several sets."""

import random

from retinue.core.keyspace.datatypes import Set
from retinue.server.resp.client_state import ClientState
from retinue.server.resp.commands.elements import (
    all_of,
    array_head,
    editing,
    listing,
    pop_count,
    random_elements,
    reading,
    scan_elements,
    set_head,
)
from retinue.server.resp.commands.table import TWO_KEYS
from retinue.server.resp.execution.draft import finish
from retinue.server.resp.execution.edits import Edits
from retinue.server.resp.keys import ReplyTask
from retinue.server.resp.protocol.replies import NULLS, ONE, ZERO, bulk, integer


@editing("sadd", -3)
def sadd(edits: Edits, arguments: list[bytes]) -> bytes:
    """SADD key member [member ...]: adds members to a set, and returns how many are new."""
    return integer(edits.set(arguments[1]).add(arguments[2:]))


@editing("srem", -3)
def srem(edits: Edits, arguments: list[bytes]) -> bytes:
    """SREM key member [member ...]: removes members of a set."""
    return integer(edits.set(arguments[1]).remove(arguments[2:]))


@editing("smove", 4, TWO_KEYS)
def smove(edits: Edits, arguments: list[bytes]) -> bytes:
    """SMOVE source destination member: moves a member from one set to another."""
    if not (source := edits.set(arguments[1])).count:
        return ZERO
    target = edits.set(arguments[2])
    if arguments[3] not in source:
        return ZERO
    if target is not source:
        source.remove(arguments[3:])
        target.add(arguments[3:])
    return ONE


@editing("spop", -2, returns_value=True)
def spop(edits: Edits, arguments: list[bytes]) -> bytes:
    """SPOP key [count]: removes and returns random members of a set."""
    most, found = pop_count(arguments), edits.set(arguments[1])
    if most is not None and most >= found.count:
        members = [member for member, _ in all_of(edits.draft, found)]
        found.clear()
    else:
        edits.expect(count := 1 if most is None else most)
        found.remove(members := found.pick(count, random))
    if most is None:
        return bulk(members[0]) if members else NULLS[edits.protocol]
    return finish(edits.draft, listing(edits.draft, set_head(edits.protocol, len(members)), map(bulk, members)))


@reading("scard", 2)
def scard(client: ClientState, arguments: list[bytes]) -> bytes:
    """SCARD key: the number of members of a set."""
    return integer(client.view.collection(arguments[1], Set).count)


@reading("sismember", 3)
def sismember(client: ClientState, arguments: list[bytes]) -> bytes:
    """SISMEMBER key member: whether a set has a member."""
    return integer(arguments[2] in client.view.collection(arguments[1], Set))


@reading("smismember", -3)
def smismember(client: ClientState, arguments: list[bytes]) -> bytes:
    """SMISMEMBER key member [member ...]: for each of these, whether a set has it."""
    values = client.view.collection(arguments[1], Set).get_many(arguments[2:])
    return array_head(len(values)) + b"".join([ZERO if value is None else ONE for value in values])


@reading("smembers", 2)
def smembers(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """SMEMBERS key: the members of a set."""
    found = client.view.collection(arguments[1], Set)
    replies = (bulk(member) for member, _ in all_of(client.view, found))
    return listing(client.view, set_head(client.protocol, found.count), replies)


@reading("srandmember", -2)
def srandmember(client: ClientState, arguments: list[bytes]) -> bytes | ReplyTask:
    """SRANDMEMBER key [count]: random members of a set; with a negative count they may repeat."""
    return random_elements(client, arguments, Set)


@reading("sscan", -3)
def sscan(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """SSCAN key cursor [MATCH pattern] [COUNT count]: the members of a set, a page at a time."""
    return scan_elements(client, arguments, Set)
