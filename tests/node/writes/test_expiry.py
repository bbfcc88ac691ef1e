"""Active TTL expiry, on an in-memory cluster that the test steps by hand."""

import itertools

from retinue.core.entries import RichValue, encode_batch
from retinue.core.events import DiskLow, Proposed, Write
from retinue.core.replica import Limits
from retinue.node.writes.expiry import COMMAND_KEYS, MIN_WINDOW, RETRY_MS
from tests.core.cluster import Cluster
from tests.core.parts import F1, L
from tests.node.writes.test_executor import Command, Harness, put

BRIEF = RichValue("v", expires_ms=1)


class Expiring(Harness):
    """A harness with expiry, whose tasks wait in `tasks`."""

    def __init__(self, cluster=None, name=L):
        super().__init__(cluster or Cluster(1, 1), name)
        self.expiry = self.executor.expiry
        self.cluster.advance(10)
        self.expiry.tick()

    def fill(self, count, content=BRIEF):
        change = encode_batch({f"k{number}": content for number in range(count)})
        self.cluster.handle(self.name, Proposed([Write(1, change, 1e9)]))
        self.cluster.run()

    def commit(self):
        """Like `run_pass`, but returns only the number of entries."""
        for timer in self.timers[:]:
            timer.fire()
        writes, _ = self.executor.take()
        self.cluster.handle(self.name, Proposed(writes))
        self.cluster.run()
        self.deliver()
        return len(writes)


def test_a_backlog_is_deleted_in_batches_without_another_tick():
    harness, count = Expiring(), 3 * MIN_WINDOW
    harness.fill(count)
    assert harness.cluster[L].log.rows.ttl_count == count
    harness.expiry.tick()
    entries = harness.commit()
    assert harness.expiry.deleted == MIN_WINDOW
    assert entries + harness.commit() + harness.commit() <= count / COMMAND_KEYS
    assert (harness.expiry.deleted, harness.cluster[L].log.rows.ttl_count, len(harness.cluster[L].log.rows)) == (
        count,
        0,
        0,
    )
    assert not harness.executor.queue.pending


def test_expiry_keeps_up_with_clients_that_fill_every_pass():
    harness, names, clients, backlogs = Expiring(), map(str, itertools.count()), [], []
    for _ in range(12):
        clients = [command for command in clients if command.result is None]
        while len(clients) < 12:
            clients.append(harness.submit(Command([], list(itertools.islice(names, COMMAND_KEYS)), lambda: BRIEF)))
        harness.expiry.tick()
        harness.commit()
        backlogs.append(harness.cluster[L].log.rows.ttl_count)
    assert max(backlogs[6:]) <= max(backlogs[:6]), backlogs


def test_expiry_is_not_refused_when_clients_have_reached_their_limit():
    harness = Expiring(Cluster(1, 1, Limits(max_pending_writes=2)))
    harness.fill(3)
    harness.submit(put("a"), put("b"))
    harness.expiry.tick()
    harness.commit()
    assert harness.expiry.deleted == 3


def test_values_written_after_their_keys_were_taken_stay_and_expire_later():
    harness = Expiring()
    harness.fill(3)
    harness.submit(put("k0"), put("k1", RichValue("v", expires_ms=500)))
    harness.expiry.tick()
    harness.commit()
    assert (sorted(harness.cluster[L].log.rows), harness.expiry.deleted) == (["k0", "k1"], 1)
    harness.cluster.advance(500)
    harness.expiry.tick()
    harness.commit()
    assert (sorted(harness.cluster[L].log.rows), harness.expiry.deleted) == (["k0"], 2)


def test_a_refused_delete_is_repeated_after_a_pause():
    harness = Expiring()
    harness.fill(3)
    harness.cluster.handle(L, DiskLow(True))
    harness.expiry.tick()
    harness.commit()
    harness.cluster.handle(L, DiskLow(False))
    harness.expiry.tick()
    assert not harness.executor.queue.pending
    harness.cluster.advance(RETRY_MS)
    harness.expiry.tick()
    harness.commit()
    assert harness.expiry.deleted == 3


def test_a_new_leader_indexes_in_slices_and_only_if_there_are_ttls():
    old = Expiring()
    assert not old.tasks
    old.fill(3 * COMMAND_KEYS)
    old.cluster.promote(F1)
    old.cluster.run()
    new = Expiring(old.cluster, F1)
    assert [len(list(task)) for task in new.tasks] == [3]
    new.expiry.tick()
    new.commit()
    assert new.expiry.deleted == MIN_WINDOW
    new.commit()
    assert new.expiry.deleted == 3 * COMMAND_KEYS
    assert old.cluster[L].log.rows.ttl_index is None
