"""Subscriptions, and the delivery of messages to them.

`PUBLISH` runs in its connection's lane, and leaves its message in its draft. It writes no log entry, unless a proxy is
in use (`node/writes/messages.py`).
The message goes to those who are subscribed once that work has committed, so a client that subscribes and then reads a
key misses neither the write nor its message. The publisher gets its reply after them, which is the backpressure.

Deliveries and changes of subscriptions can be long. They run one after the other, as sliced tasks.
"""

import logging
from collections import deque
from collections.abc import Callable, Container, Generator, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from retinue.node.tasks import Pause, TaskQueue
from retinue.node.writes.messages import Message
from retinue.server.resp.connections.slots import DeferredSlot
from retinue.server.resp.keys import PATTERN_LIMIT_BYTES, Pattern, ReplyTask
from retinue.server.resp.protocol.replies import LOADING, NULLS, CommandError, bulk, integer, push, read_only
from retinue.server.resp.replication import sentinel

if TYPE_CHECKING:
    from retinue.server.resp.client_state import ClientState
    from retinue.server.resp.connections.connection import RespConnection
    from retinue.server.resp.server import RespServer

log = logging.getLogger(__name__)

SUBSCRIPTIONS_LIMIT = 100_000
"""The most subscriptions that one client may have."""
MEMORY_LIMIT_BYTES, SUBSCRIPTION_OVERHEAD_BYTES = 128 << 20, 400
"""The memory limit for the subscriptions of all clients, and what each one counts beside its name."""

CHANNEL_LIMIT_BYTES = PATTERN_LIMIT_BYTES
PATTERNS_LIMIT, WILDCARDS_LIMIT_BYTES = 2048, 8 << 10
"""The limits on the number of different patterns on a node, and on their total length from the first `*` on.

That part of a pattern is tried at each byte of a channel.
"""

UNREAD_LIMIT_BYTES = 32 << 20
"""The unread output, beside three of the largest messages, above which a subscriber is closed."""
MESSAGE_OVERHEAD_BYTES = 128

_SENDS_BYTES, _SEND_OVERHEAD_BYTES = 4 << 20, 4 << 10
"""The bytes of pub/sub messages that one loop iteration may deliver, and what each send counts beside its message.

The limit is in bytes because a clock cannot measure this work: its cost comes after the delivering slice, when the
connections are flushed.
"""
_FEW_SUBSCRIPTIONS = 64

EARLIER_WRITE_FAILED = (
    "ERR an earlier write of this pipeline has failed, so this command wrote and published nothing: send both again"
)
_FOLLOWER = "Only the leader delivers messages: on other nodes, subscribe only to Sentinel's events."

Task = Generator[Pause]


class Subscriptions:
    """The subscriptions of one client, in the order in which it made them."""

    __slots__ = ("channels", "needing_leader", "patterns")

    def __init__(self) -> None:
        self.channels: dict[bytes, bool] = {}
        """The subscribed channels, each with whether it works only on the leader. All do, except those of Sentinel.

        `patterns` has the same form.
        """
        self.patterns: dict[bytes, bool] = {}
        self.needing_leader = 0

    def __len__(self) -> int:
        return len(self.channels) + len(self.patterns)

    def of(self, is_pattern: bool) -> dict[bytes, bool]:
        """The patterns, or the channels."""
        return self.patterns if is_pattern else self.channels


