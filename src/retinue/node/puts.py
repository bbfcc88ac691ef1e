"""Plain writes that come together and become one entry of the log.

An entry costs the cluster about as much as 25 writes in it. So plain writes wait for each other, by two rules:

1. A write that finds no entry under way leaves at the end of this turn of the event loop. One client notices nothing.
2. Other writes wait for the answer to that entry, and then until its clients have written again, all but one.
   Without the second wait, clients that write all the time fall into small groups that take turns.

A large value does not wait: it leaves as an entry of its own, right behind the writes that came before it.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from retinue.core.messages import ROW_BYTES, Change, Outcome, Reason, Result, Special, Write, content_of, put_all
from retinue.node.requests import Answered

if TYPE_CHECKING:
    from retinue.node.driver import Driver

FULL_BYTES = 128 << 10
"""How much plain writes may have together."""

LARGE_BYTES = 16 << 10
"""A value of this size is an entry of its own: encoding and decoding it in a batch would cost more than the entry."""

TOGETHER_S = 0.005
"""How long a plain write waits at most for the answer to the entry before it."""

AGAIN_S = 0.001
"""How long it waits after that answer, for the clients answered to write again."""

AGAIN_EACH_S, AGAIN_MOST_S = 20e-6, 0.005
"""What each of these clients adds to that time, and the limit of the sum."""


class Puts:
    """The plain writes that wait: each of one key, without a condition or a request id.

    `clients` get the answer. `behind`: the token of the entry that they wait for, 0 if they may leave; `_timer` ends
    that wait. `_enough`: this number of writes waits no longer. `_most`: this number fills the entry. `_free_bytes`:
    the room in the entry; 0 before its first write, and once it has `_most` writes. `_since_ms`: when its first write
    came.
    """

    def __init__(self, driver: Driver) -> None:
        self.clients: list[Answered] = []
        self.behind = 0
        self._driver = driver
        self._contents: dict[str, str | Special] = {}
        self._told: set[str] = set()
        self._most = self._enough = self._free_bytes = 0
        self._since_ms = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def put(self, change: Change, client: Answered, *, told: bool = False) -> None:
        """Write a key, and call `client` with the result. Of two writes to one key the later counts.

        All writes of an entry get the same version. So if a client is `told` its version, no other write to the key may
        be in the entry: the client could take the other value for its own.
        """
        key, value = change.key, change.value
        if len(value) >= LARGE_BYTES:
            if self._make_room(client):
                self._enter(change, [client], self._driver.now_ms)
            return
        if told and key in self._contents:
            self.close()
        self.add(key, content_of(value, change.encoding, change.expires_ms), ROW_BYTES + len(key) + len(value), client)
        if told and key in self._contents:
            self._told.add(key)

    def add(self, key: str, content: str | Special, size_bytes: int, client: Answered) -> None:
        """The same for a client that is not told its version, with the value as it stands in a batch."""
        if (size_bytes > self._free_bytes or key in self._told) and not self._begin_entry(client):
            return
        self._contents[key] = content
        self._free_bytes -= size_bytes
        self.clients.append(client)
        count = len(self.clients)
        if count == self._most:
            self._free_bytes = 0
        if count == self._enough:
            self._release()

    def would_follow(self, client: Answered, key: str, size_bytes: int) -> bool:
        """Whether `add` would put this write into an entry that ends with a write of `client`."""
        # An empty entry has no free bytes, so `clients` has a last one.
        return size_bytes <= self._free_bytes and key not in self._told and self.clients[-1] is client

    def _make_room(self, client: Answered) -> int:
        """Close the present entry. Returns how many more writes may be pending; if none, `client` is refused."""
        self.close()
        driver = self._driver
        room = max(0, driver.settings.max_pending_writes - driver.waiting.count)
        if not room:
            if driver.traces is not None:
                driver.traces.tally.refused += 1
            client(Result(Outcome.NOT_WRITTEN, Reason.OVERLOADED))
        return room

    def _begin_entry(self, client: Answered) -> bool:
        """Begin the next entry for a write of `client`; false if that write is refused."""
        driver, traces = self._driver, self._driver.traces
        self._most, self._since_ms = self._make_room(client), driver.now_ms
        if not self._most:
            return False
        # Each write has its own simulated delays, and the live page follows only writes that are an entry.
        if not driver.network.quiet or (traces is not None and traces.lacks_writes()):
            self._most, self.behind = 1, 0
        self._free_bytes = FULL_BYTES
        if not self.behind:
            driver.schedule()
        elif self._timer is None:
            self._wait(TOGETHER_S)
        return True

    def close(self) -> None:
        """Make one entry of the writes that wait, and give it to the driver."""
        if not self.clients:
            return
        self._stop_timer()
        self.behind = self._enter(put_all(self._contents), self.clients, self._since_ms)
        self.clients, self._contents, self._told = [], {}, set()
        self._most = self._enough = self._free_bytes = 0

    def _enter(self, change: Change, clients: list[Answered], since_ms: float) -> int:
        """Give the driver one entry for these clients, who wait since `since_ms`; returns its token."""
        driver = self._driver
        deadline = since_ms + driver.settings.write_timeout_ms
        token = driver.waiting.enter(*clients, deadline=deadline)
        driver.enqueue(Write(token, change, deadline), since_ms)
        return token

    def answered(self, clients: int) -> None:
        """The entry `behind` is answered: let the next one go when its clients have written again, or soon."""
        if clients > 1:
            self._enough = len(self.clients) + clients - 1
            self._wait(min(AGAIN_S + clients * AGAIN_EACH_S, AGAIN_MOST_S))
        else:
            self._release()

    def _wait(self, seconds: float) -> None:
        self._stop_timer()
        self._timer = asyncio.get_running_loop().call_later(seconds, self._release)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _release(self) -> None:
        """Wait no longer."""
        self._stop_timer()
        self.behind = 0
        if self.clients:
            self._driver.schedule()
