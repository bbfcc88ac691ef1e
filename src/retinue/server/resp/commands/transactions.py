"""Commands that begin and end a transaction. `server/resp/execution/transactions.py` runs it."""

from retinue.server.resp.client_state import ClientState
from retinue.server.resp.commands.table import ALL_KEYS, PUBLIC, READ, command
from retinue.server.resp.execution.transactions import TransactionState
from retinue.server.resp.protocol.replies import OK, CommandError


# MULTI, EXEC and DISCARD are allowed without authentication; otherwise the commands after a refused MULTI would run
# outside a transaction.
@command("multi", 1, PUBLIC, queued=False)
def multi(client: ClientState, arguments: list[bytes]) -> bytes:
    """MULTI: queues the commands that come until EXEC."""
    if client.transaction.begun:
        raise CommandError("ERR MULTI calls can not be nested")
    client.transaction.begun = True
    return OK


@command("exec", 1, PUBLIC, queued=False)
def execute(client: ClientState, arguments: list[bytes]) -> TransactionState:
    """EXEC: runs the queued commands, all or none."""
    if not client.transaction.begun:
        raise CommandError("ERR EXEC without MULTI")
    if client.transaction.failed:
        client.discard()
        raise CommandError("EXECABORT Transaction discarded because of previous errors.")
    transaction, client.transaction = client.transaction, TransactionState(client.node)
    return transaction


@command("discard", 1, PUBLIC, queued=False)
def discard(client: ClientState, arguments: list[bytes]) -> bytes:
    """DISCARD: drops the queued commands and unwatches all keys."""
    if not client.transaction.begun:
        raise CommandError("ERR DISCARD without MULTI")
    client.discard()
    return OK


@command("watch", -2, READ, ALL_KEYS, queued=False, in_scripts=False, reads_keyspace=False)
def watch(client: ClientState, arguments: list[bytes]) -> bytes:
    """WATCH key [key ...]: EXEC does nothing if one of these keys is written before."""
    if client.transaction.begun:
        raise CommandError("ERR WATCH inside MULTI is not allowed")
    buffered_bytes = client.transaction.buffered_bytes
    try:
        for raw_key in arguments[1:]:
            client.transaction.watch(raw_key, client.view, client.node.limits.transaction_bytes)
    finally:
        client.server.track_buffered(client.transaction.buffered_bytes - buffered_bytes)
    return OK


@command("unwatch", 1, READ)
def unwatch(client: ClientState, arguments: list[bytes]) -> bytes:
    """UNWATCH: unwatches all keys."""
    client.discard()
    return OK