class PubSub:
    """The subscribers of one node, by channel and by pattern."""

    def __init__(self, server: RespServer) -> None:
        self.channels: dict[bytes, dict[RespConnection, None]] = {}
        self.patterns: dict[bytes, dict[RespConnection, None]] = {}
        self._server = server
        self._compiled: dict[bytes, Pattern] = {}
        self._size_bytes = self._wildcard_bytes = self._sent_bytes = 0
        self._tasks = TaskQueue()
        self._undelivered: deque[int] = deque()
        """The versions of the log whose pub/sub messages are still being delivered, or are queued for delivery."""

    def start(self, task: Task) -> None:
        """Run a task after all earlier deliveries and changes of subscriptions."""
        self._server.node.tasks.run(self._tasks.in_order(task))

    # --- publishing ---

    def count_receivers(self, channel: bytes) -> int:
        """How many subscriptions a message to this channel would reach now."""
        matching = [len(self.patterns[name]) for name, pattern in self._compiled.items() if pattern.matches(channel)]
        return len(self.channels.get(channel, ())) + sum(matching)

    def publish(self, messages: Sequence[Message], then: Callable[[], None] = lambda: None) -> None:
        """Deliver messages, after all earlier ones, and call `then`."""
        self.start(self._deliver(messages, then))

    def _deliver(self, messages: Sequence[Message], then: Callable[[], None], version: int = 0) -> Task:
        """A task that sends messages to their subscribers, and then calls `then`.

        A circuit gets all its messages in one write, so that its cursor is never in the middle of a version.
        """
        shares: dict[RespConnection, list[bytes]] = {}
        for channel, payload in messages:
            items = [bulk(channel), bulk(payload)]
            if channel in self.channels:
                yield from self._fan_out(channel, False, [bulk(b"message"), *items], shares)
            for name, pattern in list(self._compiled.items()):
                if pattern.matches(channel):
                    yield from self._fan_out(name, True, [bulk(b"pmessage"), bulk(name), *items], shares)
                yield None
            yield None
        for connection, share in shares.items():
            assert connection.proxied is not None
            if not connection.transport.is_closing() and connection.proxied.takes_messages(version):
                self._send(connection, b"".join(share))
            if self._sent_bytes > _SENDS_BYTES:
                yield self._until_flushed()
        then()

    def _fan_out(
        self, name: bytes, is_pattern: bool, items: list[bytes], shares: dict[RespConnection, list[bytes]]
    ) -> Task:
        encoded: dict[int, bytes] = {}
        for connection in list(self._index(is_pattern).get(name, ())):
            # The connection may have been reset or closed meanwhile.
            if name in connection.subscriptions.of(is_pattern) and not connection.transport.is_closing():
                if connection.protocol not in encoded:
                    encoded[connection.protocol] = push(connection.protocol, items)
                if connection.proxied is None:
                    self._send(connection, encoded[connection.protocol])
                else:
                    shares.setdefault(connection, []).append(encoded[connection.protocol])
            if self._sent_bytes > _SENDS_BYTES:
                yield self._until_flushed()

    def _until_flushed(self) -> Pause:
        self._sent_bytes = 0
        flushed = self._server.loop.create_future()
        self._server.loop.call_soon(flushed.set_result, None)
        return flushed

    def _send(self, connection: RespConnection, message: bytes) -> None:
        """Send a message after the pending replies; but a client that is only blocked gets it at once, as in Redis."""
        if (unread_bytes := connection.buffered_bytes) > UNREAD_LIMIT_BYTES + 3 * connection.limits.value_bytes:
            log.warning(
                "the Redis subscriber at %s has not read %d MiB: closed", connection.address, unread_bytes >> 20
            )
            connection.abort()
            return
        connection.schedule_flush()  # This gives a slot to a write on a fast path.
        slots = connection.slots
        if not slots or (len(slots) == 1 and isinstance(slots[0], DeferredSlot) and slots[0].reply is None):
            connection.write(message)
        else:
            connection.reply_budget.held_bytes += len(message) + MESSAGE_OVERHEAD_BYTES
            connection.send_reply(message)
        self._sent_bytes += len(message) + _SEND_OVERHEAD_BYTES
        self._server.track_buffered(len(message))

    # --- logged messages ---

    @property
    def cursor(self) -> int:
        """The version up to which all logged messages are delivered."""
        return self._undelivered[0] - 1 if self._undelivered else self._server.node.messages.cursor

    def follow_log(self) -> None:
        """Deliver logged messages as soon as they are trusted. Call this when messages are about to be logged."""
        self._server.node.add_cycle_listener(self._after_cycle)

    def _after_cycle(self) -> None:
        node = self._server.node
        if node.is_syncing():
            node.messages.note_versions()
        else:
            self.deliver_logged()
        if not node.messages.pending:
            node.remove_cycle_listener(self._after_cycle)

    def deliver_logged(self) -> None:
        """Deliver the logged messages that have become trusted."""
        for version, messages in self._server.node.messages.collect():
            self._undelivered.append(version)
            self.start(self._deliver(messages, partial(self._undelivered.remove, version), version))

    def missed(
        self, client: ClientState, after: int, channels: Container[bytes], patterns: Iterable[bytes]
    ) -> Generator[Pause, None, bytes | None]:
        """A task that returns the messages that some of a client's subscriptions have missed since version `after`.

        It returns `None` if some of them were not kept.
        """
        found, compiled = [], {name: self._compiled[name] for name in patterns}
        for channel, payload in self._server.node.messages.between(after, self.cursor):
            heads = [[b"message"]] if channel in channels else []
            heads += [[b"pmessage", name] for name, pattern in compiled.items() if pattern.matches(channel)]
            for head in heads:
                if payload is None:
                    return None
                found.append(push(client.protocol, [*map(bulk, (*head, channel, payload))]))
            yield None
        return b"".join(found)

    # --- subscribing ---

    def subscribe(self, client: ClientState, names: list[bytes], *, is_pattern: bool) -> None:
        """Subscribe a client to all of these channels or patterns, or to none, and reply."""
        slot = client.defer_reply()
        self.start(slot.fill_from(self._subscribe(slot.connection, names, is_pattern)))

    def unsubscribe(self, client: ClientState, names: list[bytes], *, is_pattern: bool) -> None:
        """End these subscriptions, or all of that kind, and reply."""
        slot = client.defer_reply()
        self.start(slot.fill_from(self._unsubscribe(slot.connection, names, is_pattern)))

    def drop(self, client: RespConnection) -> None:
        """End all subscriptions of a client, without a reply."""
        if own := client.subscriptions:
            client.subscriptions = Subscriptions()
            removal = self._remove_all(client, own)
            if len(own) > _FEW_SUBSCRIPTIONS:
                self.start(removal)
            else:
                deque(removal, maxlen=0)

    def _subscribe(self, client: RespConnection, names: list[bytes], is_pattern: bool) -> ReplyTask:
        own = client.subscriptions.of(is_pattern)
        new = dict.fromkeys([name for name in names if name not in own], True)
        yield None
        self._check_limits(client, new, is_pattern)
        compiled = {}
        for name in new:
            yield None
            if is_pattern:
                compiled[name] = self._compiled.get(name) or Pattern(name)
            new[name] = not sentinel.is_for_events(name, compiled.get(name))
        if any(new.values()) and client.proxied is None:  # A circuit gets from the log what it misses here.
            self._check_leader()
        replies = []
        for name in names:
            if name in new and name not in client.subscriptions.of(is_pattern):
                self._add(client, name, compiled.get(name), new[name])
            replies.append(_confirmation(client, b"psubscribe" if is_pattern else b"subscribe", bulk(name)))
            yield None
        if client.proxied is not None:
            replies.append((yield from client.proxied.subscribed(new, is_pattern)))
        elif client.subscriptions.needing_leader and not self._server.sentinel_events.is_leading:
            client.end()  # The leadership has ended meanwhile.
        return b"".join(replies)

    def _check_leader(self) -> None:
        node = self._server.node
        if not self._server.sentinel_events.is_leading:
            raise CommandError(LOADING if node.cluster.is_candidate else read_only(node, _FOLLOWER))

    def _check_limits(self, client: ClientState, new: dict[bytes, bool], is_pattern: bool) -> None:
        if max(map(len, new), default=0) > CHANNEL_LIMIT_BYTES:
            raise CommandError(f"ERR a channel or pattern has at most {CHANNEL_LIMIT_BYTES} bytes")
        count = len(client.subscriptions) + len(new)
        if count > SUBSCRIPTIONS_LIMIT:
            raise CommandError(f"ERR a client has at most {SUBSCRIPTIONS_LIMIT} subscriptions: unsubscribe from some")
        size_bytes = self._size_bytes + sum(map(len, new)) + len(new) * SUBSCRIPTION_OVERHEAD_BYTES
        # A few are always possible, so that no client can keep the others from hearing of a failover.
        if size_bytes > MEMORY_LIMIT_BYTES and count > _FEW_SUBSCRIPTIONS:
            raise CommandError(
                f"ERR the subscriptions of all clients take at most {MEMORY_LIMIT_BYTES >> 20} MiB: unsubscribe from "
                "some"
            )
        patterns = [name for name in new if name not in self.patterns] if is_pattern else []
        if len(self.patterns) + len(patterns) > PATTERNS_LIMIT:
            raise CommandError(f"ERR all clients have at most {PATTERNS_LIMIT} different patterns: use SUBSCRIBE")
        if self._wildcard_bytes + sum(map(_wildcard_bytes, patterns)) > WILDCARDS_LIMIT_BYTES:
            raise CommandError(
                f"ERR the patterns of all clients have at most {WILDCARDS_LIMIT_BYTES} bytes from their first * on: "
                "use SUBSCRIBE, or patterns that end with their only *"
            )

    def _unsubscribe(self, client: RespConnection, names: list[bytes], is_pattern: bool) -> ReplyTask:
        word, replies = b"punsubscribe" if is_pattern else b"unsubscribe", []
        for name in names or list(client.subscriptions.of(is_pattern)):
            own = client.subscriptions
            if name in own.of(is_pattern):
                own.needing_leader -= own.of(is_pattern).pop(name)
                self._remove(client, name, is_pattern)
                if client.proxied is not None:
                    client.proxied.unsubscribed(name, is_pattern)
            replies.append(_confirmation(client, word, bulk(name)))
            yield None
        return b"".join(replies) or _confirmation(client, word, NULLS[client.protocol])

    # --- the index ---

    def _index(self, is_pattern: bool) -> dict[bytes, dict[RespConnection, None]]:
        return self.patterns if is_pattern else self.channels

    def _add(self, client: RespConnection, name: bytes, pattern: Pattern | None, needs_leader: bool) -> None:
        client.subscriptions.of(pattern is not None)[name] = needs_leader
        client.subscriptions.needing_leader += needs_leader
        self._index(pattern is not None).setdefault(name, {})[client] = None
        self._size_bytes += len(name) + SUBSCRIPTION_OVERHEAD_BYTES
        if pattern is not None and name not in self._compiled:
            self._compiled[name] = pattern
            self._wildcard_bytes += _wildcard_bytes(name)

    def _remove(self, client: RespConnection, name: bytes, is_pattern: bool) -> None:
        index = self._index(is_pattern)
        del index[name][client]
        self._size_bytes -= len(name) + SUBSCRIPTION_OVERHEAD_BYTES
        if not index[name]:
            del index[name]
            if is_pattern:
                del self._compiled[name]
                self._wildcard_bytes -= _wildcard_bytes(name)

    def _remove_all(self, client: RespConnection, own: Subscriptions) -> Task:
        for is_pattern in (False, True):
            for name in own.of(is_pattern):
                self._remove(client, name, is_pattern)
                yield None


def _confirmation(client: ClientState, word: bytes, name: bytes) -> bytes:
    return push(client.protocol, [bulk(word), name, integer(len(client.subscriptions))])


def _wildcard_bytes(pattern: bytes) -> int:
    return len(pattern) - len(pattern.partition(b"*")[0])
