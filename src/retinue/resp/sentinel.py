"""Redis Sentinel support: leader discovery and failover notifications.

Each node serves the SENTINEL commands on its Redis port, so Sentinel-aware clients follow the leader unmodified: the
nodes are their sentinels, and the cluster is the master `mymaster`. A new leader is announced by `+switch-master`, and
a deposed leader closes its client connections, because some clients would not rediscover the leader otherwise. Changes
of the replicas are announced by `+slave`, `+sdown` and `-sdown`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from retinue.resp.keys import Pattern
from retinue.resp.replies import (
    NO_LIST,
    NULLS,
    CommandError,
    array,
    bulk,
    integer,
    leader_address,
    mapping,
    push,
    status,
    strings,
    text,
)

if TYPE_CHECKING:
    from retinue.node.node import Node
    from retinue.resp.client_state import ClientState
    from retinue.resp.server import RespServer

ANNOUNCE_MS = 250.0
"""How often changes of the replicas are published."""

# The name in the sentinel.conf of Redis, and in the examples of most clients.
MASTER = "mymaster"

# How long a query for the leader waits while none is known. Clients would back off for longer before a retry.
HOLD_S = 0.4

SUBSCRIPTIONS_LIMIT = 64

Address = tuple[str, int]
Handler = Callable[["ClientState"], bytes]


# --- queries ---


def address(client: ClientState) -> bytes:
    """The address of the leader."""
    found = leader_address(client.node)
    return NO_LIST[client.protocol] if found is None else strings([found[0], str(found[1])])


def master(client: ClientState) -> bytes:
    """The leader, in the fields of a Sentinel."""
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
    """All masters: there is one."""
    return array([master(client)])


def replicas(client: ClientState) -> bytes:
    """The followers that can serve reads, in the fields of a Sentinel."""
    found = _replicas(client.node).values()
    return array([_describe(client, "", each, "slave", {"master-link-status": "ok"}) for each in found])


def sentinels(client: ClientState) -> bytes:
    """The other reachable nodes: each of them is a sentinel too."""
    found = _others(client, client.node.name)
    return array([_describe(client, "", each, "sentinel", {}) for each in found])


def check_quorum(client: ClientState) -> bytes:
    """Whether writes can reach their quorum. Raises `CommandError` if not; a follower knows only who leads."""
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
    """Reply immediately; while no leader is known, a query for the leader waits for one."""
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
        client.node.add_step_listener(self._poll)

    def _poll(self) -> None:
        if leader_address(self._client.node) is not None:
            self._end()

    def _end(self) -> None:
        if self._slot.reply is None:
            self._timer.cancel()
            self._client.node.remove_step_listener(self._poll)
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

    def poll(self) -> None:
        """Publish what has changed. Called after each step of the core, so it saves the calls of the view."""
        replica = self._node.replica
        if replica.leadership is not None and not replica.election.doubts_leader:
            self._has_led = True
        elif self._has_led and not replica.is_candidate:
            self._has_led = False
            self._disconnect_clients()
        if replica.leader not in (self._leader, None) and (new := leader_address(self._node)) is not None:
            if self._address is not None:
                self._publish(b"+switch-master", " ".join(map(str, (MASTER, *self._address, *new))))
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
        """Close all connections except those of subscribers: this node is no longer the leader, or cannot write."""
        for connection in list(self._server.connections.values()):
            if not connection.subscriptions:
                connection.end()

    def _publish(self, channel: bytes, message: str) -> None:
        for connection in self._server.connections.values():
            for (kind, name), pattern in connection.subscriptions.items():
                if kind == _MESSAGE and name == channel:
                    items = [bulk(kind), bulk(channel), text(message)]
                elif kind == _PATTERN_MESSAGE and pattern.matches(channel):
                    items = [bulk(kind), bulk(name), bulk(channel), text(message)]
                else:
                    continue
                connection.send_reply(push(connection.protocol, items))


def _replica_event(replica: Address, master: Address) -> str:
    host, port = replica
    return f"slave {host}:{port} {host} {port} @ {MASTER} {master[0]} {master[1]}"


# The message kinds of channel and pattern subscriptions.
_MESSAGE, _PATTERN_MESSAGE = b"message", b"pmessage"


def _kind(word: bytes) -> bytes:
    return _PATTERN_MESSAGE if word.startswith(b"p") else _MESSAGE


def subscribe(client: ClientState, word: bytes, names: list[bytes]) -> bytes:
    """Subscribe a client to these channels or patterns."""
    known = client.subscriptions
    if len(known) + len(names) > SUBSCRIPTIONS_LIMIT:
        raise CommandError(f"ERR a client has at most {SUBSCRIPTIONS_LIMIT} subscriptions")
    replies = []
    for name in names:
        known[_kind(word), name] = Pattern(name)
        replies.append(push(client.protocol, [bulk(word), bulk(name), integer(len(known))]))
    return b"".join(replies)


def unsubscribe(client: ClientState, word: bytes, names: list[bytes]) -> bytes:
    """End these subscriptions, or all of that kind."""
    known = client.subscriptions
    replies = []
    for name in names or [name for kind, name in known if kind == _kind(word)]:
        known.pop((_kind(word), name), None)
        replies.append(push(client.protocol, [bulk(word), bulk(name), integer(len(known))]))
    return b"".join(replies) or push(client.protocol, [bulk(word), NULLS[client.protocol], integer(len(known))])
