"""Commands on hashes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from retinue.core.collection import HASH
from retinue.resp.commands.arguments import INTEGER_MAX, INTEGER_MIN, integer_of, limited, word_of
from retinue.resp.commands.elements import (
    all_of,
    array_head,
    bulk_or_null,
    editing,
    listing,
    random_elements,
    reading,
    remove_fields,
    scan_elements,
    wrong_arity,
)
from retinue.resp.execution.draft import Draft
from retinue.resp.execution.edits import Edits
from retinue.resp.keys import ReplyTask
from retinue.resp.protocol.floats import add_floats, parse_float
from retinue.resp.protocol.replies import OK, ONE, ZERO, CommandError, bulk, integer

if TYPE_CHECKING:
    from retinue.resp.client_state import ClientState


def _fields(client: ClientState, raw_key: bytes) -> dict[bytes, bytes]:
    return client.view.collection(raw_key, HASH).open().items  # type: ignore[no-any-return]


@editing("hset hmset", -4)
def hset(edits: Edits, arguments: list[bytes]) -> bytes:
    """HSET key field value [field value ...]: sets fields of a hash, and returns how many are new. HMSET returns OK."""
    if len(arguments) % 2:
        raise wrong_arity(arguments)
    edit = edits.of(arguments[1], HASH)
    added = int(edit.put(arguments[2], arguments[3]) is None)  # A write in any case, for WATCH.
    for at in range(4, len(arguments), 2):  # Programs save whole objects, of which little has changed.
        if edit.open().items.get(arguments[at]) != arguments[at + 1]:
            added += edit.put(arguments[at], arguments[at + 1]) is None
    return integer(added) if word_of(arguments[0]) == "HSET" else OK


@editing("hsetnx", 4)
def hsetnx(edits: Edits, arguments: list[bytes]) -> bytes:
    """HSETNX key field value: sets a field of a hash unless it exists."""
    edit = edits.of(arguments[1], HASH)
    if arguments[2] in edit.open().items:
        return ZERO
    edit.put(arguments[2], arguments[3])
    return ONE


@editing("hdel", -3)
def hdel(edits: Edits, arguments: list[bytes]) -> bytes:
    """HDEL key field [field ...]: removes fields of a hash."""
    return integer(remove_fields(edits, arguments, HASH))


@editing("hincrby", 4)
def hincrby(edits: Edits, arguments: list[bytes]) -> bytes:
    """HINCRBY key field number: adds a whole number to a field of a hash."""
    amount, edit = integer_of(arguments[3]), edits.of(arguments[1], HASH)
    number = integer_of(edit.open().items.get(arguments[2], b"0"), "ERR hash value is not an integer") + amount
    if not INTEGER_MIN <= number <= INTEGER_MAX:
        raise CommandError("ERR increment or decrement would overflow")
    edit.put(arguments[2], b"%d" % number)
    return integer(number)


@editing("hincrbyfloat", 4)
def hincrbyfloat(edits: Edits, arguments: list[bytes]) -> bytes:
    """HINCRBYFLOAT key field number: adds a decimal number to a field of a hash."""
    if (amount := parse_float(arguments[3])).is_infinite():
        raise CommandError("ERR value is NaN or Infinity")
    edit = edits.of(arguments[1], HASH)
    before = parse_float(edit.open().items.get(arguments[2], b"0"), "ERR hash value is not a float")
    edit.put(arguments[2], value := limited(edits.draft.client, add_floats(before, amount)))
    return bulk(value)


@reading("hget", 3)
def hget(client: ClientState, arguments: list[bytes]) -> bytes:
    """HGET key field: the value of a field of a hash."""
    value = _fields(client, arguments[1]).get(arguments[2])
    if value is not None and client.transaction.buffered_bytes:  # A worker watches the record that it will put back.
        client.limits.allow_return_of_record(len(value))
    return bulk_or_null(client.protocol, value)


@reading("hmget", -3)
def hmget(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """HMGET key field [field ...]: the values of fields of a hash."""
    values = list(map(_fields(client, arguments[1]).get, arguments[2:]))
    if isinstance(client.view, Draft) and client.view.taken and (jobs := [*filter(None, values)]):
        # The step has popped ids, and fetches their jobs.
        client.view.take(jobs)
    return listing(client.view, array_head(len(values)), (bulk_or_null(client.protocol, value) for value in values))


@reading("hexists", 3)
def hexists(client: ClientState, arguments: list[bytes]) -> bytes:
    """HEXISTS key field: whether a hash has a field."""
    return integer(arguments[2] in _fields(client, arguments[1]))


@reading("hstrlen", 3)
def hstrlen(client: ClientState, arguments: list[bytes]) -> bytes:
    """HSTRLEN key field: the length of the value of a field of a hash."""
    return integer(len(_fields(client, arguments[1]).get(arguments[2], b"")))


@reading("hlen", 2)
def hlen(client: ClientState, arguments: list[bytes]) -> bytes:
    """HLEN key: the number of fields of a hash."""
    return integer(client.view.collection(arguments[1], HASH).count)


@reading("hgetall", 2)
def hgetall(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """HGETALL key: the fields of a hash with their values."""
    found = client.view.collection(arguments[1], HASH)
    head = b"%%%d\r\n" % found.count if client.protocol == 3 else array_head(2 * found.count)
    return listing(client.view, head, (bulk(field) + bulk(value) for field, value in all_of(client.view, found)))


@reading("hkeys hvals", 2)
def hkeys(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """HKEYS key: the fields of a hash. HVALS: their values."""
    found, side = client.view.collection(arguments[1], HASH), word_of(arguments[0]) == "HVALS"
    return listing(client.view, array_head(found.count), (bulk(pair[side]) for pair in all_of(client.view, found)))


@reading("hrandfield", -2)
def hrandfield(client: ClientState, arguments: list[bytes]) -> bytes | ReplyTask:
    """HRANDFIELD key [count [WITHVALUES]]: random fields of a hash; with a negative count they may repeat."""
    return random_elements(client, arguments, HASH, "WITHVALUES")


@reading("hscan", -3)
def hscan(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """HSCAN key cursor [MATCH pattern] [COUNT count] [NOVALUES]: the fields of a hash, a page at a time."""
    return scan_elements(client, arguments, HASH)
