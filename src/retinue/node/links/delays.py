"""Replication delays: holds new entries back until their simulated delay has passed.

Each entry has its own delay per follower, counted from its creation, so entries can be reordered. Entries for one link
that are due at the same timer wake-up are sent as one append. Without a simulated network the append is encoded once
and written to all links.

An entry keeps its delay however it is sent: a follower that was disconnected when the entry was created, or that lost
it, gets it no sooner.
"""

import asyncio
import heapq
import math
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

import msgspec

from retinue.core.entries import Entry
from retinue.core.messages import Append
from retinue.node.links.alarms import new_alarm
from retinue.node.links.frames import append_frame, append_frames, encode_entry, encode_frame
from retinue.node.links.link import Link
from retinue.node.links.network import LinkConditions, Network
from retinue.plumbing import clock

# Memory overhead of a delayed entry: heap slot, tuples, object headers.
WAITING_ENTRY_BYTES = 300


class DeadlineTimer[Item]:
    """A precise timer that fires each item at its deadline (seconds of `clock.node_s`), never earlier.

    `on_due` receives all items that are due at a wake-up in one call, ordered by deadline.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, on_due: Callable[[list[Item]], None]) -> None:
        self._loop = loop
        self._on_due = on_due
        self._heap: list[tuple[float, int, Item]] = []
        self._sequence = 0
        self._armed_s = math.inf
        self._alarm = new_alarm(loop, self._wake)

    def __len__(self) -> int:
        """The number of pending items."""
        return len(self._heap)

    def schedule(self, items: Iterable[tuple[float, Item]]) -> None:
        """Fire each item at its deadline, or in the next loop iteration if that has passed."""
        for at_s, item in items:
            self._sequence += 1
            heapq.heappush(self._heap, (at_s, self._sequence, item))
        self._arm()

    def discard(self, unwanted: Callable[[Item], bool]) -> None:
        """Remove the items for which `unwanted` is true. Linear in the number of pending items."""
        self._heap = [waiting for waiting in self._heap if not unwanted(waiting[2])]
        heapq.heapify(self._heap)

    def close(self) -> None:
        """Drop all items and release the alarm."""
        self._heap.clear()
        self._alarm.close()

    def _arm(self) -> None:
        if self._heap and self._heap[0][0] < self._armed_s:
            self._armed_s = self._heap[0][0]
            self._alarm.set(self._armed_s)

    def _wake(self) -> None:
        self._armed_s = math.inf
        now_s = clock.node_s()
        due: list[Item] = []
        while self._heap and self._heap[0][0] <= now_s:
            due.append(heapq.heappop(self._heap)[2])
        self._arm()
        if due:
            self._on_due(due)


class _DelayedEntry:
    """A delayed entry, shared by all links."""

    __slots__ = ("_frame", "head", "raw", "size_bytes")

    def __init__(self, head: Append, raw: msgspec.Raw) -> None:
        self.head = head  # the append that carried the entry, without its entries
        self.raw = raw
        self.size_bytes = len(raw) + WAITING_ENTRY_BYTES
        self._frame: bytes | None = None

    @property
    def frame(self) -> bytes:
        """An append of this entry alone, encoded once for all links."""
        if self._frame is None:
            self._frame = append_frame(self.head.epoch, self.head.start, self.head.commit, [self.raw])
        return self._frame


_Delivery = tuple[Link, _DelayedEntry]


class DrawnDelays(NamedTuple):
    """The simulated delays of one entry."""

    since_s: float
    """When the entry was created (`clock.node_s`)."""
    delays_ms: dict[str, float]
    """The delays drawn so far, by follower."""


class DelayedEntries:
    """The queue of delayed deliveries for all links of one node."""

    def __init__(self, loop: asyncio.AbstractEventLoop, network: Network) -> None:
        self._network = network
        self._timer: DeadlineTimer[_Delivery] = DeadlineTimer(loop, self._due)

    def replicate(self, links: list[Link], message: Append, since_s: float) -> dict[str, list[float]] | None:
        """Send new entries on each of `links`, at once or after their simulated delays; see `Peers.replicate`."""
        network = self._network
        direct = links if network.quiet else [link for link in links if not network.active(link.peer)]
        if direct:
            frame = encode_frame(message)
            for link in direct:
                link.send_now(frame)
        if len(direct) == len(links):
            return {link.peer: [0.0] * len(message.entries) for link in direct} if network.delayed else None
        head = msgspec.structs.replace(message, entries=[])
        entries = [_DelayedEntry(head, encode_entry(entry)) for entry in message.entries]
        delays_ms = {link.peer: [0.0] * len(entries) for link in direct}
        deliveries: list[tuple[float, _Delivery]] = []
        for link in links:
            conditions = network.conditions(link.peer)
            if conditions.active and not network.cut(link.peer):
                delays_ms[link.peer] = self._simulate(link, conditions, entries, since_s, deliveries)
        self._timer.schedule(deliveries)
        return delays_ms if network.delayed else None

    def send_range(self, link: Link, message: Append, drawn: Mapping[int, DrawnDelays]) -> None:
        """Send entries to a follower that catches up.

        They go at once, except those whose simulated delay, which `drawn` has by version, has not passed yet.
        """
        network, peer = self._network, link.peer
        in_order, now_s = network.conditions(peer).in_order_delivery, clock.node_s()
        head = msgspec.structs.replace(message, entries=[])
        immediate: list[Entry] = []
        deliveries: list[tuple[float, _Delivery]] = []
        for entry in message.entries:
            due_s = 0.0
            if (known := drawn.get(entry.version)) is not None:
                if peer not in known.delays_ms:
                    known.delays_ms[peer] = network.draw_delay_ms(peer)
                due_s = known.since_s + known.delays_ms[peer] / 1000
            if due_s > now_s:
                deliveries.append((due_s, (link, _DelayedEntry(head, encode_entry(entry)))))
            else:
                immediate.append(entry)
        if immediate or not deliveries:
            link.enqueue(encode_frame(msgspec.structs.replace(message, entries=immediate)))
        if deliveries and link.reserve([entry.size_bytes for _, (_, entry) in deliveries]):
            self._timer.schedule(_in_order(link, deliveries) if in_order else deliveries)

    def forget(self, link: Link) -> None:
        """Drop the pending deliveries for `link`."""
        if link.delayed_bytes:
            self._timer.discard(lambda delivery: delivery[0] is link)
            link.delayed_bytes = 0

    def close(self) -> None:
        """Drop all deliveries and release the timer."""
        self._timer.close()

    def _simulate(
        self,
        link: Link,
        conditions: LinkConditions,
        entries: list[_DelayedEntry],
        since_s: float,
        deliveries: list[tuple[float, _Delivery]],
    ) -> list[float]:
        """Draw the delays of these entries on one link, and add the delayed ones to `deliveries`."""
        network, peer, in_order = self._network, link.peer, conditions.in_order_delivery
        drawn_ms = network.draw_delays_ms(peer, len(entries))
        arriving = list(zip(drawn_ms, entries, strict=True))
        if conditions.loss:
            arriving = [delivery for delivery in arriving if not network.lost(peer)]
        if arriving and not conditions.delayed:
            for frame in _frames([entry for _, entry in arriving]):
                link.send_now(frame)
        elif arriving and link.reserve([entry.size_bytes for _, entry in arriving]):
            held = [(since_s + delay_ms / 1000, (link, entry)) for delay_ms, entry in arriving]
            deliveries += _in_order(link, held) if in_order else held
        return drawn_ms

    def _due(self, deliveries: list[_Delivery]) -> None:
        groups: dict[tuple[Link, int, int], list[_DelayedEntry]] = {}
        for link, entry in deliveries:
            link.delayed_bytes -= entry.size_bytes
            groups.setdefault((link, entry.head.epoch, entry.head.start), []).append(entry)
        for (link, _, _), entries in groups.items():
            for frame in _frames(entries):
                link.send_now(frame)


def _in_order(link: Link, deliveries: list[tuple[float, _Delivery]]) -> list[tuple[float, _Delivery]]:
    """Postpone each delivery until all earlier ones on this link are due."""
    held = []
    for due_s, delivery in deliveries:
        link.delayed_until_s = max(due_s, link.delayed_until_s)
        held.append((link.delayed_until_s, delivery))
    return held


def _frames(entries: list[_DelayedEntry]) -> Iterable[bytes]:
    """Pack entries of one epoch into as few frames as possible, with their highest commit point."""
    if len(entries) == 1:
        return (entries[0].frame,)
    head = entries[0].head
    commit = max([entry.head.commit for entry in entries])
    return append_frames(head.epoch, head.start, commit, [entry.raw for entry in entries])
