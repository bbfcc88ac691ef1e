"""The bounds of the time contain the true time, whatever a minority of the clocks shows."""

import time

import pytest
from hypothesis import given
from hypothesis import strategies as st

from retinue.node.links.cluster_time import ClusterTime, monotonic_ns
from retinue.plumbing import clock

pytestmark = pytest.mark.quick

EPOCH_S, HOURS_S = 1_800_000_000, 7200


class Machine:
    def __init__(self, name, booted_s, members):
        self.name, self.booted_s, self.members = name, booted_s, members
        self.error_s = 0
        """By how much the wall clock is ahead."""
        self.restart()

    def restart(self):
        self.time, self.offsets = ClusterTime(), {}
        self.time.set_members(self.members)


class Machines:
    """Machines with virtual clocks, which were booted at different times."""

    def __init__(self, patch, count, round_trip_s=0.0002):
        self.all = [Machine(str(number), -1000.0 * (number + 1), count) for number in range(count)]
        self.now_s, self.round_trip_s, self._running = 0.0, round_trip_s, self.all[0]
        patch.setattr(clock, "now_s", lambda: self.now_s - self._running.booted_s)
        patch.setattr(time, "time_ns", lambda: EPOCH_S * 10**9 + int((self.now_s + self._running.error_s) * 1e9))

    def on(self, machine):
        self._running = machine
        return machine.time

    def ping(self, dialer, *others):
        """Let `dialer` ping the others twice, as it does on a new link."""
        for _ in range(2):
            self.now_s += 0.1
            sender, sent_ns = self.on(dialer), monotonic_ns()
            pings = {each: sender.bounds_for(dialer.offsets[each]) for each in others if each in dialer.offsets}
            self.now_s += self.round_trip_s * 0.8
            for each, bounds in pings.items():
                if bounds is not None:
                    self.on(each).adopt(bounds)
            pongs = {each: self.on(each).reading() for each in others}
            self.now_s += self.round_trip_s * 0.2
            for each, reading in pongs.items():
                dialer.offsets[each] = self.on(dialer).hear(each.name, reading, sent_ns, dialer.offsets.get(each))

    def errors_ms(self, machine):
        """By how much the earliest and the latest time of a machine are ahead of the true time."""
        true_ms = EPOCH_S * 1000 + int(self.now_s * 1000)
        return self.on(machine).earliest_ms() - true_ms, machine.time.latest_ms() - true_ms

    def errors_s(self, machine):
        return tuple(round(each / 1000) for each in self.errors_ms(machine))


@pytest.fixture
def machines(monkeypatch):
    return lambda *arguments: Machines(monkeypatch, *arguments)


@pytest.mark.parametrize("error_s", [-HOURS_S, HOURS_S])
def test_two_clocks_that_disagree_leave_doubt_until_a_third_is_heard(machines, error_s):
    world = machines(3)
    leader, second, third = world.all
    leader.error_s = error_s
    assert world.on(leader).earliest_ms() == 0
    world.ping(leader, second)
    assert world.errors_s(leader) == world.errors_s(second) == (min(error_s, 0), max(error_s, 0))
    world.ping(leader, second, third)
    assert world.errors_s(leader) == world.errors_s(second) == (0, 0)
    world.ping(leader, second)
    assert world.errors_s(leader) == (0, 0)


def test_a_restarted_node_learns_the_time_from_the_one_node_that_still_runs(machines):
    world = machines(3)
    leader, second, third = world.all
    world.ping(leader, second, third)
    leader.restart()
    leader.error_s = -HOURS_S
    world.ping(leader, second)
    assert world.errors_s(leader) == (0, 0)


def test_clocks_that_are_wrong_in_turn_are_no_majority(machines):
    world = machines(3)
    leader, second, third = world.all
    third.error_s = HOURS_S
    world.ping(leader, second, third)
    leader.error_s = HOURS_S
    world.ping(leader, second)
    assert world.errors_s(leader) == (0, 0)


@pytest.mark.parametrize("count", [5, 6])
def test_two_of_five_clocks_do_not_move_the_time_and_three_do(machines, count):
    world = machines(count)
    leader, *others = world.all
    world.ping(leader, *others)
    leader.error_s = others[0].error_s = HOURS_S
    for heard in range(1, count):
        world.ping(leader, *others[:heard])
        assert world.errors_s(leader) == (0, 0)
    others[1].error_s = others[2].error_s = HOURS_S
    world.ping(leader, *others)
    world.ping(leader, *others)
    assert {world.errors_s(each) for each in world.all} == {(HOURS_S, HOURS_S)}


