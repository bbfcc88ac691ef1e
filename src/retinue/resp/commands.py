"""The Redis command table.

To add a command, write one function here: its decorator declares everything else. List the command in docs/redis.md,
and put examples of its replies into tests/resp/test_commands.py. A subcommand is a function of its own, named as in
Redis: `client|id`.

A function takes the client and the arguments, the command name first. It returns
* `bytes`, the reply, for a read. A read runs once all earlier commands have their replies;
* `Changes` for a blind write, which reads nothing;
* `Steps` for a read-modify-write command; see `writes.py`;
* `Atomic` for one that moves values between keys, and for a script; see `draft.py`;
* `FlushAll`;
* `None` for a deferred reply: the command has called `client.defer_reply` or `client.start_job`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from retinue.core.entries import Change, Encoding, Kind
from retinue.node.ttl import now_ms
from retinue.resp import info, sentinel
from retinue.resp.draft import Atomic, Draft
from retinue.resp.floats import add_floats, parse_float
from retinue.resp.keys import (
    KEYS_PER_SLICE,
    PATTERN_LIMIT_BYTES,
    Job,
    MgetReply,
    Pattern,
    count_many,
    find_all,
    find_some,
    get_many,
    key_of,
    key_to_find,
)
from retinue.resp.psync import MAX_FULL_SYNCS, PsyncReplica
from retinue.resp.replies import (
    LOADING,
    NO_LIST,
    NULLS,
    OK,
    ONE,
    ZERO,
    CommandError,
    array,
    bulk,
    error,
    integer,
    mapping,
    page,
    read_only,
    shut_out,
    status,
    statuses,
    strings,
    text,
)
from retinue.resp.writes import Changes, FlushAll, Steps, StoredValue, check_batch
from retinue.tokens import Role

if TYPE_CHECKING:
    from retinue.resp.connection import RespConnection

PUBLIC, READ, WRITE = Role.PUBLIC, Role.READ, Role.WRITE

# Key positions among the arguments: first, last, and step.
NO_KEY, ONE_KEY, TWO_KEYS, ALL_KEYS, PAIRS = (0, 0, 0), (1, 1, 1), (1, 2, 1), (1, -1, 1), (1, -1, 2)

ECHOED_NAME_BYTES = 128

_EVALS = frozenset({"eval", "evalsha", "eval_ro", "evalsha_ro"})

Run = Callable[["RespConnection", list[bytes]], "bytes | Changes | Steps | Atomic | FlushAll | None"]


class Command(NamedTuple):
    """An entry of the command table."""

    name: str
    """The first word of a request."""
    full_name: str
    """The name with its subcommand, if any."""
    arity: int
    """The number of arguments, including the name; negative for a minimum."""
    role: Role
    """The role that a client needs. A command that needs `WRITE` returns a write, never a reply."""
    keys: tuple[int, int, int]
    summary: str
    """One line of help that begins with the syntax."""
    run: Run

    def allow(self, role: Role) -> None:
        """Raise `CommandError` if a client with this role may not use the command."""
        if role < self.role:
            raise CommandError(f"NOPERM this user has no permissions to run the '{self.name}' command")

    def takes(self, arguments: list[bytes]) -> bool:
        """Whether a request has the right number of arguments."""
        return len(arguments) == self.arity or len(arguments) >= -self.arity > 0

    def keys_in(self, arguments: list[bytes]) -> list[bytes]:
        """The keys among the arguments of a request."""
        if self.name in _EVALS:
            return arguments[3 : 3 + int(arguments[2])] if _INTEGER.fullmatch(arguments[2]) else []
        first, last, step = self.keys
        return arguments[first : last + 1 or None : step] if first else []


COMMANDS: dict[bytes, Command] = {}
SUBCOMMANDS: dict[str, dict[bytes, Command]] = {}


def command(names: str, arity: int, role: Role, keys: tuple[int, int, int] = NO_KEY) -> Callable[[Run], Run]:
    """Register a function under these command names. The first line of its docstring is shown to clients."""

    def add(run: Run) -> Run:
        for full_name in names.split():
            name, _, subcommand = full_name.partition("|")
            table = SUBCOMMANDS.setdefault(name, {}) if subcommand else COMMANDS
            summary = (run.__doc__ or "").partition("\n")[0]
            table[(subcommand or name).encode()] = Command(name, full_name, arity, role, keys, summary, run)
        return run

    return add


def find(client: RespConnection, arguments: list[bytes]) -> Command:
    """Look up the command of a request. Raises `CommandError` if it is unknown or not allowed."""
    found = FAST_COMMANDS.get(arguments[0].lower())
    # The fast path, with `Command.takes` inlined.
    if found is not None and client.role >= found.role:  # noqa: SIM102
        if len(arguments) == found.arity or len(arguments) >= -found.arity > 0:
            return found
    found = COMMANDS.get(arguments[0].lower())
    if client.role == PUBLIC and (found is None or found.role != PUBLIC):
        raise CommandError("NOAUTH Authentication required.")
    if found is None:
        client.server.calls["unknown"] += 1
        raise _unknown_command(arguments)
    found.allow(client.role)
    if (found := _subcommand(found, arguments)) is None:
        raise CommandError(f"ERR unknown subcommand '{_printable(arguments[1])}'. Try {word_of(arguments[0])} HELP.")
    if not found.takes(arguments):
        raise CommandError(f"ERR wrong number of arguments for '{found.full_name}' command")
    if found.name in ("eval", "evalsha") and client.role >= WRITE and client.node.replica.role != "follower":
        return found._replace(role=WRITE)  # Otherwise the script runs as a read, and its writes get errors.
    return found


def find_for_script(arguments: list[bytes]) -> Command:
    """Look up a command that a script calls. Raises `CommandError`."""
    found = COMMANDS.get(arguments[0].lower())
    if found is None or (found := _subcommand(found, arguments)) is None:
        raise CommandError(f"ERR Unknown Redis command called from script ('{_printable(arguments[0])}')")
    if not found.takes(arguments):
        raise CommandError("ERR Wrong number of args calling Redis command from script")
    if found.name == "watch" or (found.keys == NO_KEY and found.name not in _IN_SCRIPTS_WITHOUT_KEYS):
        raise CommandError("ERR This Redis command is not allowed from script")
    return found


def _subcommand(known: Command, words: list[bytes]) -> Command | None:
    """The subcommand that the second word names, `None` if it is unknown; without one, the command itself."""
    return SUBCOMMANDS[known.name].get(words[1].lower()) if known.name in SUBCOMMANDS and words[1:] else known


def _unknown_command(arguments: list[bytes]) -> CommandError:
    given = ""
    for argument in arguments[1:]:
        if len(given) >= ECHOED_NAME_BYTES:
            break
        given += f"'{_printable(argument[: ECHOED_NAME_BYTES - len(given)])}' "
    return CommandError(f"ERR unknown command '{_printable(arguments[0])}', with args beginning with: {given}")


def _printable(raw: bytes) -> str:
    return raw[:ECHOED_NAME_BYTES].decode("utf-8", "backslashreplace")


# --- argument parsing ---

INTEGER_MIN, INTEGER_MAX = -(1 << 63), (1 << 63) - 1
NO_INTEGER = "ERR value is not an integer or out of range"
SYNTAX_ERROR = "ERR syntax error"
TOO_LONG = "ERR string exceeds maximum allowed size (proto-max-bulk-len)"

_INTEGER = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_PUT = int(Kind.PUT)  # a bare int, because it is compared and encoded with every entry


def integer_of(raw: bytes, message: str = NO_INTEGER) -> int:
    """Parse a 64-bit integer in Redis's format. Raises `CommandError`."""
    if _INTEGER.fullmatch(raw) and INTEGER_MIN <= (number := int(raw)) <= INTEGER_MAX:
        return number
    raise CommandError(message)


