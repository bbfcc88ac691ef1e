"""The rules of the executor, on a cluster in memory where nothing happens by itself."""

import math
from types import SimpleNamespace

import pytest

from retinue.core.entries import Change, Kind, RichValue
from retinue.core.events import Condition, DiskLow, Outcome, Proposed, Reason, Received
from retinue.core.messages import Rejected, TransferRequest
from retinue.core.replica import Limits
from retinue.node.batch import FULL_BYTES, PIPELINE_BYTES
from retinue.node.commands import Lane, SoloWrite
from retinue.node.executor import STEP_KEYS, Executor
from retinue.node.linger import AGAIN_MOST_S
from retinue.node.requests import Requests
from retinue.node.ttl import alive, read_time
from retinue.node.watched_keys import WatchedKeys
from tests.core.cluster import Cluster, recovering, silent
from tests.core.parts import F1, F2, F3, FOLLOWERS, L

QUORUM = (F1, F2, F3)
TIMEOUT_MS = 1000


class Command:
    """Reads `read`, then writes what `make` makes of their values."""

    def __init__(self, read=(), written=(), make=lambda *values: "v"):
        self.read, self.written, self.make = read, written, make
        self.keys, self.reads = [*read, *written], bool(read)
        self.found = self.result = None

    def run(self, state):
        self.found = [row and row.value.decode() for row in map(state.get, self.read)]
        return [(key, self.make(*self.found)) for key in self.written]

    def finish(self, result):
        assert self.result is None
        self.result = result


def incr(key):
    return Command([key], [key], lambda value: str(int(value or 0) + 1))


def put(key, content="v"):
    return Command([], [key], lambda: content)


class Bench:
    """An executor on one node of a cluster, and its host."""

    separates_writes = commits_are_slow = False

    def __init__(self, cluster, name=L):
        self.cluster, self.name, self.timers = cluster, name, []
        self.requests = Requests(call_id_step=-1)
        self.executor = Executor(self, cluster[name], self.requests, TIMEOUT_MS)

    @property
    def now_ms(self):
        return self.cluster.now

    def wall_ms(self):
        return int(self.cluster.now)

    def call_later(self, delay_s, callback):
        timer = SimpleNamespace(delay_s=delay_s, fire=callback, cancel=lambda: self.timers.remove(timer))
        self.timers.append(timer)
        return timer

    def schedule(self):
        pass

    def on_write(self, write, since_ms, traced):
        pass

    def on_refused(self, commands):
        pass

    def submit(self, *commands):
        """The commands of one connection."""
        lane = Lane()
        for command in commands:
            self.executor.submit(lane, command)
        return commands[0] if len(commands) == 1 else commands

    def solo(self, key, *conditions, value=b"v", **options):
        results = []
        changes = [Change(Kind.PUT, key, value)]
        self.submit(SoloWrite(changes, results.append, 0, self.now_ms + TIMEOUT_MS, conditions=conditions, **options))
        return results

    def fast(self, key, size_bytes=1, exclusive=False):
        results = []
        assert self.executor.try_put(key, "fast", size_bytes, results.append, exclusive)
        return results

    def deliver(self):
        for call_id in [call_id for call_id in self.cluster.replies if call_id < 0]:
            self.requests.answer(call_id, self.cluster.replies.pop(call_id))

    def step(self):
        """Deliver results, end any wait for more clients, and run. Returns the writes of each new entry."""
        self.deliver()
        for timer in self.timers[:]:
            timer.fire()
        writes, replies = self.executor.take()
        self.cluster.step(self.name, Proposed(writes))
        self.cluster.run()
        for reply in replies:
            self.requests.answer(reply.call_id, reply.result)
        self.deliver()
        return [
            [(key, None if row.deleted else row.value.decode()) for key, row in write.change.at(1, 1).writes()]
            for write in writes
        ]


# --- order ---


def test_commands_that_come_together_read_each_other_and_every_write_is_logged():
    bench = Bench(Cluster())
    first, second = bench.submit(incr("n")), bench.submit(incr("n"), put("n", None), incr("n"))
    assert bench.step() == [[("n", "1"), ("n", "2"), ("n", None), ("n", "1")]]
    assert {command.result.version for command in (first, *second)} == {1}
    assert bench.cluster.value(L, "n") == b"1"


