"""Linearizability checker for multi-key transactions, including connection order and the events of a watch.

Each put must write a unique value. The watch then fixes the order of the writes of each key, and the search only has to
interleave the transactions. One may come next if no other ended before it began, it is the next of its connection, its
reads match the state, and its writes are the next ones of their keys. A value with a TTL may become absent at any point
from its expiry on, but never reappears.
"""

import math
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import msgspec

from retinue.lab.histories.checks import LINEARIZABILITY, CheckResult, Violation

REPLAY = "watch replays the history"
MAX_STATES = 200_000


class Transaction(msgspec.Struct, frozen=True, eq=False):
    """One atomic operation. In `reads` and `writes`, `None` stands for an absent key."""

    connection: str
    invoked_ms: float
    completed_ms: float | None
    """When the response arrived; `None` if the outcome is unknown. `writes` is then what the transaction may write."""
    reads: Mapping[str, str | None] = {}
    writes: Mapping[str, str | None] = {}

    @property
    def values(self) -> list[str]:
        """The values that the transaction puts."""
        return [value for value in self.writes.values() if value is not None]


class KeyEvent(NamedTuple):
    """One event of a watch: a put, or a delete (`value` is `None`)."""

    version: int
    key: str
    value: str | None


def check_transactions(
    history: Sequence[Transaction], events: Sequence[KeyEvent], expiries_ms: Mapping[str, float]
) -> CheckResult:
    """Check a history on keys that were absent at first. It lists each connection in order, without refused writes.

    `events` is the whole watch of these keys. `expiries_ms` has the earliest expiry of each value with a TTL.
    """
    violations = [*_check_replay(history, events), *_check_watch_order(history, events)]
    if violations:
        return CheckResult(violations)
    search = _Search(history, events, expiries_ms)
    found = search.run()
    if found is None:
        return CheckResult(undecided=1)
    return CheckResult([] if found else [Violation(LINEARIZABILITY, f"no order explains one of {search.stuck}")])


def _check_replay(history: Sequence[Transaction], events: Sequence[KeyEvent]) -> Iterator[Violation]:
    """Check that the watch shows each acknowledged put exactly once, and no put that was never sent.

    The puts of one transaction must share a version, and those of one connection must be in order.
    """
    places = {event.value: place for place, event in enumerate(events) if event.value is not None}
    written = {value for each in history for value in each.values}
    for value, count in Counter(event.value for event in events if event.value is not None).items():
        if count > 1 or value not in written:
            yield Violation(REPLAY, f"{value!r} is shown {count} times, and was written {int(value in written)} times")
    last: dict[str, int] = defaultdict(lambda: -1)
    for each in history:
        shown = [places[value] for value in each.values if value in places]
        if len(shown) < len(each.values) and (shown or each.completed_ms is not None):
            yield Violation(REPLAY, f"a write is missing of {each}")
        elif len({events[place].version for place in shown}) > 1:
            yield Violation(REPLAY, f"several versions have the writes of {each}")
        elif shown and min(shown) < last[each.connection]:
            yield Violation(REPLAY, f"an earlier write of its connection comes after {each}")
        last[each.connection] = max([last[each.connection], *shown])


def _check_watch_order(history: Sequence[Transaction], events: Sequence[KeyEvent]) -> Iterator[Violation]:
    """Check that the watch's versions never go back, and that its puts respect the real-time order of their writes."""
    writers = {value: each for each in history for value in each.values}
    version, invoked_ms = 0, -math.inf
    for event in events:
        if event.version < version:
            yield Violation(REPLAY, f"{event} comes after version {version}")
        version = event.version
        if (each := writers.get(event.value or "")) is not None:
            if each.completed_ms is not None and each.completed_ms < invoked_ms:
                yield Violation(REPLAY, f"a write that began later comes before {each}")
            invoked_ms = max(invoked_ms, each.invoked_ms)


class _State(NamedTuple):
    """A state of the search: how far a linearization has got."""

    done: tuple[int, ...]
    """For each connection, how many of its transactions are in the linearization so far."""
    written: tuple[int, ...]
    """For each key, how many of its events in the watch the linearization has explained so far."""
    expired: frozenset[str]
    """The keys whose value has passed its TTL at this point of the linearization."""
    spent: tuple[int, ...]
    """For each key, how many of its deletes with an unknown outcome the linearization has used so far."""


def _increment(counts: tuple[int, ...], index: int) -> tuple[int, ...]:
    return (*counts[:index], counts[index] + 1, *counts[index + 1 :])