def integer_between(raw: bytes, low: int, high: int) -> int:
    """Parse an integer within these bounds. Raises `CommandError`."""
    if not low <= (number := integer_of(raw)) <= high:
        raise CommandError(f"ERR value is out of range, value must between {low} and {high}")
    return number


def word_of(raw: bytes) -> str:
    """A keyword of a command's syntax, in upper case."""
    return raw.decode("latin-1").upper()


def options_of(arguments: list[bytes], flags: tuple[str, ...], valued: tuple[str, ...]) -> list[tuple[str, bytes]]:
    """Parse options, in order: `flags` have an empty value, `valued` take one. Raises `CommandError`.

    An option may be repeated, as in Redis; its last value counts.
    """
    return list(each_option(arguments, flags, valued))


def each_option(arguments: list[bytes], flags: tuple[str, ...], valued: tuple[str, ...]) -> Iterator[tuple[str, bytes]]:
    """Like `options_of`, for a command that reports a bad value before a later syntax error."""
    words = iter(arguments)
    for raw in words:
        word = word_of(raw)
        value = next(words, None) if word in valued else b""
        if value is None or word not in flags + valued:
            raise CommandError(SYNTAX_ERROR)
        yield word, value


def limited(client: RespConnection, value: bytes) -> bytes:
    """Return `value`. Raises `CommandError` if it exceeds the value limit."""
    if len(value) > client.value_limit:
        raise CommandError(TOO_LONG)
    return value


@command("client config memory object script", -2, READ)
@command("client|help command|help config|help memory|help object|help script|help", 2, READ)
def help_(client: RespConnection, arguments: list[bytes]) -> bytes:
    """HELP: lists the subcommands of this command."""
    summaries = {known.summary for known in SUBCOMMANDS[arguments[0].lower().decode()].values()}
    return array([status(summary) for summary in sorted(summaries)])


# --- reading values ---


@command("get", 2, READ, ONE_KEY)
def get(client: RespConnection, arguments: list[bytes]) -> bytes:
    """GET key: the value of a key."""
    row = client.view.row(arguments[1])
    return NULLS[client.protocol] if row is None else bulk(row.value)


@command("mget", -2, READ, ALL_KEYS)
def mget(client: RespConnection, arguments: list[bytes]) -> bytes | None:
    """MGET key [key ...]: the values of keys."""
    values = MgetReply(NULLS[client.protocol])
    if _is_long(client, arguments):
        _start_read(client, get_many(client.view, arguments[1:], values))
        return None
    values.add(map(client.view.row, arguments[1:]))
    return values.reply()


def _is_long(client: RespConnection, arguments: list[bytes]) -> bool:
    """Whether a read has too many keys for one step. In a transaction, which has its own view, it must be one."""
    return len(arguments) > 2 * KEYS_PER_SLICE and client.view is client.server.view


def _start_read(client: RespConnection, job: Job) -> None:
    next(job)  # It takes its snapshot now if it can: the state is durable at this point.
    client.start_job(job)


@command("strlen", 2, READ, ONE_KEY)
def strlen(client: RespConnection, arguments: list[bytes]) -> bytes:
    """STRLEN key: the length of a value."""
    row = client.view.row(arguments[1])
    return integer(0 if row is None else len(row.value))


@command("getrange", 4, READ, ONE_KEY)
def getrange(client: RespConnection, arguments: list[bytes]) -> bytes:
    """GETRANGE key start end: a part of a value, with both ends; negative numbers count from the end."""
    first, last = integer_of(arguments[2]), integer_of(arguments[3])
    row = client.view.row(arguments[1])
    if row is None or 0 > first > last:
        return bulk(b"")
    first, last = [max(end + len(row.value), 0) if end < 0 else end for end in (first, last)]
    return bulk(row.value[first : last + 1])


@command("exists", -2, READ, ALL_KEYS)
def exists(client: RespConnection, arguments: list[bytes]) -> bytes | None:
    """EXISTS key [key ...]: how many of these keys exist; a key that is given twice counts twice."""
    if _is_long(client, arguments):
        _start_read(client, count_many(client.view, arguments[1:]))
        return None
    return integer(sum([client.view.row(raw) is not None for raw in arguments[1:]]))


@command("type", 2, READ, ONE_KEY)
def type_(client: RespConnection, arguments: list[bytes]) -> bytes:
    """TYPE key: the type of a value."""
    return status("none" if client.view.row(arguments[1]) is None else "string")