def test_a_command_waits_for_a_pending_write_holds_its_keys_and_lets_others_pass():
    bench = Bench(silent())
    bench.submit(put("n", "5"))
    bench.step()
    bench.submit(incr("n"))
    assert bench.step() == []
    assert not bench.executor.try_put("n", "0", 1, print)
    assert not bench.executor.try_put_all([("other", "0", 1), ("n", "0", 1)], print)
    bench.submit(put("n", "0"))
    bench.submit(put("other"))
    assert bench.step() == [[("other", "v")]]
    bench.cluster.ack(QUORUM, 1)
    assert bench.step() == [[("n", "6"), ("n", "0")]]


def test_blind_writes_wait_for_one_command_only_however_many_wait_for_their_key():
    bench = Bench(silent())
    bench.fast("k")
    bench.step()
    for number in range(3):
        bench.solo("k", ("k", Condition(present=True)), value=b"if %d" % number)
        bench.solo("k", value=b"blind")
    assert bench.step() == []
    bench.cluster.ack(QUORUM, 1)
    assert [value for ((_, value),) in bench.step()] == ["if 0", "blind", "blind", "blind"]
    bench.solo("k", value=b"blind")
    assert bench.step() == []
    bench.cluster.ack(QUORUM, 2, 3, 4, 5)
    assert [value for ((_, value),) in bench.step()] == ["if 1", "blind"]


def test_a_connection_has_one_unanswered_entry():
    bench = Bench(silent())
    bench.submit(put("data", "x" * PIPELINE_BYTES), put("flag"))
    assert [len(entry) for entry in bench.step()] == [1]
    assert bench.step() == []
    bench.cluster.release()
    assert bench.step() == [[("flag", "v")]]


def test_a_reply_waits_for_the_entry_only_if_it_depends_on_it():
    bench = Bench(silent())
    bench.submit(put("lock"))
    dependent, independent = bench.submit(Command(["lock"])), bench.submit(Command(["other"]))
    bench.step()
    assert (dependent.found, dependent.result) == (["v"], None)
    assert independent.result.outcome is Outcome.COMMITTED


def test_with_delays_only_commands_that_depend_on_each_other_share_an_entry():
    bench = Bench(Cluster())
    bench.separates_writes = True
    for commands in ([incr("a")], [incr("b"), put("c")], [incr("a")], [incr("b")], [put("a")]):
        bench.submit(*commands)
    assert bench.step() == [[("a", "1"), ("a", "2")], [("b", "1"), ("c", "v"), ("b", "2")], [("a", "v")]]


def test_with_delays_a_write_is_not_put_before_an_entry_that_has_read_its_key():
    bench = Bench(Cluster())
    bench.separates_writes = True
    for commands in ([incr("a")], [incr("b")], [incr("a"), put("b", "0")]):
        bench.submit(*commands)
    assert bench.step() == [[("a", "1"), ("a", "2")], [("b", "1")]]
    assert bench.step() == [[("b", "0")]]


def test_nothing_runs_during_a_leadership_transfer():
    bench = Bench(Cluster())
    bench.cluster.step(L, Received(F1, TransferRequest(bench.cluster[L].epoch)))
    command = bench.submit(incr("n"))
    assert (bench.step(), command.found) == ([], None)
    bench.cluster.step(L, Received(F1, Rejected(1, 8)))
    bench.step()
    assert (command.result.outcome, command.result.reason) == (Outcome.NOT_WRITTEN, Reason.NOT_LEADER)


def test_commands_that_read_wait_for_the_recovery_barrier_until_their_deadline():
    bench = Bench(recovering(), F2)
    late = bench.submit(incr("n"))
    bench.cluster.now += TIMEOUT_MS
    patient = bench.solo("k", ("k", Condition(version=1)))
    assert bench.step() == []
    bench.executor.tick()
    assert (late.result.outcome, late.result.reason) == (Outcome.NOT_WRITTEN, Reason.RECOVERING)
    bench.cluster.release()
    bench.step()
    assert patient[0].outcome is Outcome.COMMITTED


@pytest.mark.parametrize("obstacle", ["none", "pending", "watched", "exclusive", "delays"])
def test_an_update_takes_the_fast_path_only_where_no_rule_concerns_its_key(obstacle):
    bench, command, watched = Bench(silent()), incr("n"), WatchedKeys()
    command.key, command.update = "n", lambda value: "fast"
    bench.separates_writes = obstacle == "delays"
    if obstacle == "watched":
        bench.executor.watch(watched, "n", None)
    if obstacle in ("pending", "exclusive"):
        bench.executor.try_put("n", "0", 1, print, exclusive=True)
    if obstacle == "pending":
        bench.step()
    assert bench.executor.try_update(command)
    bench.step()
    bench.cluster.release()
    bench.step()
    assert (command.result.outcome, bench.executor.pending) == (Outcome.COMMITTED, 0)
    assert bench.cluster.value(L, "n") == (b"fast" if obstacle == "none" else b"1")
    assert watched.is_dirty is (obstacle == "watched")


