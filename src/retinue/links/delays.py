"""New entries on their way to the followers, through the simulated network.

Every copy of an entry has its own delay, counted from the moment the entry was made, so copies overtake each other.
Copies for one link that are due at the same wake-up of the timer leave as one append. Without a simulated network the
append is encoded once and given to all links as it is.

An entry keeps its delay whichever way it travels: a follower that was away when the entry was made, or that lost it,
gets it no sooner.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import heapq
import math
import os
import struct
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Generic, NamedTuple, TypeVar

import msgspec

from retinue.core.entries import Entry
from retinue.core.messages import Append
from retinue.links.frames import append_frame, append_frames, encode_entry, encode_frame
from retinue.links.link import Link
from retinue.links.network import LinkConditions, Network

# What an entry that waits takes beside its bytes: heap slot, tuples, object headers.
WAITING_ENTRY_BYTES = 300


Item = TypeVar("Item")

_TIMER_ABSOLUTE = 1  # TFD_TIMER_ABSTIME
_TIMER_SPEC = struct.Struct("4l")  # struct itimerspec: interval and value, each in seconds and nanoseconds


class DeadlineTimer(Generic[Item]):
    """Hands each item over when its deadline has passed, never before; deadlines are seconds of `time.monotonic`.

    `on_due` gets all items that are due at a wake-up in one call, in the order of their deadlines.

    `loop.call_later` is too coarse for delays of a millisecond: uvloop counts whole milliseconds, and can be more than
    one early or late. So the loop watches a timer of the Linux kernel, which is late by about 0.1 ms. Python has these
    timers from 3.13 on, the C library has had them for long.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, on_due: Callable[[list[Item]], None]) -> None:
        self._loop = loop
        self._on_due = on_due
        self._heap: list[tuple[float, int, Item]] = []
        self._sequence = 0
        self._armed_s = math.inf
        self._library = ctypes.CDLL(None, use_errno=True)
        self._fd: int = self._library.timerfd_create(time.CLOCK_MONOTONIC, os.O_NONBLOCK | os.O_CLOEXEC)
        if self._fd < 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        loop.add_reader(self._fd, self._wake)

    def __len__(self) -> int:
        """How many items wait."""
        return len(self._heap)

    def schedule(self, items: Iterable[tuple[float, Item]]) -> None:
        """Hand each item over at its deadline, or in the next turn of the loop if that has passed."""
        for at_s, item in items:
            self._sequence += 1
            heapq.heappush(self._heap, (at_s, self._sequence, item))
        self._arm()

    def discard(self, unwanted: Callable[[Item], bool]) -> None:
        """Forget the items that `unwanted` is true for. Takes time in proportion to all that wait."""
        self._heap = [waiting for waiting in self._heap if not unwanted(waiting[2])]
        heapq.heapify(self._heap)

    def close(self) -> None:
        """Forget everything and free the timer."""
        self._heap.clear()
        self._loop.remove_reader(self._fd)
        os.close(self._fd)

    def _arm(self) -> None:
        if self._heap and self._heap[0][0] < self._armed_s:
            self._armed_s = self._heap[0][0]
            # Rounded up to a nanosecond, so that the float's rounding cannot make it early.
            seconds, nanoseconds = divmod(int(self._armed_s * 1e9) + 1, 10**9)
            self._library.timerfd_settime(self._fd, _TIMER_ABSOLUTE, _TIMER_SPEC.pack(0, 0, seconds, nanoseconds), None)

    def _wake(self) -> None:
        with contextlib.suppress(BlockingIOError):
            os.read(self._fd, 8)
        self._armed_s = math.inf
        now_s = time.monotonic()
        due: list[Item] = []
        while self._heap and self._heap[0][0] <= now_s:
            due.append(heapq.heappop(self._heap)[2])
        self._arm()
        if due:
            self._on_due(due)


class _DelayedEntry:
    """One entry that waits, for all links together; `head` is the append that it came with, without entries."""

    __slots__ = ("_frame", "head", "raw", "size_bytes")

    def __init__(self, head: Append, raw: msgspec.Raw) -> None:
        self.head = head
        self.raw = raw
        self.size_bytes = len(raw) + WAITING_ENTRY_BYTES
        self._frame: bytes | None = None

    @property
    def frame(self) -> bytes:
        """An append of this entry alone, encoded once for all links."""
        if self._frame is None:
            self._frame = append_frame(self.head.epoch, self.head.start, self.head.commit, [self.raw])
        return self._frame


_Copy = tuple[Link, _DelayedEntry]


class DrawnDelays(NamedTuple):
    """When an entry was made (`time.monotonic`), and the delays drawn for it so far, in ms by follower."""

    since_s: float
    delays_ms: dict[str, float]


