"""A leader of the test's own, its client, and the clock of locks."""

import sys

import pytest

from retinue import Client
from retinue.plumbing import clock
from tests.serving import WAIT_S


@pytest.fixture
def leader(start_leader, monkeypatch):
    # This node always responds, so only a stall of the machine could make a lock give up its cleanup.
    monkeypatch.setattr("retinue.client.lease.CLEANUP_S", WAIT_S)
    return start_leader()


@pytest.fixture
def client(leader):
    with Client(leader.http.url) as opened:
        yield opened


@pytest.fixture
def pass_time(monkeypatch):
    """Advances the clock of locks, so that a TTL can be too long for any stall of the machine."""
    skipped_s = []

    def now_s():
        return clock.now_s() + sum(skipped_s)

    for name, module in list(sys.modules.items()):
        if name.startswith("retinue.client.") and hasattr(module, "now_s"):
            monkeypatch.setattr(module, "now_s", now_s)
    monkeypatch.setattr("retinue.client.lease.CHECK_S", 0.01)
    return skipped_s.append
