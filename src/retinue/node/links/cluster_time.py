"""The time of TTLs, which one wrong wall clock cannot move.

A node keeps two *bounds* between which the true time lies. A TTL begins at the later bound, and has ended when the
earlier bound has passed it. So doubt makes a key expire late, and never early.

The bounds run on the node's monotonic clock, and move only as far as evidence demands. The node that dials the others
gathers that evidence: each pong carries a wall clock and the bounds of its sender. Each ping carries the dialer's
bounds, which the receiver adopts. So the bounds outlast a restart while any other node runs.
"""

import time
from collections.abc import Callable, Sequence

import msgspec

from retinue.plumbing import clock

type Bounds = tuple[int, int]
"""The least and the greatest number of nanoseconds by which some clock is ahead of a node's monotonic clock."""

DRIFT = 1e-4
"""The rate at which the bounds widen unless evidence narrows them, because a monotonic clock is not exact either."""


class Reading(msgspec.Struct, frozen=True, array_like=True):
    """The clocks of a node when it responded to a ping."""

    at_ns: int
    """The time on its monotonic clock."""
    wall: Bounds
    bounds: Bounds | None


class ClusterTime:
    """What one node knows of the time."""

    leads_alone: Callable[[], bool] = staticmethod(lambda: False)
    """Whether this node commits without any other, so that it cannot wait for a second clock."""

    def __init__(self) -> None:
        self.has_older_peer = False
        """Whether this node has heard one of a release whose pings and pongs carry no time."""
        self._members = 1
        self._bounds: Bounds | None = None
        self._bounds_ms: tuple[float, float] | None = None
        """The bounds in milliseconds, with which reading the time takes half as long."""
        self._updated_ns = 0
        self._round: dict[str, tuple[int, Bounds]] = {}
        """The wall clocks of the other nodes in this round of pings, each with the arrival of its pong."""

    def earliest_ms(self) -> int:
        """A time that has certainly passed, in ms since 1970, or 0 while the node awaits a second clock.

        It ends TTLs.
        """
        if self._bounds_ms is not None:
            return int(clock.now_s() * 1000 + self._bounds_ms[0])
        return clock.wall_ms() if self._trusts_own_clock() else 0

    def latest_ms(self) -> int:
        """The latest time that it may be, in ms since 1970. It begins TTLs."""
        if self._bounds_ms is not None:
            return int(clock.now_s() * 1000 + self._bounds_ms[1])
        return clock.wall_ms()

    def latest_ns(self) -> int:
        """The time of `latest_ms` in nanoseconds."""
        return time.time_ns() if self._bounds is None else monotonic_ns() + self._bounds[1]

    def set_members(self, count: int) -> None:
        """Note the size of the cluster. The only member of a cluster follows its own wall clock."""
        self._members = count
        if count < 2:
            self._set(None)

    def _set(self, bounds: Bounds | None) -> None:
        self._bounds = bounds
        self._bounds_ms = None if bounds is None else (bounds[0] / 1e6, bounds[1] / 1e6)

    # --- the node that is dialed ---

    def adopt(self, bounds: Bounds) -> None:
        """Take over the bounds that a ping has carried."""
        self._set(bounds)
        self._updated_ns = monotonic_ns()

    def reading(self) -> Reading:
        """This node's clocks, for a pong."""
        return Reading(monotonic_ns(), _own_wall(), self._bounds)

    # --- the node that dials ---

    def bounds_for(self, offset: Bounds) -> Bounds | None:
        """This node's bounds, for a node whose monotonic clock is ahead by `offset`. No delay falsifies them."""
        return None if self._bounds is None else _sum(self._bounds, (-offset[1], -offset[0]))

    def hear(self, name: str, reading: Reading, sent_ns: int, offset: Bounds | None) -> Bounds:
        """Learn from the pong to a ping of `sent_ns`. Returns by how much that node's monotonic clock is ahead.

        `offset` is the result for the previous pong of the same link.
        """
        now_ns, own = monotonic_ns(), _own_wall()
        offset = _narrowed(offset, (reading.at_ns - now_ns, reading.at_ns - sent_ns))
        if _overlap(own, reading.wall) and _overlap(offset, (0, 0)):  # The two nodes share the clocks of one machine.
            offset = (0, 0)
        self._widen(now_ns)
        if reading.bounds is not None:
            self._hear_bounds(_sum(reading.bounds, offset))
        elif self._bounds is None and self._trusts_own_clock():  # The present keys have their TTLs by this clock.
            self._set(own)
        self._round = {other: heard for other, heard in self._round.items() if heard[0] >= sent_ns}
        self._round[name] = now_ns, _sum(reading.wall, offset)
        self._hear_walls([own, *(wall for _, wall in self._round.values())])
        return offset

    def _widen(self, now_ns: int) -> None:
        drift_ns, self._updated_ns = int((now_ns - self._updated_ns) * DRIFT), now_ns
        if self._bounds is not None:
            self._set(_sum(self._bounds, (-drift_ns, drift_ns)))

    def _hear_bounds(self, other: Bounds) -> None:
        if self._bounds is None:
            self._set(other)
        elif not _overlap(self._bounds, other):  # One monotonic clock has stood still, as in a paused virtual machine.
            self._set((min(self._bounds[0], other[0]), max(self._bounds[1], other[1])))

    def _hear_walls(self, walls: Sequence[Bounds]) -> None:
        """Narrow the bounds to the middle of these wall clocks. Only more than a minority can move them elsewhere."""
        middle, minority = _between(walls, _minority(len(walls))), _minority(self._members)
        if self._bounds is None or _overlap(self._bounds, middle):
            self._set(_narrowed(self._bounds, middle))
        elif len(walls) > minority:
            self._set(_narrowed(self._bounds, _between(walls, minority)))

    def _trusts_own_clock(self) -> bool:
        return self._members < 2 or self.has_older_peer or self.leads_alone()


def monotonic_ns() -> int:
    """The clock on which the bounds run. It is not `clock.node_s`, because TTLs keep to real time in tests too."""
    return int(clock.now_s() * 1e9)


def _own_wall() -> Bounds:
    before_ns, wall_ns, after_ns = monotonic_ns(), time.time_ns(), monotonic_ns()
    return wall_ns - after_ns, wall_ns - before_ns


def _minority(count: int) -> int:
    """How many of `count` clocks may be wrong."""
    return max((count - 1) // 2, 1)


def _between(walls: Sequence[Bounds], wrong: int) -> Bounds:
    """The bounds of the time if up to `wrong` of these clocks are wrong, and the others agree."""
    low = sorted(low for low, _ in walls)[-1 - wrong]
    high = sorted(high for _, high in walls)[wrong]
    return min(low, high), max(low, high)


def _narrowed(bounds: Bounds | None, evidence: Bounds) -> Bounds:
    """Move each bound just far enough to lie within `evidence`."""
    low, high = evidence
    return evidence if bounds is None else (min(max(bounds[0], low), high), min(max(bounds[1], low), high))


def _overlap(first: Bounds, second: Bounds) -> bool:
    return first[0] <= second[1] and second[0] <= first[1]


def _sum(first: Bounds, second: Bounds) -> Bounds:
    return first[0] + second[0], first[1] + second[1]
