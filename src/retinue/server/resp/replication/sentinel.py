"""Redis Sentinel support: leader discovery and failover notifications.

Each node serves the SENTINEL commands on its Redis port, so Sentinel-aware clients follow the leader unmodified: the
nodes are their sentinels, and the cluster is the master `mymaster`. A new leader is announced by `+switch-master`, and
a deposed leader closes its client connections, because some clients would not rediscover the leader otherwise. Changes
of the replicas are announced by `+slave`, `+sdown` and `-sdown`.
"""

import re
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from retinue.server.resp.keys import Pattern
from retinue.server.resp.protocol.replies import (
    NO_LIST,
    CommandError,
    array,
    leader_address,
    mapping,
    status,
    strings,
    text,
)

if TYPE_CHECKING:
    from retinue.node.node import Node
    from retinue.server.resp.client_state import ClientState
    from retinue.server.resp.server import RespServer

ANNOUNCE_MS = 250.0
"""How often changes of the replicas are published."""

# The name in the sentinel.conf of Redis, and in the examples of most clients.
MASTER = "mymaster"

# How long a query for the leader waits while none is known. Clients would back off for longer before a retry.
HOLD_S = 0.4

_PUBLISHED = (b"+switch-master", b"+slave", b"+sdown", b"-sdown")

# Clients also subscribe to events that only Redis's Sentinel has. Nearly all of these are words after a sign.
_UNSIGNED = rb"switch-master|failover-[a-z-]+|(?:no-good|selected)-slave|fix-slave-config|__sentinel__:hello"
_EVENT = re.compile(rb"[+-][a-z][a-z-]*|" + _UNSIGNED)
_EVENT_PATTERN = re.compile(rb"(?:\\?[+-]|\[[+-]+\]|__sentinel__:|failover-)[a-z*?-]+|" + _UNSIGNED)

# StackExchange.Redis subscribes to this on every node that it connects to.
_RECONFIGURATION = b"__Booksleeve_MasterChanged"

Address = tuple[str, int]
Handler = Callable[["ClientState"], bytes]


# --- queries ---


def address(client: ClientState) -> bytes:
    """The reply to `SENTINEL GET-MASTER-ADDR-BY-NAME`: the address of the leader."""
    found = leader_address(client.node)
    return NO_LIST[client.protocol] if found is None else strings([found[0], str(found[1])])


def master(client: ClientState) -> bytes:
    """The reply to `SENTINEL MASTER`: the leader, in the fields of a Sentinel."""
    node = client.node
    found = leader_address(node)
    more = {
        "num-slaves": len(_replicas(node)),
        "num-other-sentinels": len(_others(client, node.name)),
        "quorum": node.write_quorum,
        "config-epoch": node.cluster.epoch,
    }
    return _describe(client, MASTER, found or ("", 0), "master,s_down,o_down" if found is None else "master", more)


def masters(client: ClientState) -> bytes:
    """The reply to `SENTINEL MASTERS`: a list that has only the leader."""
    return array([master(client)])


def replicas(client: ClientState) -> bytes:
    """The reply to `SENTINEL REPLICAS`: the followers that can serve reads."""
    found = _replicas(client.node).values()
    return array([_describe(client, "", each, "slave", {"master-link-status": "ok"}) for each in found])


def sentinels(client: ClientState) -> bytes:
    """The reply to `SENTINEL SENTINELS`: the other reachable nodes, each of which is a sentinel too."""
    found = _others(client, client.node.name)
    return array([_describe(client, "", each, "sentinel", {}) for each in found])


def check_quorum(client: ClientState) -> bytes:
    """The reply to `SENTINEL CKQUORUM`. Raises `CommandError` if writes cannot reach their quorum.

    A follower knows only whether there is a leader.
    """
    if why := client.node.cluster.why_no_quorum():
        raise CommandError(f"NOQUORUM {why}")
    if leader_address(client.node) is None:
        raise CommandError("NOQUORUM No leader is known here.")
    count = len(client.node.redis_addresses())
    return status(f"OK {count} usable Sentinels. Quorum and failover authorization can be reached")


# The queries about a master, by subcommand.
ABOUT_MASTER: dict[str, Handler] = {
    "GET-MASTER-ADDR-BY-NAME": address,
    "MASTER": master,
    "REPLICAS": replicas,
    "SLAVES": replicas,
    "SENTINELS": sentinels,
    "CKQUORUM": check_quorum,
}


def query(client: ClientState, handler: Handler) -> bytes | None:
    """Return the reply to a Sentinel query; or `None` if it is about the leader, and is deferred until one is known."""
    if handler in (address, master, masters) and leader_address(client.node) is None:
        _PendingQuery(client, handler)
        return None
    return handler(client)


class _PendingQuery:
    """A query whose reply is deferred until a leader is known, or for `HOLD_S`."""

    def __init__(self, client: ClientState, handler: Handler) -> None:
        self._client = client
        self._handler = handler
        self._slot = client.defer_reply()
        self._timer = client.server.loop.call_later(HOLD_S, self._end)
        client.node.add_cycle_listener(self._poll)

    def _poll(self) -> None:
        if leader_address(self._client.node) is not None:
            self._end()

    def _end(self) -> None:
        if self._slot.reply is None:
            self._timer.cancel()
            self._client.node.remove_cycle_listener(self._poll)
            self._slot.fill(self._handler(self._client))


