"""Replacing and removing a dead member while an addition is pending, or after the loss of a majority."""

import pytest

from retinue.core.entries import Location
from retinue.core.events import Reason
from tests.core.parts import F1, F2, F3, F4, L, write
from tests.core.test_members import NEW, Growing


def at(name):
    return Location(name, name)


def replace(cluster, call_id, name, location=None):
    cluster.wipe(name)
    cluster.request(call_id, name, location or at(name))
    cluster.start(name)
    cluster.advance(100, 5)


def assert_writes(cluster):
    cluster.propose(write(9, value=b"after"))
    cluster.advance(100)
    cluster.assert_committed(9)


def test_an_addition_that_needs_a_dead_member_is_not_proposed():
    cluster = Growing(1, 1)
    cluster.request(2, "", NEW)
    cluster.stop(F1)
    cluster.start(F2)
    cluster.advance(100, 3)
    cluster.assert_refused(2, Reason.NO_QUORUM)
    assert (cluster.result(2).reach.missing, cluster[L].log.last) == ((F1,), 1)
    replace(cluster, 3, F1)
    cluster.assert_committed(3)
    assert_writes(cluster)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_replacement_commits_the_addition_that_waits_for_the_dead_member(restarts):
    cluster = Growing(1, 1)
    cluster.hold_appends(F1)
    cluster.add(2, F2, 1)
    cluster.lose()
    cluster.stop(F1)
    if restarts:
        cluster.restart(L)
        cluster.promote(L)
        cluster.advance(100, 5)
    assert cluster.leading().reconfiguration.is_joint
    replace(cluster, 3, F1)
    cluster.assert_committed(3)
    assert_writes(cluster)
    roster = cluster[F2].trusted_configuration.roster
    assert (roster[F1], roster[F2], cluster[F1].voter) == (at(F1), NEW, True)


def test_a_member_that_is_being_removed_is_not_replaced():
    cluster = Growing(2, 1)
    cluster.stop(F2)
    cluster.hold_appends(F1)
    cluster.remove(2, F2, 1)
    cluster.request(3, F2, NEW)
    cluster.assert_refused(3, Reason.BUSY)


def test_removing_a_dead_member_goes_before_an_addition():
    cluster = Growing(2, 1)
    cluster.request(2, "", NEW)
    cluster.stop(F2)
    cluster.remove(3, F2, 1)
    cluster.assert_refused(2, Reason.BUSY)
    cluster.add(4, F3, 1)
    cluster.assert_committed(3, 4)


def test_an_accepted_loss_admits_later_replacements_once_they_make_a_quorum():
    cluster = Growing(4, 2)
    cluster.stop(F1, F2, F3, F4)
    cluster.promote(L, accept_loss=True, within=100)
    cluster.advance(100, 3)
    replace(cluster, 2, F1)
    assert (2 in cluster.replies, cluster[L].log.last) == (False, 1)
    replace(cluster, 3, F2)
    replace(cluster, 4, F3)
    cluster.assert_committed(2, 3, 4)
    assert_writes(cluster)


def test_an_accepted_loss_ends_when_the_members_return():
    cluster = Growing(2, 1)
    cluster.stop(F1, F2)
    cluster.promote(L, accept_loss=True, within=100)
    cluster.advance(100, 3)
    cluster.start(F1)
    cluster.advance(100, 3)
    cluster.stop(F1)
    replace(cluster, 2, F2)
    assert (2 in cluster.replies, cluster[F2].voter) == (False, False)


def test_a_new_disk_at_the_old_address_is_a_replacement_even_if_it_is_linked_first():
    cluster = Growing(2, 1)
    cluster.stop(F1, F2)
    cluster.promote(L, accept_loss=True, within=100)
    cluster.advance(100, 3)
    cluster.wipe(F1)
    cluster.start(F1)
    cluster.advance(100, 3)
    cluster.request(2, F1, NEW)
    cluster.assert_refused(2, Reason.STILL_ANSWERS)
    cluster.request(3, F1, Location("", "", "label"))
    cluster.advance(100, 5)
    cluster.assert_committed(3)
    assert_writes(cluster)
