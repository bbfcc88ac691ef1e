"""Commands that run and cache Lua scripts. `server/resp/execution/scripts.py` has the cache."""

from functools import partial

from retinue.server.resp.client_state import ClientState
from retinue.server.resp.commands.arguments import integer_of, word_of
from retinue.server.resp.commands.table import READ, WRITE, command, container, counted_keys
from retinue.server.resp.execution.draft import Atomic, Draft
from retinue.server.resp.protocol.replies import OK, CommandError, array, bulk, integer


@command("eval_ro evalsha_ro", -3, READ, movable_keys=counted_keys(2), reads_keyspace=True)
@command("eval evalsha", -3, READ, movable_keys=counted_keys(2), may_write=True)
def eval_(client: ClientState, arguments: list[bytes]) -> Atomic:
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
    return Atomic(list(map(client.view.name_of, keys)), work)


container("script")


@command("script|load", 3, READ)
def script_load(client: ClientState, arguments: list[bytes]) -> Atomic | bytes | None:
    """SCRIPT LOAD script: keeps a script for EVALSHA, and returns its SHA-1."""
    if not isinstance(client.view, Draft):
        return client.server.scripts.load_and_save(client, arguments[2])
    return Atomic([], lambda draft: bulk(client.server.scripts.load(arguments[2], draft)))


@command("script|exists", -3, READ)
def script_exists(client: ClientState, arguments: list[bytes]) -> bytes:
    """SCRIPT EXISTS sha1 [sha1 ...]: whether this node has these scripts."""
    return array([integer(sha in client.server.scripts) for sha in arguments[2:]])


@command("script|flush", -2, READ)
def script_flush(client: ClientState, arguments: list[bytes]) -> bytes:
    """SCRIPT FLUSH [SYNC | ASYNC]: drops all scripts. A follower keeps those that are replicated."""
    if client.role < WRITE:
        raise CommandError("NOPERM this user has no permissions to run the 'script|flush' command")
    if [word_of(raw) for raw in arguments[2:]] not in ([], ["SYNC"], ["ASYNC"]):
        raise CommandError("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
    client.server.scripts.flush()
    return OK


@command("script|kill", 2, READ)
def script_kill(client: ClientState, arguments: list[bytes]) -> bytes:
    """SCRIPT KILL: an error, because a script ends by itself before any other command runs."""
    raise CommandError("NOTBUSY No scripts in execution right now.")
