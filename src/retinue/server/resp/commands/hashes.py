"""Commands on hashes."""

from collections.abc import Generator, Iterable

from retinue.core.keyspace.datatypes import Hash
from retinue.node.integers import INTEGER_MAX, INTEGER_MIN
from retinue.node.work import COPIES_PER_ITEM
from retinue.node.writes.jobs.workers import jobs_in_fields
from retinue.server.resp.client_state import ClientState
from retinue.server.resp.commands.arguments import integer_of, limited, word_of
from retinue.server.resp.commands.elements import (
    array_head,
    bulk_or_null,
    editing,
    listing,
    random_elements,
    reading,
    scan_elements,
    wrong_arity,
)
from retinue.server.resp.execution.draft import Draft
from retinue.server.resp.execution.edits import Edits
from retinue.server.resp.keys import ReplyTask, View
from retinue.server.resp.protocol.floats import add_floats, parse_float
from retinue.server.resp.protocol.replies import OK, ONE, ZERO, CommandError, bulk, integer


@editing("hset hmset", -4)
def hset(edits: Edits, arguments: list[bytes]) -> bytes:
    """HSET key field value [field value ...]: sets fields of a hash, and returns how many are new. HMSET returns OK."""
    if len(arguments) % 2:
        raise wrong_arity(arguments)
    fields = edits.hash(arguments[1])
    # The first field is written even if it has this value, so that WATCH sees the command.
    added = 1 if fields.put(arguments[2], arguments[3]) is None else 0
    if len(arguments) > 4:  # Programs save whole objects, of which little has changed.
        added += fields.put_changed(zip(arguments[4::2], arguments[5::2], strict=True))
    return integer(added) if arguments[0].upper() == b"HSET" else OK


@editing("hsetnx", 4)
def hsetnx(edits: Edits, arguments: list[bytes]) -> bytes:
    """HSETNX key field value: sets a field of a hash unless it exists."""
    if arguments[2] in (fields := edits.hash(arguments[1])):
        return ZERO
    fields.put(arguments[2], arguments[3])
    return ONE


@editing("hdel", -3)
def hdel(edits: Edits, arguments: list[bytes]) -> bytes:
    """HDEL key field [field ...]: removes fields of a hash."""
    return integer(edits.hash(arguments[1]).remove(arguments[2:]))


@editing("hincrby", 4)
def hincrby(edits: Edits, arguments: list[bytes]) -> bytes:
    """HINCRBY key field number: adds a whole number to a field of a hash."""
    amount, fields = integer_of(arguments[3]), edits.hash(arguments[1])
    number = integer_of(fields.get_or(arguments[2], b"0"), "ERR hash value is not an integer") + amount
    if not INTEGER_MIN <= number <= INTEGER_MAX:
        raise CommandError("ERR increment or decrement would overflow")
    fields.put(arguments[2], b"%d" % number)
    return integer(number)


@editing("hincrbyfloat", 4)
def hincrbyfloat(edits: Edits, arguments: list[bytes]) -> bytes:
    """HINCRBYFLOAT key field number: adds a decimal number to a field of a hash."""
    if (amount := parse_float(arguments[3])).is_infinite():
        raise CommandError("ERR value is NaN or Infinity")
    fields = edits.hash(arguments[1])
    before = parse_float(fields.get_or(arguments[2], b"0"), "ERR hash value is not a float")
    fields.put(arguments[2], value := limited(edits.draft.client, add_floats(before, amount)))
    return bulk(value)


@reading("hget", 3)
def hget(client: ClientState, arguments: list[bytes]) -> bytes:
    """HGET key field: the value of a field of a hash."""
    value = client.view.collection(arguments[1], Hash).get(arguments[2])
    if value is not None and client.transaction.buffered_bytes:
        client.node.workers.note_watched(value)
    return bulk_or_null(client.protocol, value)


@reading("hmget", -3)
def hmget(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """HMGET key field [field ...]: the values of fields of a hash."""
    values = client.view.collection(arguments[1], Hash).get_many(arguments[2:])
    if isinstance(client.view, Draft) and (jobs := jobs_in_fields(values, client.view.taken)):
        client.view.take(jobs)
    return listing(client.view, array_head(len(values)), (bulk_or_null(client.protocol, value) for value in values))


@reading("hexists", 3)
def hexists(client: ClientState, arguments: list[bytes]) -> bytes:
    """HEXISTS key field: whether a hash has a field."""
    return integer(arguments[2] in client.view.collection(arguments[1], Hash))


@reading("hstrlen", 3)
def hstrlen(client: ClientState, arguments: list[bytes]) -> bytes:
    """HSTRLEN key field: the length of the value of a field of a hash."""
    return integer(len(client.view.collection(arguments[1], Hash).get_or(arguments[2], b"")))


@reading("hlen", 2)
def hlen(client: ClientState, arguments: list[bytes]) -> bytes:
    """HLEN key: the number of fields of a hash."""
    return integer(client.view.collection(arguments[1], Hash).count)


def _in_order(view: View, found: Hash) -> Generator[None, None, Iterable[tuple[bytes, bytes]]]:
    """A task that returns the fields of a hash with their values, in the one order that all nodes have."""
    view.expect(found.count // COPIES_PER_ITEM)
    return found.in_order()


@reading("hgetall", 2)
def hgetall(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """HGETALL key: the fields of a hash with their values, sorted by field."""
    found = client.view.collection(arguments[1], Hash)
    head = b"%%%d\r\n" % found.count if client.protocol == 3 else array_head(2 * found.count)
    pairs = yield from _in_order(client.view, found)
    replies = (b"$%d\r\n%b\r\n$%d\r\n%b\r\n" % (len(field), field, len(value), value) for field, value in pairs)
    return (yield from listing(client.view, head, replies))


@reading("hkeys hvals", 2)
def hkeys(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """HKEYS key: the fields of a hash, sorted. HVALS: their values, in the same order."""
    found, wants_values = client.view.collection(arguments[1], Hash), word_of(arguments[0]) == "HVALS"
    head = array_head(found.count)
    pairs = yield from _in_order(client.view, found)
    return (yield from listing(client.view, head, (bulk(value if wants_values else field) for field, value in pairs)))


@reading("hrandfield", -2)
def hrandfield(client: ClientState, arguments: list[bytes]) -> bytes | ReplyTask:
    """HRANDFIELD key [count [WITHVALUES]]: random fields of a hash; with a negative count they may repeat."""
    return random_elements(client, arguments, Hash, "WITHVALUES")


@reading("hscan", -3)
def hscan(client: ClientState, arguments: list[bytes]) -> ReplyTask:
    """HSCAN key cursor [MATCH pattern] [COUNT count] [NOVALUES]: the fields of a hash, a page at a time."""
    return scan_elements(client, arguments, Hash)
