"""Commands that add to a number. `server/resp/connections/fast_path.py` has the fast path of `INCR`."""

from retinue.node.integers import INTEGER_MAX, INTEGER_MIN
from retinue.server.resp.client_state import ClientState
from retinue.server.resp.commands.arguments import integer_of, limited
from retinue.server.resp.commands.table import ONE_KEY, WRITE, command
from retinue.server.resp.execution.writes import ReadModifyWrite, StoredValue
from retinue.server.resp.protocol.floats import add_floats, parse_float
from retinue.server.resp.protocol.replies import CommandError, bulk, error, integer


@command("incr decr", 2, WRITE, ONE_KEY)
@command("incrby decrby", 3, WRITE, ONE_KEY)
def incr(client: ClientState, arguments: list[bytes]) -> ReadModifyWrite:
    """INCR key, INCRBY key number: adds a whole number. DECR and DECRBY subtract it."""
    amount = integer_of(arguments[2]) if len(arguments) == 3 else 1
    if arguments[0].lower().startswith(b"decr"):
        if amount == INTEGER_MIN:
            raise CommandError("ERR decrement would overflow")
        amount = -amount

    def modify(stored: StoredValue | None) -> tuple[bytes, StoredValue | None]:
        before = stored or StoredValue(b"0")
        try:
            number = integer_of(before.value) + amount
        except CommandError as failed:
            return error(str(failed)), stored
        if not INTEGER_MIN <= number <= INTEGER_MAX:
            return error("ERR increment or decrement would overflow"), stored
        # A number that was written as JSON stays one.
        return integer(number), StoredValue(b"%d" % number, before.encoding, before.expires_ms)

    return ReadModifyWrite([client.view.name_to_write(arguments[1])], modify, needs_string=True)


@command("incrbyfloat", 3, WRITE, ONE_KEY)
def incrbyfloat(client: ClientState, arguments: list[bytes]) -> ReadModifyWrite:
    """INCRBYFLOAT key number: adds a decimal number."""

    def modify(stored: StoredValue | None) -> tuple[bytes, StoredValue | None]:
        before = stored or StoredValue(b"0")
        try:
            value = limited(client, add_floats(parse_float(before.value), parse_float(arguments[2])))
        except CommandError as failed:
            return error(str(failed)), stored
        return bulk(value), StoredValue(value, before.encoding, before.expires_ms)

    return ReadModifyWrite([client.view.name_to_write(arguments[1])], modify, needs_string=True)
