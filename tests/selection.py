"""Which tests a run has. A case is a default test, a slow test (`slow`), or a part of a campaign (`long`)."""

import argparse
import os
import zlib
from typing import NamedTuple

import pytest

IS_LONG = bool(os.environ.get("RETINUE_LONG"))

SKIP_REASONS = {
    "long": "a campaign, which takes minutes: ./run.sh test --long",
    "slow": "too slow for every run: ./run.sh test --share 1/1",
}


class Share(NamedTuple):
    """One of `count` parts of the slow tests, or with `--long` of all tests. A test's id decides its part."""

    number: int
    count: int

    @classmethod
    def parse(cls, text):
        number, _, count = text.partition("/")
        if not (number.isdecimal() and count.isdecimal() and 0 < int(number) <= int(count)):
            raise argparse.ArgumentTypeError(f"{text!r} is no share: write the third of eight as 3/8")
        return cls(int(number), int(count))

    def has(self, item):
        is_wanted = IS_LONG or kind_of(item) == "slow"
        return is_wanted and zlib.crc32(item.nodeid.encode()) % self.count == self.number - 1


def kind_of(item):
    """`long`, `slow`, or `None` for a default test."""
    case = item.callspec.id if hasattr(item, "callspec") else None
    for kind in SKIP_REASONS:
        if any(case not in marker.kwargs.get("unless", ()) for marker in item.iter_markers(kind)):
            return kind
    return None


def select(config, items):
    """Keep only the tests of the run's share. Without a share, skip those that only `--long` runs."""
    if share := config.getoption("share"):
        config.hook.pytest_deselected(items=[item for item in items if not share.has(item)])
        items[:] = filter(share.has, items)
    elif not IS_LONG:
        for item in items:
            if kind := kind_of(item):
                item.add_marker(pytest.mark.skip(reason=SKIP_REASONS[kind]))


def scaled(count):
    """The size of a campaign that usually has `count` seeds, faults or seconds."""
    return max(round(count * float(os.environ.get("RETINUE_CAMPAIGN_SCALE", "1"))), 1)


def campaign_seeds(first, count, per_case):
    """The cases of a campaign over `count` seeds, each with a range of them."""
    seeds = range(first, first + scaled(count))
    parts = [seeds[start : start + per_case] for start in range(0, len(seeds), per_case)]
    return [pytest.param(part, marks=pytest.mark.long) for part in parts]