# --- conditions and retries ---


@pytest.mark.parametrize(
    ("condition", "present", "missing"),
    [
        (Condition(present=True), Reason.OK, Reason.NOT_FOUND),
        (Condition(absent=True), Reason.CONDITION_FAILED, Reason.OK),
        (Condition(version=1), Reason.OK, Reason.CONDITION_FAILED),
        (Condition(version=9), Reason.CONDITION_FAILED, Reason.CONDITION_FAILED),
        (Condition(version=0), Reason.CONDITION_FAILED, Reason.OK),
        (Condition(versions=(9, 1)), Reason.OK, Reason.CONDITION_FAILED),
        (Condition(versions=()), Reason.CONDITION_FAILED, Reason.CONDITION_FAILED),
    ],
)
def test_conditions_are_evaluated_against_committed_state(condition, present, missing):
    bench = Bench(Cluster())
    bench.submit(put("present"), put("deleted"), put("deleted", None), put("expired", RichValue("v", expires_ms=5)))
    bench.step()
    bench.cluster.now = 5
    for key in ("present", "missing", "deleted", "expired"):
        reason, results = present if key == "present" else missing, bench.solo(key, (key, condition))
        bench.step()
        assert (results[0].reason, results[0].current) == (reason, int(key == "present" and reason is not Reason.OK))


def test_a_condition_waits_for_each_earlier_write_of_its_key():
    bench = Bench(silent())
    bench.fast("k")
    first, second = (bench.solo("k", ("k", Condition(version=1))) for _ in range(2))
    assert bench.step() == [[("k", "fast")]]
    bench.cluster.ack(QUORUM, 1)
    assert bench.step() == [[("k", "v")]]
    assert not second
    bench.cluster.release()
    bench.step()
    assert (first[0].version, second[0].reason, second[0].current) == (2, Reason.CONDITION_FAILED, 2)


def test_a_condition_that_waits_too_long_is_refused_and_frees_its_key():
    bench = Bench(silent())
    bench.fast("k")
    results = bench.solo("k", ("k", Condition(version=1)))
    bench.step()
    bench.cluster.now += TIMEOUT_MS
    bench.executor.tick()
    assert (results[0].outcome, results[0].reason) == (Outcome.NOT_WRITTEN, Reason.EXPIRED)
    bench.fast("k")


def test_a_retry_gets_its_first_result_although_its_condition_no_longer_holds_and_the_disk_is_full():
    bench = Bench(Cluster())
    attempts = [bench.solo("k", ("k", Condition(absent=True)), request_id="x") for _ in range(2)]
    bench.step()
    bench.cluster.step(L, DiskLow(True))
    other = bench.solo("k", ("k", Condition(absent=True)))
    bench.step()
    assert [(result.version, result.replayed) for (result,) in attempts] == [(1, False), (1, True)]
    assert other[0].reason is Reason.DISK_LOW


def test_a_leader_without_a_quorum_runs_no_command():
    bench = Bench(Cluster())
    bench.cluster.stop(*FOLLOWERS)
    commands = bench.submit(put("lock"), Command(["lock"]))
    assert bench.step() == []
    assert {command.result.reason for command in commands} == {Reason.NO_QUORUM}


# --- TTLs ---


def test_a_value_stays_while_a_pending_entry_relies_on_it_and_no_longer():
    bench = Bench(Cluster())
    replica = bench.cluster[L]
    bench.submit(put("lease", RichValue("v", expires_ms=50)))
    bench.step()
    bench.cluster.hold_appends(*FOLLOWERS)
    bench.submit(Command(["lease"], ["work"]))
    bench.step()
    bench.cluster.now = 60
    row = replica.read_committed("lease")
    assert alive(replica, "lease", row, 60) == row
    arrived_ms = read_time(replica, "lease", 60)
    later = bench.submit(Command(["lease"], ["more work"]))
    assert bench.step() == [], "it would pin the value again"
    bench.cluster.release()
    assert (alive(replica, "lease", row, 60), alive(replica, "lease", row, arrived_ms)) == (None, row)
    bench.step()
    assert later.found == [None]


def test_a_value_that_the_batch_has_expired_is_absent_while_a_reader_of_its_key_is_pending():
    bench = Bench(silent())
    bench.cluster.now = 60
    bench.submit(Command(["k"], ["other"]))
    bench.step()
    _, reader = bench.submit(put("k", RichValue("v", expires_ms=1)), Command(["k"]))
    bench.step()
    assert reader.found == [None]


