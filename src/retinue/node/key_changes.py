"""Notifies readers that wait outside the executor, as on a follower, when a key may have changed on this node."""

from collections.abc import Callable, Iterable

from retinue.core.entries import Entry
from retinue.core.keyspace.table import Table
from retinue.node.driver.driver import Driver

Listener = Callable[[], None]
"""A callback for a key that may have changed. It runs within a cycle of the driver, so it only schedules its work."""


class KeyChanges:
    """The listeners of each key. Without any, this costs nothing; with many, a cycle costs only what it has changed."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._log = driver.replica.log
        self._listeners: dict[str, dict[Listener, None]] = {}
        self._newly_trusted: list[Entry] = []
        # The state at the end of the last cycle.
        self._rows: Table | None = None
        self._node_state: object = None
        self._log_state: object = None
        self._untrusted_keys: set[str] = set()

    @property
    def is_readable(self) -> bool:
        """Whether keys can be read: not while a snapshot loads or a new leader recovers.

        Listeners are called afterwards.
        """
        leadership = self._driver.replica.leadership
        return not self._driver.is_loading and (leadership is None or leadership.recovered)

    def add(self, keys: Iterable[str], listener: Listener) -> None:
        """Call `listener` whenever a read of one of these distinct keys may have another result."""
        if not self._listeners:
            self._log.on_trusted = self._newly_trusted.append
            self._driver.after_cycle.add(self._poll)
        for key in keys:
            self._listeners.setdefault(key, {})[listener] = None
            if key in self._log.versions_of:
                self._untrusted_keys.add(key)

    def remove(self, keys: Iterable[str], listener: Listener) -> None:
        """Stop calling `listener` for these keys."""
        for key in keys:
            del self._listeners[key][listener]
            if not self._listeners[key]:
                del self._listeners[key]
        if not self._listeners:
            self._log.on_trusted = self._rows = None
            self._driver.after_cycle.discard(self._poll)

    def _poll(self) -> None:
        for key in self._changed_keys():
            for listener in self._listeners.get(key, ()):
                listener()

    def _changed_keys(self) -> Iterable[str]:
        log, keys, changed = self._log, self._listeners.keys(), set[str]()
        if (log_state := (log.trusted, log.last, len(log.above))) != self._log_state:
            # An untrusted patch appears when the hole before it is filled, and an untrusted delete may be dropped.
            before, self._untrusted_keys = self._untrusted_keys, keys & log.versions_of.keys()
            changed = before.union(self._untrusted_keys, *[keys & each.contents() for each in self._newly_trusted])
            self._log_state = log_state
            self._newly_trusted.clear()
        node_state = self.is_readable, self._driver.exclusion.verdict, bool(log.flushes), log.names.mark
        if log.rows is not self._rows or node_state != self._node_state:
            self._rows, self._node_state = log.rows, node_state
            return keys
        return changed
