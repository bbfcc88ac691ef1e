"""Five worker processes contend for one lock, while leaders are killed and holders are paused."""

import multiprocessing
import os
import signal
import threading
from contextlib import contextmanager
from multiprocessing.connection import wait

import psutil
import pytest

from tests.system.cluster.lock_worker import work
from tests.waiting import wait_until

WORKERS = 5


class FencedCounter:
    """The guarded resource. It refuses a token below the highest that it has seen."""

    def __init__(self):
        self.value = self.highest = 0
        self.grants, self.accepted, self.refused, self.lost, self.errors = [], [], [], [], []
        self.lost_after_pause = {}
        self.order = None
        """What the next holder is told to do."""
        self.ordered = None
        """The process id and token of that holder."""

    def serve(self, pids):
        """Answer the workers, given by their pipes, until all have ended."""
        while pids:
            for pipe in wait(list(pids)):
                try:
                    self._handle(pipe, pids[pipe], *pipe.recv())
                except EOFError, OSError:
                    del pids[pipe]

    def _handle(self, pipe, pid, kind, token, value=None):
        if kind == "read":
            self.grants.append(token)
            self.highest, order = max(self.highest, token), self.order
            if order:
                self.order, self.ordered = None, (pid, token)
            pipe.send((self.value, order))
        elif kind == "write":
            is_current = token >= self.highest
            (self.accepted if is_current else self.refused).append(token)
            if is_current:
                self.value = value
            pipe.send(is_current)
        elif kind == "resumed":
            self.lost_after_pause[token] = value
        else:
            (self.lost if kind == "lost" else self.errors).append(token)

    def tell_next_holder(self, order):
        self.ordered, self.order = None, order
        wait_until(lambda: self.ordered, "a worker gets the lock", 60)
        return self.ordered

    def wait_for_writes(self, count):
        goal = len(self.accepted) + count
        wait_until(lambda: len(self.accepted) >= goal, "workers get the lock", 60)


@contextmanager
def contended(client):
    """Spawn the workers, each with a pickled copy of the client."""
    context, counter, workers, pipes = multiprocessing.get_context("spawn"), FencedCounter(), [], []
    for _ in range(WORKERS):
        ours, theirs = context.Pipe()
        workers.append(context.Process(target=work, args=(client, theirs), daemon=True))
        workers[-1].start()
        theirs.close()
        pipes.append(ours)
    pids = {pipe: worker.pid for pipe, worker in zip(pipes, workers, strict=True)}
    server = threading.Thread(target=counter.serve, args=(pids,))
    server.start()
    try:
        yield counter
    finally:
        for worker in workers:
            worker.kill()
            worker.join()
        server.join()
        for pipe in pipes:
            pipe.close()


@contextmanager
def paused_holder(counter):
    """Stop a holder between its read and its write, until others have taken over."""
    pid, token = counter.tell_next_holder("pause")
    wait_until(lambda: psutil.Process(pid).status() == psutil.STATUS_STOPPED, "the holder stops")
    yield
    counter.wait_for_writes(3)
    os.kill(pid, signal.SIGCONT)
    wait_until(lambda: token in counter.lost, "the holder gets LockLost")
    assert counter.lost_after_pause[token] is True
    assert token in counter.refused


@pytest.mark.parametrize("kills", [1, pytest.param(10, marks=(pytest.mark.slow, pytest.mark.timeout(600)))])
def test_a_fenced_resource_sees_no_stale_write(retinue_cluster, kills):
    def kill_leader():
        leader = retinue_cluster.wait_for_leader()
        leader.kill()
        counter.wait_for_writes(10)
        return leader

    with retinue_cluster.client(timeout_s=60) as client, contended(client) as counter:
        counter.wait_for_writes(10)
        for number in range(kills):
            # The leader dies under a paused holder, under one that must renew, or amid acquisitions and releases.
            if number % 3 == 0:
                with paused_holder(counter):
                    killed = kill_leader()
            else:
                if number % 3 == 1:
                    counter.tell_next_holder("linger")
                killed = kill_leader()
            if number + 1 < kills:
                killed.start()
    print(f"{len(counter.accepted)} writes accepted, {len(counter.refused)} refused; {len(counter.lost)} locks lost")
    assert counter.errors == []
    assert len(set(counter.grants)) == len(counter.grants)
    # A holder whose token is below an earlier one is refused, and reports an error unless its lease had ended.
    assert counter.accepted == sorted(counter.accepted)
    assert counter.value == len(counter.accepted), "an increment was overwritten"
