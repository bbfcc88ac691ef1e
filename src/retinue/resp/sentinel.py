"""What clients of Redis ask a Sentinel: who leads, and who else is there.

Each node answers on its Redis port. So clients with Sentinel support follow the leader without a change: the nodes are
their sentinels, and the cluster is the master `mymaster`. They hear of a new leader by a message of `+switch-master`,
and a node that no longer leads closes the connections of its clients, because some would not ask again otherwise.
Replicas that come and go are announced by `+slave`, `+sdown` and `-sdown`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from retinue.node.refusals import lack_of_followers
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
    from retinue.resp.connection import RespConnection
    from retinue.resp.server import RespServer

ANNOUNCE_MS = 250.0
"""How often subscribers hear of replicas that come and go."""

# The name in the sentinel.conf of Redis, and in the examples of most clients.
MASTER = "mymaster"

# How long a question about the leader waits while none is known. Clients pause longer before they ask again.
HOLD_S = 0.4

SUBSCRIPTIONS_LIMIT = 64

Address = tuple[str, int]
Answer = Callable[["RespConnection"], bytes]


# --- questions ---


def address(client: RespConnection) -> bytes:
    """Where the leader is."""
    found = leader_address(client.node)
    return NO_LIST[client.version] if found is None else strings([found[0], str(found[1])])


def master(client: RespConnection) -> bytes:
    """The leader, in the fields of a Sentinel."""
    node = client.node
    found = leader_address(node)
    more = {
        "num-slaves": len(_replicas(node)),
        "num-other-sentinels": len(_others(client, node.name)),
        "quorum": node.write_quorum,
        "config-epoch": node.replica.epoch,
    }
    return _described(client, MASTER, found or ("", 0), "master,s_down,o_down" if found is None else "master", more)


def masters(client: RespConnection) -> bytes:
    """All masters: there is one."""
    return array([master(client)])


def replicas(client: RespConnection) -> bytes:
    """The followers that are fit for reads, in the fields of a Sentinel."""
    found = _replicas(client.node).values()
    return array([_described(client, "", each, "slave", {"master-link-status": "ok"}) for each in found])


def sentinels(client: RespConnection) -> bytes:
    """The other nodes that are reached: each of them can be asked like this one."""
    found = _others(client, client.node.name)
    return array([_described(client, "", each, "sentinel", {}) for each in found])


def check_quorum(client: RespConnection) -> bytes:
    """Whether writes can reach their quorum. Raises `CommandError` if not; a follower knows only who leads."""
    leadership = client.node.replica.leadership
    if leadership is not None and leadership.reachable < leadership.required:
        raise CommandError(f"NOQUORUM {lack_of_followers(leadership.reach, leadership.required)}")
    if leader_address(client.node) is None:
        raise CommandError("NOQUORUM No leader is known here.")
    count = len(client.node.redis_addresses())
    return status(f"OK {count} usable Sentinels. Quorum and failover authorization can be reached")


# What is asked about a master, by the subcommand.
ABOUT_MASTER: dict[str, Answer] = {
    "GET-MASTER-ADDR-BY-NAME": address,
    "MASTER": master,
    "REPLICAS": replicas,
    "SLAVES": replicas,
    "SENTINELS": sentinels,
    "CKQUORUM": check_quorum,
}


def ask(client: RespConnection, answer: Answer) -> bytes | None:
    """Answer at once; while no leader is known, questions for the leader wait for one."""
    if answer in (address, master, masters) and leader_address(client.node) is None:
        _Question(client, answer)
        return None
    return answer(client)


class _Question:
    """A question that is answered when a leader is known, or after `HOLD_S`."""

    def __init__(self, client: RespConnection, answer: Answer) -> None:
        self._client = client
        self._answer = answer
        self._slot = client.later()
        self._timer = client.server.loop.call_later(HOLD_S, self._end)
        client.node.add_step_listener(self._look)

    def _look(self) -> None:
        if leader_address(self._client.node) is not None:
            self._end()

    def _end(self) -> None:
        if self._slot.reply is None:
            self._timer.cancel()
            self._client.node.remove_step_listener(self._look)
            self._slot.fill(self._answer(self._client))


def _others(client: RespConnection, name: str | None) -> list[Address]:
    """Where the members but the one of this name serve the Redis protocol."""
    return [found for member, found in client.node.redis_addresses().items() if member != name]


def _replicas(node: Node) -> dict[str, Address]:
    """Where the followers that answer and have caught up serve the Redis protocol, by name."""
    addresses, leader = node.redis_addresses(), node.replica.leader
    return {name: found for name, found in addresses.items() if name != leader and node.is_offered(name)}


def _described(client: RespConnection, name: str, where: Address, flags: str, more: Mapping[str, object]) -> bytes:
    host, port = where
    facts = {"name": name or f"{host}:{port}", "ip": host, "port": port, "runid": "", "flags": flags, **more}
    return mapping(client.version, {key: text(str(value)) for key, value in facts.items()})


# --- a new leader, and replicas that come and go ---


class Succession:
    """Tells the clients of this node when another node leads, at once, and when the replicas change."""

    def __init__(self, server: RespServer) -> None:
        self._door = server
        self._node = server.node
        self._has_led = False
        self._leader: str | None = None
        self._address: Address | None = None
        self._replicas: dict[str, Address] = {}
        self._down: set[str] = set()
        self._checked_ms = 0.0

    def look(self) -> None:
        """Called after each step of the core."""
        replica = self._node.replica
        if replica.leadership is not None and not replica.election.doubts_leader:
            self._has_led = True
        elif self._has_led and not replica.is_candidate:
            self._has_led = False
            self._send_away()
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

    def _send_away(self) -> None:
        """This node no longer leads, or cannot: close its connections, but for those that hear of the new leader."""
        for connection in list(self._door.connections.values()):
            if not connection.subscriptions:
                connection.end()

    def _publish(self, channel: bytes, message: str) -> None:
        for connection in self._door.connections.values():
            for (kind, name), pattern in connection.subscriptions.items():
                if kind == _MESSAGE and name == channel:
                    told = [bulk(kind), bulk(channel), text(message)]
                elif kind == _PATTERN_MESSAGE and pattern.fits(channel):
                    told = [bulk(kind), bulk(name), bulk(channel), text(message)]
                else:
                    continue
                connection.answer(push(connection.version, told))


def _replica_event(replica: Address, master: Address) -> str:
    host, port = replica
    return f"slave {host}:{port} {host} {port} @ {MASTER} {master[0]} {master[1]}"


# What is sent for a subscription to a channel, and for one to a pattern of channels.
_MESSAGE, _PATTERN_MESSAGE = b"message", b"pmessage"


def _kind(word: bytes) -> bytes:
    return _PATTERN_MESSAGE if word.startswith(b"p") else _MESSAGE


def subscribe(client: RespConnection, word: bytes, names: list[bytes]) -> bytes:
    """Tell a client from now on what comes on these channels, or on channels that fit these patterns."""
    known = client.subscriptions
    if len(known) + len(names) > SUBSCRIPTIONS_LIMIT:
        raise CommandError(f"ERR a client has at most {SUBSCRIPTIONS_LIMIT} subscriptions")
    replies = []
    for name in names:
        known[_kind(word), name] = Pattern(name)
        replies.append(push(client.version, [bulk(word), bulk(name), integer(len(known))]))
    return b"".join(replies)


def unsubscribe(client: RespConnection, word: bytes, names: list[bytes]) -> bytes:
    """End these subscriptions, or all of that kind."""
    known = client.subscriptions
    replies = []
    for name in names or [name for kind, name in known if kind == _kind(word)]:
        known.pop((_kind(word), name), None)
        replies.append(push(client.version, [bulk(word), bulk(name), integer(len(known))]))
    return b"".join(replies) or push(client.version, [bulk(word), NULLS[client.version], integer(len(known))])
