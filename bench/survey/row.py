"""A row, which is one feature beside its peer, and the sizes at which it runs."""

import random
from collections.abc import Callable
from typing import NamedTuple

from bench.survey.trial import Trial

SPREAD = 1.25
"""A drawn size is within this factor of its nominal size."""

SERVER, CLIENT, BOTH = "server", "client", "both"
"""Whose CPU time a ratio compares."""

Work = Callable[[Trial], None]
"""One side of a row. It sets up, and then has one timed block in each of the trial's rounds."""


class Sizes(NamedTuple):
    """The nominal sizes of a row's data before its first round. No drawn size exceeds `maximum`."""

    unit: str
    small: int
    large: int
    maximum: int = 1_000_000_000

    def draw(self, seed: int, scale: float) -> list[int]:
        """The small size, and the large one unless `scale` brings it down to the small one."""
        rng = random.Random(f"{seed} {self}")
        nominal = sorted({self.small, max(self.small, self.large * scale)})
        return [min(round(size * SPREAD ** rng.uniform(-1, 1)), self.maximum) for size in nominal]


KEYS = Sizes("keys", 100, 100_000)
FEW_KEYS = Sizes("keys", 10, 10)
BATCH = Sizes("keys", 10, 1000, maximum=1000)
BYTES = Sizes("bytes", 100, 1_000_000, maximum=5_000_000)
CLIENTS = Sizes("clients", 1, 32, maximum=100)


class Row(NamedTuple):
    """Both sides get the same data, and must come to the same results."""

    name: str
    sizes: Sizes
    peer: str
    ours: Work
    theirs: Work
    figures: tuple[str, ...]
    is_single: bool = False
    """Whether a round is one operation, because that is long or uses up its data."""
