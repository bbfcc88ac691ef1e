"""Which tests a run has. Each case is in one tier, which its markers decide."""

import argparse
import os
import sys
import zlib
from importlib import import_module
from typing import NamedTuple

import pytest

IS_LONG = bool(os.environ.get("RETINUE_LONG"))

REGULAR_TIERS = ("quick", "main", "full")

SKIP_REASONS = {
    "long": "a campaign, which takes minutes: ./run.sh test --long",
    "slow": "too slow for every run: ./run.sh test --share 1/1",
}


def parse_tiers(text):
    tiers = text.split(",")
    if unknown := [tier for tier in tiers if tier not in REGULAR_TIERS]:
        raise argparse.ArgumentTypeError(f"{unknown[0]!r} is not one of {', '.join(REGULAR_TIERS)}")
    return tiers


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
        is_wanted = IS_LONG or tier_of(item) == "slow"
        return is_wanted and zlib.crc32(item.nodeid.encode()) % self.count == self.number - 1


def mark_folders(items):
    """Give each folder the `pytestmark` of its `__init__.py`. pytest itself reads that name only in files of tests."""
    for folder in {node for item in items for node in item.iter_parents() if isinstance(node, pytest.Package)}:
        if marker := getattr(import_module(folder.nodeid.replace("/", ".")), "pytestmark", None):
            folder.add_marker(marker)


def tier_of(item):
    """`long` and `slow` come first. Of the other markers, the closest counts: that of the test, its file or folder."""
    case = item.callspec.id if hasattr(item, "callspec") else None
    for tier in SKIP_REASONS:
        if any(case not in marker.kwargs.get("unless", ()) for marker in item.iter_markers(tier)):
            return tier
    if item.get_closest_marker("root"):
        return "full"
    return next((marker.name for marker in item.iter_markers() if marker.name in REGULAR_TIERS), "full")


def select(config, items):
    """Keep the tests of the run's tiers and share. A run that names neither says why it skips the slower tiers."""
    share, tiers = config.getoption("share"), config.getoption("tiers")
    kept, deselected = [], []
    for item in items:
        tier = tier_of(item)
        is_wanted = (not share or share.has(item)) and (not tiers or tier in tiers)
        (kept if is_wanted else deselected).append(item)
        if tier in SKIP_REASONS and not (share or tiers or IS_LONG):
            item.add_marker(pytest.mark.skip(reason=SKIP_REASONS[tier]))
        elif item.get_closest_marker("root") and (sys.platform != "linux" or os.geteuid() != 0):
            item.add_marker(pytest.mark.skip(reason="needs root on Linux"))
    config.hook.pytest_deselected(items=deselected)
    items[:] = kept


def scaled(count):
    """The size of a campaign that usually has `count` seeds, faults or seconds."""
    return max(round(count * float(os.environ.get("RETINUE_CAMPAIGN_SCALE", "1"))), 1)


def campaign_seeds(first, count, per_case):
    """The cases of a campaign over `count` seeds, each with a range of them."""
    seeds = range(first, first + scaled(count))
    parts = [seeds[start : start + per_case] for start in range(0, len(seeds), per_case)]
    return [pytest.param(part, marks=pytest.mark.long) for part in parts]