def test_three_of_five_nodes_end_the_doubt(machines):
    world = machines(5)
    leader, second, third, *_ = world.all
    second.error_s = HOURS_S
    world.ping(leader, second, third)
    assert world.errors_s(leader) == (0, 0)


@pytest.mark.parametrize("paused", [0, 1])
def test_a_paused_machine_whose_clocks_stood_still_does_not_hold_the_time_back(machines, paused):
    world = machines(3)
    leader, second, third = world.all
    world.ping(leader, second, third)
    world.now_s += HOURS_S
    world.all[paused].booted_s += HOURS_S
    world.all[paused].error_s = -HOURS_S
    world.ping(leader, second)
    assert world.errors_s(leader) == world.errors_s(second) == (-HOURS_S, 0)
    world.all[paused].error_s = 0
    world.ping(leader, second)
    assert world.errors_s(leader) == world.errors_s(second) == (0, 0)


@pytest.mark.parametrize("rate", [-5e-5, 5e-5])
def test_a_leader_whose_clocks_drift_does_not_take_both_bounds_along(machines, rate):
    world = machines(3)
    leader, second, third = world.all
    world.ping(leader, second, third)
    for _ in range(1000):
        world.now_s += 2
        leader.booted_s -= 2 * rate
        leader.error_s += 2 * rate
        world.ping(leader, second)
    assert world.errors_ms(leader) == pytest.approx(sorted((0, leader.error_s * 1000)), abs=2)


def test_the_only_member_follows_its_own_clock_and_keeps_that_time_when_others_join(machines):
    world = machines(2)
    leader, newcomer = world.all
    world.ping(leader, newcomer)
    leader.time.set_members(1)
    leader.error_s = 60
    assert world.errors_s(leader) == (60, 60)
    newcomer.restart()
    newcomer.error_s = HOURS_S
    world.ping(leader, newcomer)
    leader.time.set_members(2)
    assert world.errors_s(leader) == world.errors_s(newcomer) == (60, 60)


def test_beside_an_older_release_a_leader_keeps_its_own_time(machines):
    world = machines(3)
    leader, second, _ = world.all
    leader.time.has_older_peer = True
    second.error_s = HOURS_S
    assert world.errors_s(leader) == (0, 0)
    world.ping(leader, second)
    assert world.errors_s(leader) == world.errors_s(second) == (0, 0)


def test_with_right_clocks_the_doubt_is_one_round_trip_and_a_busy_link_does_not_raise_it(machines):
    world = machines(3, 0.05)
    leader, second, third = world.all
    world.ping(leader, second, third)
    before = [world.errors_ms(each) for each in world.all]
    assert before[0] == pytest.approx((-10, 40), abs=1)
    world.round_trip_s = 2
    world.ping(leader, second, third)
    assert [world.errors_ms(each) for each in world.all] == [pytest.approx(each, abs=1) for each in before]


def test_nodes_on_one_machine_have_its_exact_time(machines):
    world = machines(3, 0.05)
    for each in world.all:
        each.booted_s = -1000.0
    world.ping(*world.all)
    assert [world.errors_ms(each) for each in world.all] == [pytest.approx((0, 0), abs=1)] * 3


NUMBERS = st.integers(0, 4)
STEPS = st.one_of(
    st.tuples(st.just("set"), st.sampled_from([0, 0.03, -0.03, 30, -30, HOURS_S, -HOURS_S])),
    st.tuples(st.just("restart"), NUMBERS),
    st.tuples(st.just("ping"), st.lists(NUMBERS, min_size=2, unique=True)),
)


@given(st.sampled_from([0.0002, 0.08]), st.lists(STEPS, max_size=30))
def test_no_schedule_with_one_wrong_clock_leaves_the_true_time_outside_the_bounds(round_trip_s, steps):
    with pytest.MonkeyPatch.context() as patch:
        world = Machines(patch, 5, round_trip_s)
        for action, argument in steps:
            if action == "set":
                world.all[0].error_s = argument
            elif action == "restart":
                world.all[argument].restart()
            else:
                world.ping(*(world.all[number] for number in argument))
            for earliest_ms, latest_ms in [world.errors_ms(each) for each in world.all if each.time.earliest_ms()]:
                assert earliest_ms <= 1
                assert latest_ms >= -1
