"""Watches: every committed change, once and in order, for clients that follow the store.

A watcher is told of versions up to the trusted prefix only. They are final, and equal on every node, so it may go on at
another node after the last version that it was told.

The log in the store is the source, and nothing is queued for a watcher. After steps of the core, one read of the log
serves all watchers that have seen everything before: `_recent` keeps its last few MiB. A watcher that is further behind
reads the log itself, piece by piece, as fast as its client takes them. If it falls below the floor of the log, the
changes that it lacks are gone, and it ends with `Compacted`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

from retinue.core.entries import ROW_BYTES, Row
from retinue.errors import Compacted, NotServing, StorageError
from retinue.node.driver import Driver
from retinue.node.versions import wait_until_trusted

BOOKMARK_S = 5.0
"""After so long without a change, a watcher is told how far it has come. That also keeps its connection open, so it is
more often where idle connections are closed early."""

PACE_S = 0.01
PACE_EACH_S = 0.0002
"""How long changes are collected while writes go on, and how much longer for each watcher. Telling one watcher takes
about 70 us, so all of them together take about a third of the node's time at most."""

PIECE_BYTES = 64 << 10
RECENT_BYTES = 4 << 20


class WatchUpdate(NamedTuple):
    """What a watcher is told: changes in the order of their versions. It has then seen all versions up to `version`."""

    version: int
    changes: list[tuple[str, Row]]


class _Written(NamedTuple):
    """One version: the rows that it wrote, and their size."""

    version: int
    rows: list[tuple[str, Row]]
    size_bytes: int


class Watches:
    """The watchers of one node: `count` of them, at most half as many as there may be connections.

    `_durable`: the log in the store has every version up to this one, and they are trusted. It grows while there are
    watchers. `_recent` has the last versions up to it.
    """

    def __init__(self, driver: Driver) -> None:
        self.count = 0
        self._driver = driver
        self._most = max(1, driver.settings.max_connections // 2)
        self._bookmark_s = min(BOOKMARK_S, driver.settings.idle_timeout_s / 3)
        self._durable = 0
        self._recent: dict[int, _Written] = {}
        self._recent_bytes = 0
        self._stepped = asyncio.Event()
        self._news = asyncio.Event()
        self._reading: asyncio.Task[None] | None = None
        self._stopped = False

    # --- the life of a watcher ---

    async def begin(self, since: int | None) -> int:
        """The version after which a new watcher begins: `since`, or the present one.

        It waits for a version that this node does not have yet. Raises `Compacted`, `NotServing`, and `Conflict` for a
        version that no leader has assigned.
        """
        if since is not None:
            await wait_until_trusted(self._driver, since)
        durable = await self._driver.durable_prefix()
        self._refuse_if_ended()
        if self.count >= self._most:
            raise NotServing(
                f"This node has {self.count} watchers, half as many as connections: watch another node, or raise the "
                "setting max_connections."
            )
        if self._reading is None:
            self._durable = durable
        if since is not None:
            self._refuse_compacted(since)
        return durable if since is None else since

    @contextmanager
    def watcher(self) -> Iterator[None]:
        """Count a watcher. The log is read as long as there is one."""
        self.count += 1
        if self._reading is None:
            self._driver.after_step.add(self._stepped.set)
            self._reading = asyncio.create_task(self._read_on())
        try:
            yield
        finally:
            self.count -= 1
            if self.count == 0:
                self._end_reading()

    async def follow(self, prefix: str, since: int) -> AsyncGenerator[WatchUpdate, None]:
        """The changes of keys with `prefix` after version `since`, until the node stops; first where it begins.

        Raises `Compacted` for a watcher that is too slow, and `NotServing` when this node is put in quarantine.
        """
        yield WatchUpdate(since, [])
        reached, quiet_until_s = since, time.monotonic() + self._bookmark_s
        while not self._stopped:
            self._refuse_if_ended()
            piece = self._next(reached)
            if piece:
                reached = piece[-1].version
            changes = [(key, row) for part in piece for key, row in part.rows if key.startswith(prefix)]
            if changes or time.monotonic() >= quiet_until_s:
                yield WatchUpdate(reached, changes)
                quiet_until_s = time.monotonic() + self._bookmark_s
            if reached < self._durable:
                await asyncio.sleep(0)  # Others have their turn, however much there is to tell.
            else:
                with suppress(TimeoutError):
                    async with asyncio.timeout(quiet_until_s - time.monotonic()):
                        await self._news.wait()

    def stop(self) -> None:
        """The node stops: end all watchers at once, and take no more."""
        self._stopped = True
        self._end_reading()
        self._wake()

    # --- reading the log ---

    async def _read_on(self) -> None:
        """Read what becomes trusted, once for all watchers, and wake them."""
        while True:
            await self._stepped.wait()
            self._stepped.clear()
            with suppress(NotServing):  # The disk is full: there is another step when it no longer is.
                upto = await self._driver.durable_prefix()
                while self._durable < upto:
                    self._read_recent(upto)
                    self._wake()
                    await asyncio.sleep(0 if self._durable < upto else PACE_S + self.count * PACE_EACH_S)

    def _read_recent(self, upto: int) -> None:
        if self._durable < self._driver.replica.log.floor:
            # This node got a copy of the state in place of the log.
            self._forget_recent()
            self._durable = upto
            return
        for written in self._read(self._durable, upto):
            self._recent[written.version] = written
            self._recent_bytes += written.size_bytes
            self._durable = written.version
        while self._recent_bytes > RECENT_BYTES:
            self._recent_bytes -= self._recent.pop(next(iter(self._recent))).size_bytes

    def _next(self, after: int) -> list[_Written]:
        """The next versions for a watcher, about `PIECE_BYTES`; none if it has seen everything."""
        piece: list[_Written] = []
        size_bytes = 0
        while size_bytes < PIECE_BYTES and (written := self._recent.get(after + len(piece) + 1)) is not None:
            piece.append(written)
            size_bytes += written.size_bytes
        if piece or after >= self._durable:
            return piece
        self._refuse_compacted(after)
        return self._read(after, self._durable)

    def _read(self, after: int, upto: int) -> list[_Written]:
        """At least one version after this one, which is not below the floor."""
        try:
            entries = self._driver.store.read_range(after, upto, PIECE_BYTES)
            if not entries:
                raise StorageError(f"The node stops, its log lacks version {after + 1}. Keep its data and report it.")
        except StorageError as error:
            self._driver.fail(error)
            raise
        return [_Written(entry.version, entry.writes(), ROW_BYTES + len(entry.value)) for entry in entries]

    def _refuse_compacted(self, after: int) -> None:
        floor = self._driver.replica.log.floor
        if after < floor:
            raise Compacted(
                f"This node no longer has the changes after version {after}, only those after {floor}: list the keys "
                "again, then watch from the version of the list.",
                floor=floor,
            )

    def _refuse_if_ended(self) -> None:
        name = self._driver.replica.name
        if self._stopped:
            raise NotServing(f"Node {name} is stopping: watch another node.")
        if self._driver.replica.quarantined:
            raise NotServing(
                f"Node {name} is in quarantine, its history differs from the leader's: watch another node."
            )

    def _wake(self) -> None:
        self._news.set()
        self._news.clear()

    def _end_reading(self) -> None:
        if self._reading is not None:
            self._reading.cancel()
            self._reading = None
            self._driver.after_step.discard(self._stepped.set)
            self._forget_recent()

    def _forget_recent(self) -> None:
        self._recent.clear()
        self._recent_bytes = 0