@command("ttl pttl expiretime pexpiretime", 2, READ, ONE_KEY)
def ttl(client: RespConnection, arguments: list[bytes]) -> bytes:
    """[P]TTL key: when a value expires, in seconds or ms from now on. [P]EXPIRETIME key: the same since 1970."""
    word, row = word_of(arguments[0]), client.view.row(arguments[1])
    if row is None or not row.expires_ms:
        return integer(-2 if row is None else -1)
    unit_ms = _unit_ms(word)
    since_ms = client.view.now_ms() if word.endswith("TTL") else 0
    return integer((max(row.expires_ms - since_ms, 0) + unit_ms // 2) // unit_ms)


@command("object|encoding object|refcount object|idletime object|freq", 3, READ, (2, 2, 1))
def object_(client: RespConnection, arguments: list[bytes]) -> bytes:
    """OBJECT ENCODING | REFCOUNT | IDLETIME | FREQ key: about the value of a key."""
    word = word_of(arguments[1])
    if client.view.row(arguments[2]) is None:
        return NULLS[client.protocol]
    if word == "FREQ":
        raise CommandError("ERR An LFU maxmemory policy is not selected, access frequency not tracked.")
    return text("raw") if word == "ENCODING" else integer(word == "REFCOUNT")


# Memory per row beyond key and value: the row, its table slot, and two string headers.
ROW_OVERHEAD_BYTES = 250


@command("memory|usage", -3, READ, (2, 2, 1))
def memory(client: RespConnection, arguments: list[bytes]) -> bytes:
    """MEMORY USAGE key [SAMPLES n]: how much memory a key takes."""
    # Only the elements of a collection are sampled, so any valid number gives the same reply.
    if any(integer_of(raw) < 0 for _, raw in each_option(arguments[3:], (), ("SAMPLES",))):
        raise CommandError(SYNTAX_ERROR)
    row = client.view.row(arguments[2])
    if row is None:
        return NULLS[client.protocol]
    return integer(len(arguments[2]) + len(row.value) + ROW_OVERHEAD_BYTES)


# --- finding keys ---

SCAN_COUNT = 10
SCAN_COUNT_MAX = 100_000


@command("keys", 2, READ)
def keys(client: RespConnection, arguments: list[bytes]) -> None:
    """KEYS pattern: the keys that match a pattern."""
    client.start_job(find_all(client.view, Pattern(arguments[1])))


@command("scan", -2, READ)
def scan(client: RespConnection, arguments: list[bytes]) -> bytes | None:
    """SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]: the keys, a page at a time."""
    # A cursor is a number of 64 bits, as in Redis.
    if not arguments[1].isdigit() or len(arguments[1]) > 20 or (cursor := int(arguments[1])) >= 1 << 64:
        raise CommandError("ERR invalid cursor")
    count, given = SCAN_COUNT, {}
    for word, raw in each_option(arguments[2:], (), ("MATCH", "COUNT", "TYPE")):
        given[word] = raw
        if word == "COUNT" and (count := integer_of(raw)) < 1:
            raise CommandError(SYNTAX_ERROR)
    pattern = Pattern(given.get("MATCH", b"*"))
    if word_of(given.get("TYPE", b"string")) != "STRING":
        return array([text("0"), array([])])
    client.start_job(find_some(client.view, cursor, pattern, min(count, SCAN_COUNT_MAX)))
    return None


@command("dbsize", 1, READ)
def dbsize(client: RespConnection, arguments: list[bytes]) -> bytes:
    """DBSIZE: how many keys there are."""
    return integer(client.view.count())


@command("randomkey", 1, READ)
def randomkey(client: RespConnection, arguments: list[bytes]) -> bytes:
    """RANDOMKEY: any key."""
    key = client.view.any_key()
    return NULLS[client.protocol] if key is None else text(key)


# --- writing values ---

_EXPIRY_OPTIONS = ("EX", "PX", "EXAT", "PXAT")

# Stands for every expiry time that has already passed when its command begins; 0 would mean "never".
_PAST = 1


def _unit_ms(word: str) -> int:
    """The unit of a command or option about expiry: those in milliseconds begin with a P."""
    return 1 if word.startswith("P") else 1000


def timestamp_of(
    raw: bytes, word: str, name: bytes, clock: Callable[[], int] = now_ms, *, positive: bool = True
) -> int:
    """Convert `raw` to a timestamp in ms, by the unit of the option or command `word`. Raises `CommandError`."""
    number = integer_of(raw)
    given_ms, current_ms = number * _unit_ms(word), clock()
    timestamp = given_ms + (0 if word.endswith("AT") else current_ms)
    if (positive and number <= 0) or given_ms < INTEGER_MIN or timestamp > INTEGER_MAX:
        raise CommandError(f"ERR invalid expire time in '{word_of(name).lower()}' command")
    return timestamp if timestamp > current_ms else _PAST


def _with_expiry(stored: StoredValue, expires_ms: int) -> StoredValue | None:
    """The same value with another expiry time (0: none). A time in the past deletes it."""
    return None if expires_ms == _PAST else stored._replace(expires_ms=expires_ms)


def _old(client: RespConnection, stored: StoredValue | None) -> bytes:
    return NULLS[client.protocol] if stored is None else bulk(stored.value)


@command("set", -3, WRITE, ONE_KEY)
def set_(client: RespConnection, arguments: list[bytes]) -> Changes | Steps:
    """SET key value [NX | XX | IFEQ value] [GET] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]: sets a value."""
    key, value = key_of(arguments[1]), limited(client, arguments[2])
    if len(arguments) == 3:
        return (Change(_PUT, key, value),)
    options = options_of(arguments[3:], ("NX", "XX", "GET", "KEEPTTL"), ("IFEQ", *_EXPIRY_OPTIONS))
    given = dict(options)
    timed = [word for word in _EXPIRY_OPTIONS if word in given]
    # Unlike NX and XX, IFEQ may not be repeated.
    conditions = ("NX" in given) + ("XX" in given) + [word for word, _ in options].count("IFEQ")
    if len(timed) + ("KEEPTTL" in given) > 1 or conditions > 1:
        raise CommandError(SYNTAX_ERROR)
    expires_ms = timestamp_of(given[timed[0]], timed[0], arguments[0], client.view.now_ms) if timed else 0
    if len(given) == len(timed):
        return (Change(_PUT, key, value, Encoding.RAW, expires_ms),)

    def step(stored: StoredValue | None) -> tuple[bytes, StoredValue | None]:
        if (
            ("NX" in given and stored is not None)
            or ("XX" in given and stored is None)
            or ("IFEQ" in given and (stored is None or stored.value != given["IFEQ"]))
        ):
            return _old(client, stored) if "GET" in given else NULLS[client.protocol], stored
        until_ms = stored.expires_ms if "KEEPTTL" in given and stored is not None else expires_ms
        return _old(client, stored) if "GET" in given else OK, StoredValue(value, Encoding.RAW, until_ms)

    return Steps([key], step)


@command("setex psetex", 4, WRITE, ONE_KEY)
def setex(client: RespConnection, arguments: list[bytes]) -> Changes:
    """[P]SETEX key time value: sets a value that expires after some seconds or milliseconds."""
    expires_ms = timestamp_of(arguments[2], word_of(arguments[0]), arguments[0], client.view.now_ms)
    return (Change(_PUT, key_of(arguments[1]), limited(client, arguments[3]), Encoding.RAW, expires_ms),)


@command("mset", -3, WRITE, PAIRS)
def mset(client: RespConnection, arguments: list[bytes]) -> Changes:
    """MSET key value [key value ...]: sets several keys, all or none; of a key given twice the last value counts."""
    return tuple([Change(_PUT, key, value) for key, value in _pairs(client, arguments).items()])


@command("msetnx", -3, WRITE, PAIRS)
def msetnx(client: RespConnection, arguments: list[bytes]) -> Atomic:
    """MSETNX key value [key value ...]: sets several keys if none of them has a value."""
    wanted = _pairs(client, arguments)

    def work(draft: Draft) -> bytes:
        if any(draft.find(key) is not None for key in wanted):
            return ZERO
        for key, value in wanted.items():
            draft.put(key, StoredValue(value))
        return ONE

    return Atomic(list(wanted), work)


def _pairs(client: RespConnection, arguments: list[bytes]) -> dict[str, bytes]:
    if len(arguments) % 2 == 0:
        raise CommandError(f"ERR wrong number of arguments for '{word_of(arguments[0]).lower()}' command")
    pairs = zip(arguments[1::2], arguments[2::2], strict=True)
    wanted = {key_of(raw): limited(client, value) for raw, value in pairs}
    check_batch(client, len(wanted), sum(map(len, arguments)))
    return wanted


@command("setnx", 3, WRITE, ONE_KEY)
def setnx(client: RespConnection, arguments: list[bytes]) -> Steps:
    """SETNX key value: sets the value of a key that has none."""
    after = StoredValue(limited(client, arguments[2]))
    return Steps([key_of(arguments[1])], lambda stored: (ONE, after) if stored is None else (ZERO, stored))


@command("getset", 3, WRITE, ONE_KEY)
def getset(client: RespConnection, arguments: list[bytes]) -> Steps:
    """GETSET key value: sets a value and returns the one before."""
    after = StoredValue(limited(client, arguments[2]))
    return Steps([key_of(arguments[1])], lambda stored: (_old(client, stored), after))


@command("getdel", 2, WRITE, ONE_KEY)
def getdel(client: RespConnection, arguments: list[bytes]) -> Steps:
    """GETDEL key: deletes a key and returns its value."""
    return Steps([key_to_find(arguments[1])], lambda stored: (_old(client, stored), None))


@command("del unlink", -2, WRITE, ALL_KEYS)
def delete(client: RespConnection, arguments: list[bytes]) -> Steps:
    """DEL key [key ...]: deletes keys; UNLINK is the same."""
    return Steps(list(map(key_to_find, arguments[1:])), lambda stored: (ZERO, None) if stored is None else (ONE, None))


@command("delifeq", 3, WRITE, ONE_KEY)
def delifeq(client: RespConnection, arguments: list[bytes]) -> Steps:
    """DELIFEQ key value: deletes a key if this is its value."""
    return Steps(
        [key_to_find(arguments[1])],
        lambda stored: (ONE, None) if stored is not None and stored.value == arguments[2] else (ZERO, stored),
    )


@command("append", 3, WRITE, ONE_KEY)
def append(client: RespConnection, arguments: list[bytes]) -> Steps:
    """APPEND key value: adds to the end of a value."""

    def step(stored: StoredValue | None) -> tuple[bytes, StoredValue | None]:
        before = stored or StoredValue(b"")
        try:
            value = limited(client, before.value + arguments[2])
        except CommandError as failed:
            return error(str(failed)), stored
        return integer(len(value)), StoredValue(value, Encoding.RAW, before.expires_ms)

    return Steps([key_of(arguments[1])], step)


@command("setrange", 4, WRITE, ONE_KEY)
def setrange(client: RespConnection, arguments: list[bytes]) -> Steps:
    """SETRANGE key offset value: overwrites a part of a value, which is padded with zero bytes if it is too short."""
    offset, part = integer_of(arguments[2]), arguments[3]
    if offset < 0:
        raise CommandError("ERR offset is out of range")
    if part and offset + len(part) > client.value_limit:
        raise CommandError(TOO_LONG)

    def step(stored: StoredValue | None) -> tuple[bytes, StoredValue | None]:
        before = stored or StoredValue(b"")
        if not part:
            return integer(len(before.value)), stored
        value = before.value[:offset].ljust(offset, b"\0") + part + before.value[offset + len(part) :]
        return integer(len(value)), StoredValue(value, Encoding.RAW, before.expires_ms)

    return Steps([key_of(arguments[1])], step)


@command("rename renamenx", 3, WRITE, TWO_KEYS)
def rename(client: RespConnection, arguments: list[bytes]) -> Atomic:
    """RENAME key newkey: moves a value with its TTL. RENAMENX: only if newkey has no value."""
    source, target, replaces = key_to_find(arguments[1]), key_of(arguments[2]), word_of(arguments[0]) == "RENAME"

    def work(draft: Draft) -> bytes:
        if (stored := draft.get(source)) is None:
            raise CommandError("ERR no such key")
        if not replaces and draft.find(target) is not None:
            return ZERO
        if source != target:
            draft.put(source, None)
            draft.put(target, stored)
        return OK if replaces else ONE

    return Atomic([source, target], work)


@command("copy", -3, WRITE, TWO_KEYS)
def copy(client: RespConnection, arguments: list[bytes]) -> Atomic:
    """COPY source destination [DB 0] [REPLACE]: copies a value with its TTL."""
    replaces = False
    for word, raw in each_option(arguments[3:], ("REPLACE",), ("DB",)):
        if word == "DB":
            _check_database(raw)
        else:
            replaces = True
    if arguments[1] == arguments[2]:
        raise CommandError("ERR source and destination objects are the same")
    source, target = key_to_find(arguments[1]), key_of(arguments[2])

    def work(draft: Draft) -> bytes:
        stored = draft.get(source)
        if stored is None or (not replaces and draft.find(target) is not None):
            return ZERO
        draft.put(target, stored)
        return ONE

    return Atomic([source, target], work)


@command("flushall flushdb", -1, WRITE)
def flushall(client: RespConnection, arguments: list[bytes]) -> FlushAll:
    """FLUSHALL [SYNC | ASYNC]: deletes all keys; FLUSHDB is the same."""
    if len(options_of(arguments[1:], ("SYNC", "ASYNC"), ())) > 1:
        raise CommandError(SYNTAX_ERROR)
    return FlushAll()


# --- counters ---


@command("incr decr", 2, WRITE, ONE_KEY)
@command("incrby decrby", 3, WRITE, ONE_KEY)
def incr(client: RespConnection, arguments: list[bytes]) -> Steps:
    """INCR key, INCRBY key number: adds a whole number. DECR and DECRBY subtract it."""
    amount = integer_of(arguments[2]) if len(arguments) == 3 else 1
    if arguments[0].lower().startswith(b"decr"):
        if amount == INTEGER_MIN:
            raise CommandError("ERR decrement would overflow")
        amount = -amount

    def step(stored: StoredValue | None) -> tuple[bytes, StoredValue | None]:
        before = stored or StoredValue(b"0")
        try:
            number = integer_of(before.value) + amount
        except CommandError as failed:
            return error(str(failed)), stored
        if not INTEGER_MIN <= number <= INTEGER_MAX:
            return error("ERR increment or decrement would overflow"), stored
        # A number that was written as JSON stays one.
        return integer(number), StoredValue(b"%d" % number, before.encoding, before.expires_ms)

    return Steps([key_of(arguments[1])], step)


@command("incrbyfloat", 3, WRITE, ONE_KEY)
def incrbyfloat(client: RespConnection, arguments: list[bytes]) -> Steps:
    """INCRBYFLOAT key number: adds a decimal number."""
    amount = parse_float(arguments[2])

    def step(stored: StoredValue | None) -> tuple[bytes, StoredValue | None]:
        before = stored or StoredValue(b"0")
        try:
            value = limited(client, add_floats(parse_float(before.value), amount))
        except CommandError as failed:
            return error(str(failed)), stored
        return bulk(value), before._replace(value=value)

    return Steps([key_of(arguments[1])], step)


# --- TTLs ---


@command("expire pexpire expireat pexpireat", -3, WRITE, ONE_KEY)
def expire(client: RespConnection, arguments: list[bytes]) -> Steps:
    """[P]EXPIRE key time [NX | XX | GT | LT]: a value expires after this time. [P]EXPIREAT: at this time since 1970."""
    given = set(map(word_of, arguments[3:]))
    for raw in arguments[3:]:
        if word_of(raw) not in ("NX", "XX", "GT", "LT"):
            raise CommandError(f"ERR Unsupported option {_printable(raw)}")
    if "NX" in given and len(given) > 1:
        raise CommandError("ERR NX and XX, GT or LT options at the same time are not compatible")
    if {"GT", "LT"} <= given:
        raise CommandError("ERR GT and LT options at the same time are not compatible")
    timestamp = timestamp_of(arguments[2], word_of(arguments[0]), arguments[0], client.view.now_ms, positive=False)

    def step(stored: StoredValue | None) -> tuple[bytes, StoredValue | None]:
        if stored is None:
            return ZERO, None
        before = stored.expires_ms
        refused = (
            ("NX" in given and before)
            or ("XX" in given and not before)
            or ("GT" in given and (not before or timestamp <= before))
            or ("LT" in given and before and timestamp >= before)
        )
        return (ZERO, stored) if refused else (ONE, _with_expiry(stored, timestamp))

    return Steps([key_to_find(arguments[1])], step)


@command("persist", 2, WRITE, ONE_KEY)
def persist(client: RespConnection, arguments: list[bytes]) -> Steps:
    """PERSIST key: removes the TTL of a key."""

    def step(stored: StoredValue | None) -> tuple[bytes, StoredValue | None]:
        return (ZERO, stored) if stored is None or not stored.expires_ms else (ONE, stored._replace(expires_ms=0))

    return Steps([key_to_find(arguments[1])], step)


@command("getex", -2, WRITE, ONE_KEY)
def getex(client: RespConnection, arguments: list[bytes]) -> Steps:
    """GETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST]: returns a value and sets when it expires."""
    given = dict(options_of(arguments[2:], ("PERSIST",), _EXPIRY_OPTIONS))
    if len(given) > 1:
        raise CommandError(SYNTAX_ERROR)
    timestamps = [
        0 if word == "PERSIST" else timestamp_of(raw, word, arguments[0], client.view.now_ms)
        for word, raw in given.items()
    ]

    def step(stored: StoredValue | None) -> tuple[bytes, StoredValue | None]:
        if stored is None or not timestamps or not (timestamps[0] or stored.expires_ms):
            return _old(client, stored), stored
        return bulk(stored.value), _with_expiry(stored, timestamps[0])

    return Steps([key_to_find(arguments[1])], step)


# --- transactions ---

# These are slow, defer their reply or need an entry of their own, and a transaction runs without interruption.
NOT_IN_MULTI = frozenset(
    {
        "wait",
        "waitaof",
        "keys",
        "scan",
        "info",
        "client",
        "command",
        "config",
        "sentinel",
        "cluster",
        "replconf",
        "psync",
        "sync",
    }
    | {"subscribe", "psubscribe", "unsubscribe", "punsubscribe", "flushall", "flushdb"}
)
# These run immediately between MULTI and EXEC.
NOT_QUEUED = frozenset({"multi", "exec", "discard", "watch", "quit", "reset"})


# MULTI, EXEC and DISCARD are allowed without authentication; otherwise the commands after a refused MULTI would run
# outside a transaction.
@command("multi", 1, PUBLIC)
def multi(client: RespConnection, arguments: list[bytes]) -> bytes:
    """MULTI: queues the commands that come until EXEC."""
    if client.transaction.begun:
        raise CommandError("ERR MULTI calls can not be nested")
    client.transaction.begun = True
    return OK


@command("exec", 1, PUBLIC)
def execute(client: RespConnection, arguments: list[bytes]) -> None:
    """EXEC: runs the queued commands, all or none."""
    if not client.transaction.begun:
        raise CommandError("ERR EXEC without MULTI")
    if client.transaction.failed:
        client.discard()
        raise CommandError("EXECABORT Transaction discarded because of previous errors.")
    client.execute()


@command("discard", 1, PUBLIC)
def discard(client: RespConnection, arguments: list[bytes]) -> bytes:
    """DISCARD: drops the queued commands and unwatches all keys."""
    if not client.transaction.begun:
        raise CommandError("ERR DISCARD without MULTI")
    client.discard()
    return OK


@command("watch", -2, READ, ALL_KEYS)
def watch(client: RespConnection, arguments: list[bytes]) -> bytes:
    """WATCH key [key ...]: EXEC does nothing if one of these keys is written before."""
    if client.transaction.begun:
        raise CommandError("ERR WATCH inside MULTI is not allowed")
    buffered_bytes = client.transaction.buffered_bytes
    try:
        for raw_key in arguments[1:]:
            client.transaction.watch(raw_key, client.view, client.server.settings.batch_limit_bytes)
    finally:
        client.server.track_buffered(client.transaction.buffered_bytes - buffered_bytes)
    return OK


@command("unwatch", 1, READ)
def unwatch(client: RespConnection, arguments: list[bytes]) -> bytes:
    """UNWATCH: unwatches all keys."""
    client.discard()
    return OK


# --- scripts ---

_IN_SCRIPTS_WITHOUT_KEYS = frozenset({"dbsize", "echo", "keys", "ping", "randomkey", "select", "time"})


@command("eval evalsha eval_ro evalsha_ro", -3, READ)
def eval_(client: RespConnection, arguments: list[bytes]) -> Atomic:
    """EVAL script numkeys [key ...] [arg ...]: runs a Lua script atomically. EVALSHA: by its SHA-1. _RO: read-only."""
    word, count = word_of(arguments[0]), integer_of(arguments[2])
    if count > len(arguments) - 3:
        raise CommandError("ERR Number of keys can't be greater than number of args")
    if count < 0:
        raise CommandError("ERR Number of keys can't be negative")
    keys, args = arguments[3 : 3 + count], arguments[3 + count :]
    work = partial(
        client.server.scripts.evaluate, arguments[1], keys, args, is_sha="SHA" in word, is_read_only="_RO" in word
    )
    return Atomic(list(map(key_to_find, keys)), work)


@command("script|load", 3, READ)
def script_load(client: RespConnection, arguments: list[bytes]) -> Atomic:
    """SCRIPT LOAD script: keeps a script on this node for EVALSHA, and returns its SHA-1."""
    return Atomic([], lambda draft: bulk(client.server.scripts.load(arguments[2], draft)))


@command("script|exists", -3, READ)
def script_exists(client: RespConnection, arguments: list[bytes]) -> bytes:
    """SCRIPT EXISTS sha1 [sha1 ...]: whether this node has these scripts."""
    return array([integer(sha in client.server.scripts) for sha in arguments[2:]])


@command("script|flush", -2, READ)
def script_flush(client: RespConnection, arguments: list[bytes]) -> bytes:
    """SCRIPT FLUSH [SYNC | ASYNC]: drops the scripts of this node."""
    if client.role < WRITE:
        raise CommandError("NOPERM this user has no permissions to run the 'script|flush' command")
    if [word_of(raw) for raw in arguments[2:]] not in ([], ["SYNC"], ["ASYNC"]):
        raise CommandError("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
    client.server.scripts.flush()
    return OK


@command("script|kill", 2, READ)
def script_kill(client: RespConnection, arguments: list[bytes]) -> bytes:
    """SCRIPT KILL: an error, because a script ends by itself before any other command runs."""
    raise CommandError("NOTBUSY No scripts in execution right now.")


# --- replication ---


@command("wait", 3, READ)
def wait(client: RespConnection, arguments: list[bytes]) -> None:
    """WAIT numreplicas timeout: waits until this number of followers has all that this client has written."""
    _wait(client, arguments, integer_of(arguments[1]), integer)


@command("waitaof", 4, READ)
def waitaof(client: RespConnection, arguments: list[bytes]) -> None:
    """WAITAOF numlocal numreplicas timeout: as WAIT, because followers acknowledge only what is on their disks."""
    local, on_disk = integer_between(arguments[1], 0, 1), not client.node.settings.memory
    not_positive = "ERR value is out of range, must be positive"
    if (needed := integer_of(arguments[2], not_positive)) < 0:
        raise CommandError(not_positive)
    if local and not on_disk:
        raise CommandError("ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.")
    _wait(client, arguments, needed, lambda count: array([integer(on_disk), integer(count)]))


def _wait(client: RespConnection, arguments: list[bytes], needed: int, reply: Callable[[int], bytes]) -> None:
    timeout_ms = integer_of(arguments[-1], "ERR timeout is not an integer or out of range")
    if timeout_ms < 0:
        raise CommandError("ERR timeout is negative")
    if client.node.replica.leadership is None:
        name = word_of(arguments[0])
        raise CommandError(f"ERR {name} cannot be used with replica instances. {read_only(client.node)}")
    if not client.node.replica.serving:
        raise CommandError(LOADING)
    client.wait_for_followers(needed, timeout_ms, reply)


@command("replconf", -1, READ)
def replconf(client: RespConnection, arguments: list[bytes]) -> bytes:
    """REPLCONF option value [option value ...]: sets the options of a PSYNC replica."""
    if len(arguments) % 2 == 0:
        raise CommandError(SYNTAX_ERROR)
    for option, value in zip(arguments[1::2], arguments[2::2], strict=True):
        match word_of(option):
            case "ACK":
                if client.psync_replica is not None:
                    client.psync_replica.has_loaded.set()
                return b""
            case "GETACK":  # Only a primary may send this; Redis replies to no one else.
                return b""
            case "CAPA":
                client.supports_eof |= word_of(value) == "EOF"
            case "RDB-ONLY":
                client.rdb_only = bool(integer_between(value, 0, 1))
            case "RDB-FILTER-ONLY" if not value:
                client.rdb_without_keys = True
            case "RDB-FILTER-ONLY":
                raise CommandError(f"ERR Unsupported rdb-filter-only option: {_printable(value)}")
            case "RDB-NO-COMPRESS" | "RDB-NO-CHECKSUM":  # The file never has either.
                integer_between(value, 0, 1)
            case "LISTENING-PORT":
                integer_of(value)
            case "IP-ADDRESS" | "VERSION":  # These and the port describe the replica, and need no action.
                pass
            case _:
                raise CommandError(f"ERR Unrecognized REPLCONF option: {_printable(option)}")
    return OK


@command("sync", 1, READ)
@command("psync", 3, READ)
def psync(client: RespConnection, arguments: list[bytes]) -> None:
    """PSYNC replid offset, or SYNC: starts a full resynchronization, as REPLICAOF on another server does."""
    if not client.supports_eof:
        raise CommandError("ERR replication from this node requires REPLCONF CAPA EOF")
    if client.psync_replica is not None:
        raise CommandError("ERR this connection is already a replica")
    if client.node.exclusion.verdict:
        raise CommandError(shut_out(client.node))
    # After a LOADING error the replica retries by itself, and keeps its data until then.
    if not client.node.replica.may_vote or client.node.is_loading:
        raise CommandError("LOADING this node has not caught up with the leader yet: try again later")
    replicas = [each.psync_replica for each in client.server.connections.values()]
    if sum([each is not None and each.holds_table for each in replicas]) >= MAX_FULL_SYNCS:
        raise CommandError(
            f"LOADING {MAX_FULL_SYNCS} other replicas are in a full sync with this node: try again later"
        )
    client.psync_replica = PsyncReplica(client, with_offset=len(arguments) == 3)


@command("role", 1, READ)
def role(client: RespConnection, arguments: list[bytes]) -> bytes:
    """ROLE: the replication role of this node, with its leader or followers."""
    return info.role(client.node)


@command("sentinel", -2, READ)
def sentinel_(client: RespConnection, arguments: list[bytes]) -> bytes | None:
    """SENTINEL GET-MASTER-ADDR-BY-NAME, MASTER, REPLICAS, SENTINELS or CKQUORUM name, MASTERS or MYID: who leads."""
    word, given = word_of(arguments[1]), arguments[2:]
    if word == "MYID" and not given:
        return text(client.node.replica.node_id)
    if word == "MASTERS" and not given:
        return sentinel.query(client, sentinel.masters)
    if word == "HELP" and not given:
        return strings([COMMANDS[b"sentinel"].summary])
    if word not in sentinel.ABOUT_MASTER or len(given) != 1:
        raise CommandError(
            f"ERR unknown subcommand or wrong number of arguments for '{_printable(arguments[1])}'. Try SENTINEL HELP."
        )
    if given[0] == sentinel.MASTER.encode():
        return sentinel.query(client, sentinel.ABOUT_MASTER[word])
    if word == "GET-MASTER-ADDR-BY-NAME":
        return NO_LIST[client.protocol]
    raise CommandError(f"ERR No such master with that name: here it is {sentinel.MASTER}")


@command("cluster", -2, READ)
def cluster(client: RespConnection, arguments: list[bytes]) -> bytes:
    """CLUSTER: refused, because keys are not sharded."""
    # Redis's exact text: cluster clients match on it.
    raise CommandError("ERR This instance has cluster support disabled")


@command("readonly readwrite", 1, READ)
def readonly(client: RespConnection, arguments: list[bytes]) -> bytes:
    """READONLY, READWRITE: no-ops. Tools send them before they read from a replica."""
    return OK


@command("subscribe psubscribe", -2, READ)
def subscribe(client: RespConnection, arguments: list[bytes]) -> bytes:
    """SUBSCRIBE channel [channel ...], PSUBSCRIBE pattern [pattern ...]: subscribes to Sentinel events."""
    return sentinel.subscribe(client, arguments[0].lower(), arguments[1:])


@command("unsubscribe punsubscribe", -1, READ)
def unsubscribe(client: RespConnection, arguments: list[bytes]) -> bytes:
    """UNSUBSCRIBE [channel ...], PUNSUBSCRIBE [pattern ...]: ends subscriptions."""
    return sentinel.unsubscribe(client, arguments[0].lower(), arguments[1:])


# --- connections ---


@command("ping", -1, READ)
def ping(client: RespConnection, arguments: list[bytes]) -> bytes:
    """PING [message]: returns PONG, or the message."""
    if len(arguments) > 2:
        raise CommandError("ERR wrong number of arguments for 'ping' command")
    if client.in_subscriber_mode:
        return array([text("pong"), bulk(b"".join(arguments[1:]))])
    return b"+PONG\r\n" if len(arguments) == 1 else bulk(arguments[1])


@command("echo", 2, READ)
def echo(client: RespConnection, arguments: list[bytes]) -> bytes:
    """ECHO message: returns the message."""
    return bulk(arguments[1])


@command("select", 2, READ)
def select(client: RespConnection, arguments: list[bytes]) -> bytes:
    """SELECT 0: chooses the only database."""
    _check_database(arguments[1])
    return OK


def _check_database(raw: bytes) -> None:
    if integer_between(raw, -(1 << 31), (1 << 31) - 1) != 0:
        raise CommandError("ERR DB index is out of range")


@command("quit", -1, PUBLIC)
def quit_(client: RespConnection, arguments: list[bytes]) -> bytes:
    """QUIT: closes the connection."""
    client.closing = True
    return OK


@command("reset", 1, PUBLIC)
def reset(client: RespConnection, arguments: list[bytes]) -> bytes:
    """RESET: resets the connection's state."""
    client.reset()
    return b"+RESET\r\n"


@command("auth", -2, PUBLIC)
def auth(client: RespConnection, arguments: list[bytes]) -> bytes:
    """AUTH [user] token: authenticates the connection."""
    if len(arguments) > 3:
        raise CommandError(SYNTAX_ERROR)
    client.authenticate(arguments[1] if len(arguments) == 3 else None, arguments[-1])
    return OK


@command("hello", -1, PUBLIC)
def hello(client: RespConnection, arguments: list[bytes]) -> bytes:
    """HELLO [version [AUTH user token] [SETNAME name]]: selects the protocol version."""
    version, name = client.protocol, client.name
    if len(arguments) > 1:
        version = integer_of(arguments[1], "ERR Protocol version is not an integer or out of range")
        if version not in (2, 3):
            raise CommandError("NOPROTO unsupported protocol version")
    options, credentials = arguments[2:], None
    while options:
        option = options.pop(0)
        word = word_of(option)
        if word == "AUTH" and len(options) > 1:
            credentials = options.pop(0), options.pop(0)
        elif word == "SETNAME" and options:
            name = _client_word(options.pop(0), "Client names")
        else:
            raise CommandError(f"ERR Syntax error in HELLO option '{_printable(option)}'")
    if credentials is not None:
        client.authenticate(*credentials)
    if client.role == PUBLIC:
        raise CommandError(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH "
            "<user> <pass> option can be used to authenticate the client and select the RESP protocol version at the "
            "same time"
        )
    client.protocol, client.name = version, name
    fields = {
        "server": text("redis"),
        "version": text(info.REDIS_VERSION),
        "proto": integer(version),
        "id": integer(client.id),
        "mode": text("standalone"),
        "role": text("master" if client.node.role == "leader" else "replica"),
        "modules": array([]),
    }
    return mapping(version, fields)


@command("client|id", 2, READ)
def client_id(client: RespConnection, arguments: list[bytes]) -> bytes:
    """CLIENT ID: the id of this connection."""
    return integer(client.id)


@command("client|info", 2, READ)
def client_info(client: RespConnection, arguments: list[bytes]) -> bytes:
    """CLIENT INFO: describes this connection."""
    return page(client.protocol, client.describe())


# The flag in CLIENT LIST of each type of client. No connection is to a primary: nodes replicate on another port.
CLIENT_TYPES = {"NORMAL": "N", "PUBSUB": "P", "REPLICA": "S", "SLAVE": "S", "MASTER": "M", "PRIMARY": "M"}


@command("client|list", -2, READ)
def client_list(client: RespConnection, arguments: list[bytes]) -> bytes:
    """CLIENT LIST [TYPE NORMAL | PUBSUB | REPLICA | MASTER] or [ID id [id ...]]: describes connections."""
    connections = client.server.connections
    word, given = word_of(b"".join(arguments[2:3])), arguments[3:]
    if len(arguments) == 2:
        listed = list(connections.values())
    elif word == "TYPE" and len(given) == 1:
        if (flag := CLIENT_TYPES.get(word_of(given[0]))) is None:
            raise CommandError(f"ERR Unknown client type '{_printable(given[0])}'")
        listed = [each for each in connections.values() if each.type_flag == flag]
    elif word == "ID" and given:
        ids = dict.fromkeys([integer_of(raw, "ERR Invalid client ID") for raw in given])
        listed = [connections[number] for number in ids if number in connections]
    else:
        raise CommandError(SYNTAX_ERROR)
    return page(client.protocol, "".join([each.describe() for each in listed]))


@command("client|getname", 2, READ)
def client_getname(client: RespConnection, arguments: list[bytes]) -> bytes:
    """CLIENT GETNAME: the name of this connection."""
    return text(client.name) if client.name else NULLS[client.protocol]


@command("client|setname", 3, READ)
def client_setname(client: RespConnection, arguments: list[bytes]) -> bytes:
    """CLIENT SETNAME name: names this connection."""
    client.name = _client_word(arguments[2], "Client names")
    return OK


@command("client|setinfo", 4, READ)
def client_setinfo(client: RespConnection, arguments: list[bytes]) -> bytes:
    """CLIENT SETINFO LIB-NAME | LIB-VER text: names the client library."""
    option = word_of(arguments[2])
    if option not in client.library:
        raise CommandError(f"ERR Unrecognized option '{_printable(arguments[2])}'")
    client.library[option] = _client_word(arguments[3], _printable(arguments[2]))
    return OK


@command("client|no-evict client|no-touch", 3, READ)
def client_no_evict(client: RespConnection, arguments: list[bytes]) -> bytes:
    """CLIENT NO-EVICT | NO-TOUCH ON | OFF: no-ops, because there is no eviction policy."""
    options_of(arguments[2:], ("ON", "OFF"), ())
    return OK


@command("client|reply", 3, READ)
def client_reply(client: RespConnection, arguments: list[bytes]) -> bytes:
    """CLIENT REPLY ON: a no-op; OFF and SKIP are refused."""
    if "ON" not in dict(options_of(arguments[2:], ("ON", "OFF", "SKIP"), ())):
        raise CommandError("ERR replies cannot be turned off: CLIENT REPLY accepts only ON")
    return OK


def _client_word(raw: bytes, what: str) -> str:
    if any(not ord("!") <= byte <= ord("~") for byte in raw):
        raise CommandError(f"ERR {what} cannot contain spaces, newlines or special characters.")
    return raw.decode("ascii")


# --- the node ---


@command("info", -1, READ)
def info_(client: RespConnection, arguments: list[bytes]) -> bytes:
    """INFO [section ...]: about the node."""
    return page(client.protocol, info.sections(client.server, {word_of(raw).lower() for raw in arguments[1:]}))


@command("config|get", -3, READ)
def config(client: RespConnection, arguments: list[bytes]) -> bytes:
    """CONFIG GET pattern [pattern ...]: settings, under their Redis names."""
    if sum(map(len, arguments)) + len(arguments) > PATTERN_LIMIT_BYTES:
        raise CommandError(f"ERR the patterns have more than {PATTERN_LIMIT_BYTES} bytes")
    patterns = [Pattern(raw.lower()) for raw in arguments[2:]]
    known = info.redis_settings(client.server)
    wanted = [name for name in known if any(pattern.matches(name.encode()) for pattern in patterns)]
    # A setting that is requested by name is returned in the client's spelling.
    spellings = {_printable(raw.lower()): _printable(raw) for raw in arguments[2:]}
    return mapping(client.protocol, {spellings.get(name, name): text(known[name]) for name in wanted})


@command("time", 1, READ)
def time_(client: RespConnection, arguments: list[bytes]) -> bytes:
    """TIME: the wall clock of the node, in seconds since 1970 and microseconds."""
    seconds, microseconds = divmod(client.view.now_ns() // 1000, 1_000_000)
    return strings([str(seconds), str(microseconds)])


def _named(name: bytes) -> Command | None:
    """The command with this full name."""
    words = name.lower().split(b"|")
    known = COMMANDS.get(words[0])
    found = None if known is None else _subcommand(known, words)
    return found if found is not None and found.full_name.encode() == name.lower() else None


@command("command", -1, READ)
@command("command|info", -2, READ)
def command_info(client: RespConnection, arguments: list[bytes]) -> bytes:
    """COMMAND [INFO [name ...]]: the arity, flags and key positions of commands."""
    wanted = map(_named, arguments[2:] or COMMANDS)
    return array([NULLS[client.protocol] if known is None else _command_entry(client, known) for known in wanted])


@command("command|count", 2, READ)
def command_count(client: RespConnection, arguments: list[bytes]) -> bytes:
    """COMMAND COUNT: the number of commands."""
    return integer(len(COMMANDS))


@command("command|list", -2, READ)
def command_list(client: RespConnection, arguments: list[bytes]) -> bytes:
    """COMMAND LIST [FILTERBY PATTERN pattern | MODULE name]: the names of commands and subcommands."""
    names = [known.full_name for table in (COMMANDS, *SUBCOMMANDS.values()) for known in table.values()]
    match [word_of(raw) for raw in arguments[2:]]:
        case []:
            return strings(names)
        case ["FILTERBY", "PATTERN", _]:
            pattern = Pattern(arguments[4].lower())
            return strings([name for name in names if pattern.matches(name.encode())])
        case ["FILTERBY", "MODULE", _]:
            return array([])
    raise CommandError(SYNTAX_ERROR)


@command("command|getkeys", -3, READ)
def command_getkeys(client: RespConnection, arguments: list[bytes]) -> bytes:
    """COMMAND GETKEYS command [argument ...]: the keys among the arguments of a request."""
    request = arguments[2:]
    known = COMMANDS.get(request[0].lower())
    if known is None or (known := _subcommand(known, request)) is None:
        raise CommandError("ERR Invalid command specified")
    if known.keys == NO_KEY and known.name not in _EVALS:
        raise CommandError("ERR The command has no key arguments")
    if not known.takes(request):
        raise CommandError("ERR Invalid number of arguments specified for command")
    return array([bulk(key) for key in known.keys_in(request)])


@command("command|docs", -2, READ)
def command_docs(client: RespConnection, arguments: list[bytes]) -> bytes:
    """COMMAND DOCS [name ...]: a summary of each command."""
    constant = {"since": text("1.0.0"), "group": text("generic")}
    wanted = filter(None, map(_named, arguments[2:] or COMMANDS))
    docs = {each.full_name: mapping(client.protocol, {"summary": text(each.summary), **constant}) for each in wanted}
    return mapping(client.protocol, docs)


# They read keys without naming any.
_KEYSPACE_READS = frozenset({"keys", "scan", "dbsize", "randomkey", "eval_ro", "evalsha_ro"})


def _command_entry(client: RespConnection, known: Command) -> bytes:
    """The entry of COMMAND INFO. Clients send a command to a replica if it is `readonly`."""
    flags, categories = [], []
    if known.role == WRITE:
        flags, categories = ["write"], ["@write"]
    elif known.name in _KEYSPACE_READS or (known.keys != NO_KEY and known.name != "watch"):
        flags, categories = ["readonly"], ["@read"]
    if known.name in _EVALS:
        flags.append("movablekeys")
    elif known.name not in NOT_IN_MULTI:
        flags.append("fast")
    return array(
        [
            text(known.full_name),
            integer(known.arity),
            statuses(client.protocol, flags),
            *map(integer, known.keys),
            statuses(client.protocol, categories),
            array([]),
            array([]),
            array([_command_entry(client, each) for each in SUBCOMMANDS.get(known.full_name, {}).values()]),
        ]
    )


# For the fast path of `find`.
FAST_COMMANDS = {word: known for word, known in COMMANDS.items() if known.name not in {*SUBCOMMANDS, *_EVALS}}