class DelayedEntries:
    """All copies that wait, for all links of one node."""

    def __init__(self, loop: asyncio.AbstractEventLoop, network: Network) -> None:
        self._network = network
        self._timer: DeadlineTimer[_Copy] = DeadlineTimer(loop, self._due)

    def replicate(self, links: list[Link], message: Append, since_s: float) -> dict[str, list[float]] | None:
        """Give every link its copies now or later; see `Peers.replicate`."""
        network = self._network
        plain = links if network.quiet else [link for link in links if not network.active(link.peer)]
        if plain:
            frame = encode_frame(message)
            for link in plain:
                link.send_now(frame)
        if len(plain) == len(links):
            return {link.peer: [0.0] * len(message.entries) for link in plain} if network.delayed else None
        head = msgspec.structs.replace(message, entries=[])
        entries = [_DelayedEntry(head, encode_entry(entry)) for entry in message.entries]
        delays_ms = {link.peer: [0.0] * len(entries) for link in plain}
        copies: list[tuple[float, _Copy]] = []
        for link in links:
            conditions = network.conditions(link.peer)
            if conditions.active and not network.cut(link.peer):
                delays_ms[link.peer] = self._simulate(link, conditions, entries, since_s, copies)
        self._timer.schedule(copies)
        return delays_ms if network.delayed else None

    def send_range(self, link: Link, message: Append, drawn: Mapping[int, DrawnDelays]) -> None:
        """Send entries that the follower has missed: at once, but for those of `drawn` whose delay has not passed."""
        network, peer = self._network, link.peer
        in_order, now_s = network.conditions(peer).in_order_delivery, time.monotonic()
        head = msgspec.structs.replace(message, entries=[])
        at_once: list[Entry] = []
        copies: list[tuple[float, _Copy]] = []
        for entry in message.entries:
            due_s = 0.0
            if (known := drawn.get(entry.version)) is not None:
                if peer not in known.delays_ms:
                    known.delays_ms[peer] = network.draw_delay_ms(peer)
                due_s = known.since_s + known.delays_ms[peer] / 1000
            if due_s > now_s:
                copies.append((due_s, (link, _DelayedEntry(head, encode_entry(entry)))))
            else:
                at_once.append(entry)
        if at_once or not copies:
            link.enqueue(encode_frame(msgspec.structs.replace(message, entries=at_once)))
        if copies and link.reserve([entry.size_bytes for _, (_, entry) in copies]):
            self._timer.schedule(_in_order(link, copies) if in_order else copies)

    def forget(self, link: Link) -> None:
        """Drop the copies that wait for `link`."""
        if link.delayed_bytes:
            self._timer.discard(lambda copy: copy[0] is link)
            link.delayed_bytes = 0

    def close(self) -> None:
        """Drop everything and free the timer."""
        self._timer.close()

    def _simulate(
        self,
        link: Link,
        conditions: LinkConditions,
        entries: list[_DelayedEntry],
        since_s: float,
        copies: list[tuple[float, _Copy]],
    ) -> list[float]:
        """Draw the delays of these entries on one link; those that wait are added to `copies`."""
        network, peer, in_order = self._network, link.peer, conditions.in_order_delivery
        drawn_ms = network.draw_delays_ms(peer, len(entries))
        arriving = list(zip(drawn_ms, entries, strict=True))
        if conditions.loss:
            arriving = [copy for copy in arriving if not network.lost(peer)]
        if arriving and not conditions.delayed:
            for frame in _frames([entry for _, entry in arriving]):
                link.send_now(frame)
        elif arriving and link.reserve([entry.size_bytes for _, entry in arriving]):
            held = [(since_s + delay_ms / 1000, (link, entry)) for delay_ms, entry in arriving]
            copies += _in_order(link, held) if in_order else held
        return drawn_ms

    def _due(self, copies: list[_Copy]) -> None:
        together: dict[tuple[Link, int, int], list[_DelayedEntry]] = {}
        for link, entry in copies:
            link.delayed_bytes -= entry.size_bytes
            together.setdefault((link, entry.head.epoch, entry.head.start), []).append(entry)
        for (link, _, _), entries in together.items():
            for frame in _frames(entries):
                link.send_now(frame)


def _in_order(link: Link, copies: list[tuple[float, _Copy]]) -> list[tuple[float, _Copy]]:
    """The same copies, each due no sooner than all that this link was given before it."""
    held = []
    for due_s, copy in copies:
        link.delayed_until_s = max(due_s, link.delayed_until_s)
        held.append((link.delayed_until_s, copy))
    return held


def _frames(entries: list[_DelayedEntry]) -> Iterable[bytes]:
    """Entries of one epoch in as few frames as they fit in, with the latest commit point among them."""
    if len(entries) == 1:
        return (entries[0].frame,)
    head = entries[0].head
    commit = max([entry.head.commit for entry in entries])
    return append_frames(head.epoch, head.start, commit, [entry.raw for entry in entries])