# --- WATCH ---


@pytest.mark.parametrize("steps_before_watch", [None, 0, 1])
def test_a_watch_notices_a_key_that_came_and_went(steps_before_watch):
    bench, watched = Bench(silent()), WatchedKeys()
    if steps_before_watch is None:
        bench.executor.watch(watched, "k", None)
    bench.fast("k")
    bench.submit(put("k", None))
    if steps_before_watch is not None:
        for _ in range(steps_before_watch):
            bench.step()
        bench.executor.watch(watched, "k", None)
    assert watched.is_broken(bench.cluster[L].epoch, lambda key: None)
    bench.executor.watchers.remove(watched)
    assert not bench.executor.watchers


# --- bounds ---


def test_each_command_of_a_pipeline_counts_as_pending():
    bench = Bench(Cluster(limits=Limits(max_pending_writes=3)))
    for _ in range(2):
        assert not bench.executor.try_put_all([(key, "v", 1) for key in "abcd"], print)
        commands = bench.submit(*map(incr, "abcde"))
        assert not bench.executor.try_put("f", "v", 1, print)
        bench.step()
        assert [command.result.reason for command in commands] == [Reason.OK] * 3 + [Reason.OVERLOADED] * 2


def test_a_step_runs_a_bounded_number_of_commands():
    bench = Bench(Cluster())
    commands = [bench.submit(Command([str(number)])) for number in range(STEP_KEYS + 1)]
    bench.step()
    assert [command.result is None for command in commands[-2:]] == [False, True]
    bench.step()
    assert bench.executor.pending == 0


def test_a_command_with_a_large_result_gets_an_entry_of_its_own():
    bench = Bench(Cluster())
    bench.fast("small")
    bench.submit(Command(["k"], ["k"], lambda _: "x" * PIPELINE_BYTES))
    assert bench.step() == [[("small", "fast")]]
    bench.fast("small")
    assert [[key for key, _ in entry] for entry in bench.step()] == [["small"], ["k"]]


def test_a_command_that_raises_writes_nothing_and_harms_no_other(caplog):
    bench = Bench(Cluster())
    commands = bench.submit(put("a"), Command(["b"], ["b"], lambda _: 1 / 0), put("c"))
    assert bench.step() == [[("a", "v"), ("c", "v")]]
    assert [command.result.reason for command in commands] == [Reason.OK, Reason.INTERNAL_ERROR, Reason.OK]
    assert "ZeroDivisionError" in caplog.text


def test_what_has_no_version_can_be_refused_for_certain():
    bench = Bench(Cluster())
    results, command, update = bench.fast("a"), bench.submit(incr("b")), incr("c")
    assert bench.executor.try_update(update)
    bench.executor.refuse(Reason.DISK_LOW, math.inf)
    assert {results[0].outcome, command.result.outcome, update.result.outcome} == {Outcome.NOT_WRITTEN}
    assert (bench.step(), bench.executor.pending) == ([], 0)


# --- which puts share an entry, and how long they wait for each other ---


@pytest.mark.parametrize(
    ("key", "size_bytes", "exclusive", "shares"),
    [
        ("other", 1, True, True),
        ("shared", 1, False, True),
        ("shared", 1, True, False),
        ("exclusive", 1, False, False),
        ("other", FULL_BYTES, False, False),
    ],
)
def test_a_put_shares_no_version_that_could_mislead_and_no_full_entry(key, size_bytes, exclusive, shares):
    bench = Bench(Cluster())
    results = [bench.fast("shared"), bench.fast("exclusive", exclusive=True), bench.fast(key, size_bytes, exclusive)]
    bench.step()
    assert [result.version for (result,) in results] == [1, 1, 1 if shares else 2]


def test_writes_wait_until_all_but_one_client_of_the_entry_before_have_written_again():
    bench = Bench(silent())

    def may_leave(key):
        bench.submit(incr(key)) if key < "d" else bench.fast(key)
        return bench.executor.has_work

    assert [may_leave(key) for key in "abcdefgh"] == [True] * 8
    bench.step()
    assert [may_leave(key) for key in "wxyz"] == [False] * 4
    bench.cluster.release()
    bench.deliver()
    (timer,) = bench.timers
    assert timer.delay_s <= AGAIN_MOST_S, "the wait ends also if the clients stay away"
    assert [may_leave(key) for key in "abcdefg"] == [False] * 6 + [True]
    assert not bench.timers
