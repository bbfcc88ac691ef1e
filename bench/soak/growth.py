"""The samples of a soak, and the growth over its second half.

A leader needs more of everything than a follower, and a store's files grow and shrink with each checkpoint. So growth
compares the means of two whole *rotations*, in each of which every node leads for the same time: the rotation that
ends at the middle of the run, and the rotation that ends the run. They are half the run apart.
"""

from collections.abc import Sequence
from statistics import fmean

import msgspec

LIMIT = 0.05

Usage = dict[str, dict[str, float]]
"""For each process, the amount of each resource."""


class Sample(msgspec.Struct, frozen=True):
    """What the processes use at one time."""

    time_s: float
    rotation: int
    usage: Usage


class Growth(msgspec.Struct, frozen=True):
    """The mean of one resource of one process, in the two rotations."""

    process: str
    resource: str
    middle: float
    end: float

    @property
    def share(self) -> float:
        """The growth, as a share of `middle`."""
        return self.end / self.middle - 1


def growths(samples: Sequence[Sample]) -> list[Growth]:
    """The growth of every resource of every process. The number of rotations must be even."""
    last = samples[-1].rotation

    def mean(process: str, resource: str, rotation: int) -> float:
        return fmean(each.usage[process][resource] for each in samples if each.rotation == rotation)

    return [
        Growth(process, resource, mean(process, resource, last // 2), mean(process, resource, last))
        for process, resources in samples[-1].usage.items()
        for resource in resources
    ]


def pace(totals: Sequence[int]) -> float:
    """The ratio of the work in the two compared rotations. `totals` has the work at the start and after each one."""
    middle = len(totals) // 2
    return (totals[-1] - totals[-2]) / max(totals[middle] - totals[middle - 1], 1)
