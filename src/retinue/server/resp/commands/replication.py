"""Commands that wait for followers, feed a PSYNC replica, and find the leader."""

from collections.abc import Callable

from retinue.server.resp import info
from retinue.server.resp.client_state import ClientState
from retinue.server.resp.commands.arguments import SYNTAX_ERROR, integer_between, integer_of, printable, word_of
from retinue.server.resp.commands.table import COMMANDS, READ, command
from retinue.server.resp.protocol.replies import (
    LOADING,
    NO_LIST,
    OK,
    CommandError,
    array,
    integer,
    read_only,
    shut_out,
    strings,
    text,
)
from retinue.server.resp.replication import sentinel
from retinue.server.resp.replication.psync import MAX_FULL_SYNCS
from retinue.server.resp.unknown_commands import record_unknown


@command("wait", 3, READ, in_multi=False)
def wait(client: ClientState, arguments: list[bytes]) -> None:
    """WAIT numreplicas timeout: waits until this number of followers has all that this client has written."""
    _wait(client, arguments, integer_of(arguments[1]), integer)


@command("waitaof", 4, READ, in_multi=False)
def waitaof(client: ClientState, arguments: list[bytes]) -> None:
    """WAITAOF numlocal numreplicas timeout: as WAIT, because followers acknowledge only what is on their disks."""
    local, on_disk = integer_between(arguments[1], 0, 1), not client.node.settings.memory
    not_positive = "ERR value is out of range, must be positive"
    if (needed := integer_of(arguments[2], not_positive)) < 0:
        raise CommandError(not_positive)
    if local and not on_disk:
        raise CommandError("ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.")
    _wait(client, arguments, needed, lambda count: array([integer(on_disk), integer(count)]))


def _wait(client: ClientState, arguments: list[bytes], needed: int, reply: Callable[[int], bytes]) -> None:
    timeout_ms = integer_of(arguments[-1], "ERR timeout is not an integer or out of range")
    if timeout_ms < 0:
        raise CommandError("ERR timeout is negative")
    if not client.node.cluster.leads:
        name = word_of(arguments[0])
        raise CommandError(f"ERR {name} cannot be used with replica instances. {read_only(client.node)}")
    if not client.node.cluster.serving:
        raise CommandError(LOADING)
    client.wait_for_followers(needed, timeout_ms, reply)


@command("replconf", -1, READ, in_multi=False)
def replconf(client: ClientState, arguments: list[bytes]) -> bytes:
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
                raise CommandError(f"ERR Unsupported rdb-filter-only option: {printable(value)}")
            case "RDB-NO-COMPRESS" | "RDB-NO-CHECKSUM":  # The file never has either.
                integer_between(value, 0, 1)
            case "LISTENING-PORT":
                integer_of(value)
            case "IP-ADDRESS" | "VERSION":  # These and the port describe the replica, and need no action.
                pass
            case _:
                raise CommandError(f"ERR Unrecognized REPLCONF option: {printable(option)}")
    return OK


@command("sync", 1, READ, in_multi=False)
@command("psync", 3, READ, in_multi=False)
def psync(client: ClientState, arguments: list[bytes]) -> None:
    """PSYNC replid offset, or SYNC: starts a full resynchronization, as REPLICAOF on another server does."""
    if not client.supports_eof:
        raise CommandError("ERR replication from this node requires REPLCONF CAPA EOF")
    if client.psync_replica is not None:
        raise CommandError("ERR this connection is already a replica")
    if client.node.exclusion.verdict:
        raise CommandError(shut_out(client.node))
    # After a LOADING error the replica retries by itself, and keeps its data until then.
    if not client.node.cluster.may_vote or client.node.is_loading:
        raise CommandError("LOADING this node has not caught up with the leader yet: try again later")
    replicas = [each.psync_replica for each in client.server.connections.values()]
    if sum([each is not None and each.holds_table for each in replicas]) >= MAX_FULL_SYNCS:
        raise CommandError(
            f"LOADING {MAX_FULL_SYNCS} other replicas are in a full sync with this node: try again later"
        )
    client.start_psync(with_offset=len(arguments) == 3)


@command("role", 1, READ)
def role(client: ClientState, arguments: list[bytes]) -> bytes:
    """ROLE: the replication role of this node, with its leader or followers."""
    return info.role(client.node)


@command("sentinel", -2, READ, in_multi=False)
def sentinel_(client: ClientState, arguments: list[bytes]) -> bytes | None:
    """SENTINEL GET-MASTER-ADDR-BY-NAME, MASTER, REPLICAS, SENTINELS or CKQUORUM name, MASTERS or MYID: who leads."""
    word, given = word_of(arguments[1]), arguments[2:]
    if word == "MYID" and not given:
        return text(client.node.cluster.node_id)
    if word == "MASTERS" and not given:
        return sentinel.query(client, sentinel.masters)
    if word == "HELP" and not given:
        return strings([COMMANDS[b"sentinel"].summary])
    if word not in sentinel.ABOUT_MASTER or len(given) != 1:
        if word not in (*sentinel.ABOUT_MASTER, "MYID", "MASTERS", "HELP"):
            record_unknown(client, arguments[:2])
        raise CommandError(
            f"ERR unknown subcommand or wrong number of arguments for '{printable(arguments[1])}'. Try SENTINEL HELP."
        )
    if given[0] == sentinel.MASTER.encode():
        return sentinel.query(client, sentinel.ABOUT_MASTER[word])
    if word == "GET-MASTER-ADDR-BY-NAME":
        return NO_LIST[client.protocol]
    raise CommandError(f"ERR No such master with that name: here it is {sentinel.MASTER}")


@command("cluster", -2, READ, in_multi=False)
def cluster(client: ClientState, arguments: list[bytes]) -> bytes:
    """CLUSTER: refused, because keys are not sharded."""
    # Redis's exact text: cluster clients match on it.
    raise CommandError("ERR This instance has cluster support disabled")


@command("readonly readwrite", 1, READ)
def readonly(client: ClientState, arguments: list[bytes]) -> bytes:
    """READONLY, READWRITE: no-ops. Tools send them before they read from a replica."""
    return OK
