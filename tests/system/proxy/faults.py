"""Ways to lose a leader. Each is a context manager, whose block waits for the next leader."""

import os
import signal
import time
from contextlib import contextmanager


@contextmanager
def _frozen(*pids):
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def _freeze_before_replies(leader, followers):
    """The followers get the last writes, so the next leader commits them. This leader has not replied to them."""
    pid = leader.pid
    with _frozen(*[node.pid for node in followers]):
        time.sleep(0.1)
        os.kill(pid, signal.SIGSTOP)
    time.sleep(0.05)


@contextmanager
def kill(leader, followers):
    leader.kill()
    yield


@contextmanager
def kill_before_replies(leader, followers):
    _freeze_before_replies(leader, followers)
    leader.kill()
    yield


@contextmanager
def freeze(leader, followers):
    with _frozen(leader.pid):
        yield


@contextmanager
def freeze_before_replies(leader, followers):
    _freeze_before_replies(leader, followers)
    with _frozen(leader.pid):
        yield


@contextmanager
def stop(leader, followers):
    leader.stop()
    yield


FAULTS = [kill_before_replies, stop, freeze_before_replies, kill, kill_before_replies, freeze, stop]
"""The length shares no factor with the other periods of the seeds, so each fault meets each kind of workload."""
