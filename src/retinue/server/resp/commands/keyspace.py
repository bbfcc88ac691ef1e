"""Commands that find, describe, move and delete keys, whatever their values are."""

from retinue.core.keyspace.collection import HASH, LIST, SET, STREAM, TYPE_NAMES, ZSET
from retinue.server.resp.client_state import ClientState
from retinue.server.resp.commands.arguments import (
    SYNTAX_ERROR,
    database_of,
    each_option,
    integer_of,
    options_of,
    word_of,
)
from retinue.server.resp.commands.table import ALL_KEYS, ONE_KEY, READ, TWO_KEYS, WRITE, command, container
from retinue.server.resp.execution.draft import Atomic, Draft, finish
from retinue.server.resp.execution.edits import copy_of
from retinue.server.resp.execution.writes import FlushAll, ReadModifyWrite
from retinue.server.resp.keys import KEYS_PER_SLICE, Pattern, ReplyTask, count_many, find_all, find_some
from retinue.server.resp.protocol.replies import NULLS, OK, ONE, ZERO, CommandError, array, bulk, integer, status, text


def is_long(client: ClientState, arguments: list[bytes]) -> bool:
    """Whether a read has so many keys that it must run as a task. In a transaction or script it never does."""
    return len(arguments) > 2 * KEYS_PER_SLICE and not isinstance(client.view, Draft)


def start_read(client: ClientState, task: ReplyTask) -> None:
    """Start the task of a long read."""
    next(task)  # The task takes its snapshot now if it can: the state is durable at this point.
    client.start_task(task)


@command("exists touch", -2, READ, ALL_KEYS)
def exists(client: ClientState, arguments: list[bytes]) -> bytes | None:
    """EXISTS key [key ...]: how many of these keys exist, each as often as it is given; TOUCH is the same."""
    if is_long(client, arguments):
        start_read(client, count_many(client.view, arguments[1:]))
        return None
    return integer(sum([client.view.row(raw) is not None for raw in arguments[1:]]))


@command("type", 2, READ, ONE_KEY)
def type_(client: ClientState, arguments: list[bytes]) -> bytes:
    """TYPE key: the type of a value."""
    return status(client.view.type_of(client.view.name_of(arguments[1])))


container("object")

# What Redis calls its representations of large values.
_ENCODINGS = {HASH: "hashtable", SET: "hashtable", ZSET: "skiplist", LIST: "quicklist", STREAM: "stream"}


@command("object|encoding object|refcount object|idletime object|freq", 3, READ, (2, 2, 1))
def object_(client: ClientState, arguments: list[bytes]) -> bytes:
    """OBJECT ENCODING | REFCOUNT | IDLETIME | FREQ key: about the value of a key."""
    word = word_of(arguments[1])
    if (row := client.view.row(arguments[2])) is None:
        return NULLS[client.protocol]
    if word == "FREQ":
        raise CommandError("ERR An LFU maxmemory policy is not selected, access frequency not tracked.")
    return text(_ENCODINGS.get(row.encoding, "raw")) if word == "ENCODING" else integer(word == "REFCOUNT")


# Memory per row beyond key and value: the row, its table slot, and two string headers.
ROW_OVERHEAD_BYTES = 250

container("memory")


@command("memory|usage", -3, READ, (2, 2, 1))
def memory(client: ClientState, arguments: list[bytes]) -> bytes:
    """MEMORY USAGE key [SAMPLES n]: how much memory a key takes."""
    # Sizes are known without sampling, so any valid number gives the same reply.
    if any(integer_of(raw) < 0 for _, raw in each_option(arguments[3:], (), ("SAMPLES",))):
        raise CommandError(SYNTAX_ERROR)
    row = client.view.row(arguments[2])
    if row is None:
        return NULLS[client.protocol]
    return integer(len(arguments[2]) + row.size_bytes + ROW_OVERHEAD_BYTES)


SCAN_COUNT = 10
SCAN_COUNT_MAX = 100_000
SCAN_COUNT_MIN = 256
"""The fewest keys that a page of `SCAN` covers, because starting a page costs as much as about 100 keys do.

A transaction or script keeps its own `COUNT`, because each key of a page counts towards the limits of its step.
"""


def cursor_of(raw: bytes) -> int:
    """Parse a cursor: a number of 64 bits, as in Redis. Raises `CommandError`."""
    if not raw.isdigit() or len(raw) > 20 or (cursor := int(raw)) >= 1 << 64:
        raise CommandError("ERR invalid cursor")
    return cursor


@command("keys", 2, READ, in_scripts=True, reads_keyspace=True)
def keys(client: ClientState, arguments: list[bytes]) -> bytes | None:
    """KEYS pattern: the keys that match a pattern."""
    pattern = Pattern(arguments[1])
    if isinstance(client.view, Draft):
        return array([*map(bulk, client.view.matching(pattern))])
    client.start_task(find_all(client.view, pattern))
    return None


