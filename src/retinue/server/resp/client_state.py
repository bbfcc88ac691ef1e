"""All that a command may use of its client. `connections/` adds the buffers, the order of replies and backpressure."""

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING

from retinue.node.limits import StepLimits
from retinue.plumbing import clock
from retinue.server.resp.execution.transactions import TransactionState
from retinue.server.resp.pubsub import Subscriptions
from retinue.tokens import Role

if TYPE_CHECKING:
    from collections.abc import Callable

    from retinue.node.node import Node
    from retinue.server.resp.connections.slots import Slot
    from retinue.server.resp.keys import ReplyTask, View
    from retinue.server.resp.replication.psync import PsyncReplica
    from retinue.server.resp.server import RespServer
    from retinue.server.resp.slowlog import SlowLog

# redis-py 5 cannot parse CLIENT INFO without these fields, which are not tracked here.
_UNTRACKED = "idle=0 ssub=0 qbuf=0 qbuf-free=0 argv-mem=0 multi-mem=0 obl=0 oll=0 omem=0 tot-mem=0 events=r"


class ClientState(ABC):
    """The state of one Redis client. It is the base class of the connection, so that no request pays for a lookup."""

    __slots__ = (
        "address",
        "connected_at_s",
        "has_failed_write",
        "id",
        "last_command",
        "library",
        "limits",
        "local_address",
        "name",
        "negotiated_protocol",
        "node",
        "protocol",
        "psync_replica",
        "rdb_only",
        "rdb_without_keys",
        "reset_at_s",
        "role",
        "server",
        "slowlog",
        "subscriptions",
        "supports_eof",
        "token",
        "transaction",
        "view",
        "written_version",
    )

    server: RespServer
    """The server that accepted the connection."""
    node: Node
    """The node that runs the commands."""
    view: View
    """The selected database as reads see it. While a transaction runs, this includes its own changes."""
    limits: StepLimits
    """The node's limits on a value and a step."""
    slowlog: SlowLog
    """The server's slow log."""
    id: int
    """The id in `CLIENT ID` and `CLIENT LIST`."""
    address: str
    """The client's host and port."""
    local_address: str
    """The host and port that the client connected to."""
    connected_at_s: float
    """When the connection was accepted, by `clock.node_s`."""
    reset_at_s: float
    """When the connection was accepted or last `RESET`. The timeout for authentication counts from then."""
    name: str
    """The client's name, set by `CLIENT SETNAME` or `HELLO`."""
    library: dict[str, str]
    """The name and version of the client's library, set by `CLIENT SETINFO`."""
    last_command: str
    """The name of the last command, for `CLIENT LIST`."""
    protocol: int
    """The RESP version of replies, 2 or 3. While a script runs, it is that of the script's calls."""
    negotiated_protocol: int
    """The RESP version that the client has chosen with `HELLO`."""
    role: Role
    """What the client may do. Change it only through `set_role`."""
    token: bytes
    """The token that the client authenticated with. Other clients must never see it."""
    transaction: TransactionState
    """The watched keys, and the commands queued since `MULTI`."""
    subscriptions: Subscriptions
    """The client's channels and patterns; only `pubsub.py` changes them."""
    has_failed_write: bool
    """Whether a write has failed since the client last had all its replies. Its pipeline must then publish no more."""
    written_version: int
    """The highest version among the client's completed writes; `WAIT` waits for it."""

    # --- PSYNC ---

    psync_replica: PsyncReplica | None
    """The replication stream, if the client is a Redis or Valkey server that replicates from this node."""
    supports_eof: bool
    """Whether the replica accepts an RDB file that ends with a marker and has no length (`REPLCONF CAPA EOF`)."""
    rdb_only: bool
    """Whether the replica wants the RDB file and no command stream (`REPLCONF RDB-ONLY`)."""
    rdb_without_keys: bool
    """Whether the replica wants an RDB file without keys (`REPLCONF RDB-FILTER-ONLY` with an empty filter)."""

    def __init__(self, server: RespServer, client_id: int) -> None:
        self.server = server
        self.node = server.node
        self.slowlog = server.slowlog
        self.id = client_id
        self.address = self.local_address = ""
        self.connected_at_s = clock.node_s()
        self.last_command = "NULL"
        self.library = {"LIB-NAME": "", "LIB-VER": ""}
        self.written_version = 0
        self.subscriptions = Subscriptions()
        self.has_failed_write = False
        self.supports_eof = self.rdb_only = self.rdb_without_keys = False
        self.psync_replica = None
        self.limits = server.node.limits
        self.transaction = TransactionState(self.node)

    def reset(self) -> None:
        """Reset the client's state to that of a new connection."""
        self.protocol = self.negotiated_protocol = 2
        self.view = self.server.view
        self.token = b""
        self.name = ""
        self.reset_at_s = clock.node_s()
        self.discard()
        self.drop_subscriptions()
        self.set_role(self.server.default_role)

    @property
    def in_subscriber_mode(self) -> bool:
        """Whether the client has subscriptions in RESP2, which changes the reply to `PING`."""
        return self.protocol == 2 and bool(self.subscriptions)

    @property
    def type_flag(self) -> str:
        """The type of client in `CLIENT LIST`: S for a replica, P for a subscriber, N for any other."""
        return "S" if self.psync_replica is not None else "P" if self.subscriptions else "N"

    def authenticate(self, user: bytes | None, token: bytes) -> None:
        """Check the token and set the role. Raises `CommandError` for an unknown token."""
        self.set_role(self.server.role_of(user, token))
        self.token = token if self.server.default_role is Role.PUBLIC else b""

    def describe(self) -> str:
        """The client's line in `CLIENT LIST`."""
        # Not the user name that the client sent: any name is accepted with a token, and it may itself be a token.
        user = self.role.name.lower() if self.token else "default"
        token_name = f" token-name={self.server.token_name(self.token)}" if self.token else ""
        patterns = len(self.subscriptions.patterns)
        queued = len(self.transaction.commands) if self.transaction.begun else -1
        flags = self.type_flag if queued < 0 else self.type_flag.replace("N", "") + "x"
        return (
            f"id={self.id} addr={self.address} laddr={self.local_address} name={self.name} "
            f"age={int(clock.node_s() - self.connected_at_s)} flags={flags} sub={len(self.subscriptions) - patterns} "
            f"psub={patterns} multi={queued} db={self.view.database.number} {_UNTRACKED} "
            f"cmd={self.last_command} user={user} "
            f"resp={self.protocol} lib-name={self.library['LIB-NAME']} lib-ver={self.library['LIB-VER']}{token_name}\n"
        )

    def discard(self) -> None:
        """Drop the queued commands and unwatch all keys."""
        self.transaction.unwatch()
        self.transaction = TransactionState(self.node)

    # --- what the connection does ---

    @abstractmethod
    def set_role(self, role: Role) -> None:
        """Set the client's role."""

    @abstractmethod
    def defer_reply(self) -> Slot:
        """Reserve the slot of a deferred reply; later commands wait for it."""

    @abstractmethod
    def start_task(self, task: ReplyTask) -> None:
        """Reply with the result of a long-running task; other clients are served meanwhile."""

    @abstractmethod
    def wait_for_followers(self, needed: int, timeout_ms: int, reply: Callable[[int], bytes]) -> None:
        """Reply when `needed` followers have all writes of this client; see `FollowerWait`."""

    @abstractmethod
    def start_psync(self, *, with_offset: bool) -> None:
        """Make the client a PSYNC replica, and start its full sync."""

    @abstractmethod
    def open_circuit(self, circuit_id: bytes, number: int) -> None:
        """Make the connection a link of a proxy's circuit, and reply."""

    @abstractmethod
    def end(self) -> None:
        """Close gracefully: reply to the requests in flight, and start no more."""

    @abstractmethod
    def abort(self) -> None:
        """Close at once, without the pending replies."""

    @abstractmethod
    def drop_subscriptions(self) -> None:
        """End all subscriptions, without a reply."""