def _others(client: ClientState, name: str | None) -> list[Address]:
    """The Redis addresses of all members except `name`."""
    return [found for member, found in client.node.redis_addresses().items() if member != name]


def _replicas(node: Node) -> dict[str, Address]:
    """The Redis addresses of the followers that respond and have caught up, by name."""
    addresses, leader = node.redis_addresses(), node.cluster.leader
    return {name: found for name, found in addresses.items() if name != leader and node.is_offered(name)}


def _describe(client: ClientState, name: str, where: Address, flags: str, more: Mapping[str, object]) -> bytes:
    host, port = where
    fields = {"name": name or f"{host}:{port}", "ip": host, "port": port, "runid": "", "flags": flags, **more}
    return mapping(client.protocol, {key: text(str(value)) for key, value in fields.items()})


# --- failover and replica events ---


def is_event(channel: bytes) -> bool:
    """Whether this is a channel of Sentinel's events, to which no client may publish."""
    return _EVENT.fullmatch(channel) is not None


def is_for_events(name: bytes, pattern: Pattern | None) -> bool:
    """Whether a subscription to this channel or pattern is for Sentinel's events about the leader.

    Such a subscription is possible on any node.
    """
    if pattern is None:
        return is_event(name) or name == _RECONFIGURATION
    return _EVENT_PATTERN.fullmatch(name) is not None or any(map(pattern.matches, _PUBLISHED))


class SentinelEvents:
    """Notifies this node's clients of a new leader, immediately, and of changes of the replicas."""

    def __init__(self, server: RespServer) -> None:
        self._server = server
        self._node = server.node
        self._has_led = False
        self._leader: str | None = None
        self._address: Address | None = None
        self._replicas: dict[str, Address] = {}
        self._down: set[str] = set()
        self._checked_ms = 0.0
        self._stranded: list[int] = []
        """The ids of subscribers with a pattern such as `*`, which got messages while this node led.

        They are closed once the new leader has been announced to them.
        """

    @property
    def is_leading(self) -> bool:
        """Whether this node leads, and will close its clients when that ends."""
        return self._has_led and self._node.cluster.leads

    def poll(self) -> None:
        """Announce a new leader, and changes of the replicas.

        This runs after each cycle of the driver, so it reads the core directly, which saves the calls of the view.
        """
        replica = self._node.replica
        if replica.leadership is not None and not replica.election.doubts_leader:
            self._has_led = True
        elif self._has_led and not replica.is_candidate:
            self._has_led = False
            self._disconnect_clients()
        if replica.leader not in (self._leader, None) and (new := leader_address(self._node)) is not None:
            if self._address is not None:
                message = " ".join(map(str, (MASTER, *self._address, *new)))
                self._server.pubsub.publish([(b"+switch-master", message.encode())], self._close_stranded)
            self._leader, self._address = replica.leader, new
        if replica.election.ran_ms >= self._checked_ms + ANNOUNCE_MS:
            self._checked_ms = replica.election.ran_ms
            self._announce_replicas()

    def _announce_replicas(self) -> None:
        """Publish how the reply to `SENTINEL REPLICAS` has changed. The messages name the leader, so one is needed."""
        master = leader_address(self._node)
        if master is None:
            return
        before, self._replicas = self._replicas, _replicas(self._node)
        for name, where in before.items():
            if name != self._leader and self._replicas.get(name) != where:
                self._down.add(name)
                self._publish(b"+sdown", _replica_event(where, master))
        for name, where in self._replicas.items():
            if before.get(name) != where:
                self._publish(b"-sdown" if name in self._down else b"+slave", _replica_event(where, master))
                self._down.discard(name)

    def _disconnect_clients(self) -> None:
        """Close all connections but those that only follow events: this node no longer leads, or cannot write.

        The link of a circuit stays while this node serves: its proxy finds a successor, and there may be none.
        """
        for connection in list(self._server.connections.values()):
            if connection.proxied is not None:
                continue
            if not connection.subscriptions or connection.subscriptions.needing_leader:
                connection.end()
            elif not all(map(_EVENT_PATTERN.fullmatch, connection.subscriptions.patterns)):
                self._stranded.append(connection.id)

    def _close_stranded(self) -> None:
        """Close the subscribers that `_disconnect_clients` has kept open until `+switch-master` was sent to them.

        Sentinel's clients need the new leader's address from that message.
        """
        stranded, self._stranded = self._stranded, []
        for connection in filter(None, map(self._server.connections.get, stranded)):
            connection.end()

    def _publish(self, channel: bytes, message: str) -> None:
        self._server.pubsub.publish([(channel, message.encode())])


def _replica_event(replica: Address, master: Address) -> str:
    host, port = replica
    return f"slave {host}:{port} {host} {port} @ {MASTER} {master[0]} {master[1]}"