class _Search:
    """A depth-first search for a linearization."""

    def __init__(
        self, history: Sequence[Transaction], events: Sequence[KeyEvent], expiries_ms: Mapping[str, float]
    ) -> None:
        self.stuck: list[Transaction] = []  # the next transactions at the deepest point reached
        self._expiries_ms = expiries_ms
        keys = {event.key for event in events} | {key for each in history for key in (*each.reads, *each.writes)}
        self._index = {key: index for index, key in enumerate(sorted(keys))}
        self._values: list[list[str | None]] = [[None] for _ in keys]
        for event in events:
            self._values[self._index[event.key]].append(event.value)
        connections: dict[str, list[Transaction]] = defaultdict(list)
        self._unknown_puts: dict[str | None, Transaction] = {}
        self._unknown_deletes_ms: dict[str, list[float]] = defaultdict(list)
        for each in sorted(history, key=lambda each: each.invoked_ms):
            if each.completed_ms is not None:
                connections[each.connection].append(each)
            elif each.values:
                self._unknown_puts.update(dict.fromkeys(each.values, each))
            else:
                for key in each.writes:
                    self._unknown_deletes_ms[key].append(each.invoked_ms)
        self._connections = list(connections.values())
        self._last_readers: dict[str | None, dict[int, int]] = defaultdict(dict)
        for number, transactions in enumerate(self._connections):
            for place, each in enumerate(transactions):
                for value in filter(None, each.reads.values()):
                    self._last_readers[value][number] = place

    def run(self) -> bool | None:
        """Whether there is an order; `None` if the search gives up."""
        zeros = (0,) * len(self._values)
        end = tuple(map(len, self._connections)), tuple(len(values) - 1 for values in self._values)
        stack = [_State((0,) * len(self._connections), zeros, frozenset(), zeros)]
        seen, furthest = set(stack), -1
        while stack and len(seen) < MAX_STATES:
            state = stack.pop()
            if (state.done, state.written) == end:
                return True
            heads = [
                (number, transactions[place])
                for number, (transactions, place) in enumerate(zip(self._connections, state.done, strict=True))
                if place < len(transactions)
            ]
            if sum(state.done) > furthest:
                furthest, self.stuck = sum(state.done), [each for _, each in heads]
            following = [each for each in self._successors(state, heads) if each not in seen]
            seen.update(following)
            stack += following
        return None if stack else False

    def _successors(self, state: _State, heads: list[tuple[int, Transaction]]) -> list[_State]:
        """The possible next states, the most likely last."""
        until_ms = min([each.completed_ms or 0.0 for _, each in heads], default=math.inf)
        found = [after for key in self._index for after in self._unattributed(state, key, until_ms)]
        for number, each in heads:
            if each.invoked_ms <= until_ms:
                after = self._apply(state._replace(done=_increment(state.done, number)), each, until_ms)
                if after is not None and after[1:] == state[1:]:
                    return [after]  # The transaction changes nothing, so taking it first excludes no order.
                found.append(after)
        return [after for after in found if after is not None]

    def _unattributed(self, state: _State, key: str, until_ms: float) -> Iterator[_State | None]:
        """Yield the search state in which a key's next watch event has happened without an acknowledged transaction.

        The event is attributed to an operation with an unknown outcome, or to TTL expiry.
        """
        index = self._index[key]
        values, place = self._values[index], state.written[index]
        if place + 1 == len(values):
            return
        if values[place + 1] is not None:
            each = self._unknown_puts.get(values[place + 1])
            if each is not None and each.invoked_ms <= until_ms:
                yield self._apply(state, each, until_ms)
        elif self._may_expire(values[place], until_ms):
            yield self._write(state, key, None)
        elif state.spent[index] < bisect_right(self._unknown_deletes_ms[key], until_ms):
            yield self._write(state._replace(spent=_increment(state.spent, index)), key, None)

    def _apply(self, state: _State, transaction: Transaction, until_ms: float) -> _State | None:
        for key, found in transaction.reads.items():
            value = None if key in state.expired else self._present(state, key)
            if found is None and self._may_expire(value, until_ms) and not self._is_needed(state, value):
                state = state._replace(expired=state.expired | {key})
            elif found != value:
                return None
        for key, value in transaction.writes.items():
            if (after := self._write(state, key, value)) is None:
                return None
            state = after
        return state

    def _write(self, state: _State, key: str, value: str | None) -> _State | None:
        index = self._index[key]
        place = state.written[index]
        if self._values[index][place + 1 : place + 2] != [value] or self._is_needed(state, self._present(state, key)):
            return None
        return state._replace(written=_increment(state.written, index), expired=state.expired - {key})

    def _present(self, state: _State, key: str) -> str | None:
        index = self._index[key]
        return self._values[index][state.written[index]]

    def _may_expire(self, value: str | None, until_ms: float) -> bool:
        return value is not None and value in self._expiries_ms and self._expiries_ms[value] <= until_ms

    def _is_needed(self, state: _State, value: str | None) -> bool:
        """Whether a transaction that has not happened yet has read this value."""
        return any(state.done[number] <= place for number, place in self._last_readers[value].items())