@command("scan", -2, READ, in_scripts=True, reads_keyspace=True)
def scan(client: ClientState, arguments: list[bytes]) -> bytes | None:
    """SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]: the keys, a page at a time."""
    cursor, count, given = cursor_of(arguments[1]), SCAN_COUNT, {}
    for word, raw in each_option(arguments[2:], (), ("MATCH", "COUNT", "TYPE")):
        given[word] = raw
        if word == "COUNT" and (count := integer_of(raw)) < 1:
            raise CommandError(SYNTAX_ERROR)
    pattern = Pattern(given.get("MATCH", b"*"))
    type_name = word_of(given["TYPE"]).lower() if "TYPE" in given else None
    if type_name not in (None, *TYPE_NAMES.values()):
        return array([text("0"), array([])])
    count = min(count, SCAN_COUNT_MAX)
    if isinstance(client.view, Draft):
        return finish(client.view, find_some(client.view, cursor, pattern, count, type_name))
    client.start_task(find_some(client.view, cursor, pattern, max(count, SCAN_COUNT_MIN), type_name))
    return None


@command("dbsize", 1, READ, in_scripts=True, reads_keyspace=True)
def dbsize(client: ClientState, arguments: list[bytes]) -> bytes:
    """DBSIZE: how many keys there are."""
    return integer(client.view.count())


@command("randomkey", 1, READ, in_scripts=True, reads_keyspace=True)
def randomkey(client: ClientState, arguments: list[bytes]) -> bytes:
    """RANDOMKEY: any key."""
    key = client.view.any_key()
    return NULLS[client.protocol] if key is None else bulk(client.view.key_of(key))


@command("del unlink", -2, WRITE, ALL_KEYS)
def delete(client: ClientState, arguments: list[bytes]) -> ReadModifyWrite:
    """DEL key [key ...]: deletes keys; UNLINK is the same."""
    names = list(map(client.view.name_of, arguments[1:]))
    return ReadModifyWrite(names, lambda stored: (ZERO, None) if stored is None else (ONE, None))


@command("delifeq", 3, WRITE, ONE_KEY)
def delifeq(client: ClientState, arguments: list[bytes]) -> ReadModifyWrite:
    """DELIFEQ key value: deletes a key if this is its value."""
    return ReadModifyWrite(
        [client.view.name_of(arguments[1])],
        lambda stored: (ONE, None) if stored is not None and stored.value == arguments[2] else (ZERO, stored),
        needs_string=True,
    )


@command("rename renamenx", 3, WRITE, TWO_KEYS)
def rename(client: ClientState, arguments: list[bytes]) -> Atomic:
    """RENAME key newkey: moves a value with its TTL. RENAMENX: only if newkey has no value."""
    source, target = client.view.name_of(arguments[1]), client.view.name_to_write(arguments[2])
    replaces = word_of(arguments[0]) == "RENAME"

    def work(draft: Draft) -> bytes:
        if (stored := draft.get(source)) is None:
            raise CommandError("ERR no such key")
        if not replaces and draft.find(target) is not None:
            return ZERO
        if source != target:
            draft.put(target, copy_of(draft, stored))
            draft.put(source, None)
        return OK if replaces else ONE

    return Atomic([source, target], work)


@command("copy", -3, WRITE, TWO_KEYS)
def copy(client: ClientState, arguments: list[bytes]) -> Atomic:
    """COPY source destination [DB index] [REPLACE]: copies a value with its TTL."""
    replaces, target_view = False, client.view
    for word, raw in each_option(arguments[3:], ("REPLACE",), ("DB",)):
        if word == "DB":
            target_view = client.server.views[database_of(raw)]
        else:
            replaces = True
    return _copying(client.view.name_of(arguments[1]), target_view.name_to_write(arguments[2]), replaces=replaces)


@command("move", 3, WRITE, ONE_KEY)
def move(client: ClientState, arguments: list[bytes]) -> Atomic:
    """MOVE key index: moves a value with its TTL to another database, unless the key has one there."""
    target = client.server.views[database_of(arguments[2])].name_of(arguments[1])
    return _copying(client.view.name_of(arguments[1]), target, deletes_source=True)


def _copying(source: str, target: str, *, replaces: bool = False, deletes_source: bool = False) -> Atomic:
    if source == target:
        raise CommandError("ERR source and destination objects are the same")

    def work(draft: Draft) -> bytes:
        stored = draft.get(source)
        if stored is None or (not replaces and draft.find(target) is not None):
            return ZERO
        draft.put(target, copy_of(draft, stored))
        if deletes_source:
            draft.put(source, None)
        return ONE

    return Atomic([source, target], work)


@command("flushall flushdb", -1, WRITE, in_multi=False)
def flushall(client: ClientState, arguments: list[bytes]) -> FlushAll:
    """FLUSHALL [SYNC | ASYNC]: deletes all keys. FLUSHDB: those of the selected database."""
    if len(options_of(arguments[1:], ("SYNC", "ASYNC"), ())) > 1:
        raise CommandError(SYNTAX_ERROR)
    if word_of(arguments[0]) == "FLUSHALL":
        return FlushAll()
    client.view.index_if_small()
    return FlushAll(client.view.database)
