"""The transaction checker accepts exactly the linearizable histories."""

import pytest

from retinue.lab.histories.checks import LINEARIZABILITY
from retinue.lab.histories.transactions import REPLAY, KeyEvent, Transaction, check_transactions


def write(connection, begin, end, **writes):
    return Transaction(connection, begin, end, {}, writes)


def read(at, **reads):
    return Transaction("reader", at, at + 1, reads)


def events(*texts):
    """Each is `VERSION KEY VALUE`, or `VERSION KEY` for a delete."""
    return [KeyEvent(int(version), key, *(value or [None])) for version, key, *value in map(str.split, texts)]


MSET_AND_SET = [write("one", 0, 90, x="1", y="2"), write("two", 10, 20, x="3")]
PIPELINE = [write("one", 0, 90, data="1"), write("one", 0, 90, flag="2")]
RENEWAL = [write("one", 0, 1, k="ttl"), Transaction("one", 10, 90, {"k": "ttl"}, {"k": "new"})]


@pytest.mark.parametrize(
    ("history", "watch", "broken"),
    [
        ([*MSET_AND_SET, read(30, x="3", y="2")], events("1 x 1", "1 y 2", "2 x 3"), None),
        ([*MSET_AND_SET, read(30, x="3", y=None)], events("1 x 1", "1 y 2", "2 x 3"), LINEARIZABILITY),
        (MSET_AND_SET, events("1 x 1", "2 y 2", "3 x 3"), REPLAY),
        (MSET_AND_SET, events("1 y 2", "2 x 3"), REPLAY),
        ([*PIPELINE, read(30, data="1", flag=None)], events("1 data 1", "2 flag 2"), None),
        ([*PIPELINE, read(30, data=None, flag="2")], events("1 data 1", "2 flag 2"), LINEARIZABILITY),
        (PIPELINE, events("1 flag 2", "2 data 1"), REPLAY),
        (PIPELINE, events("1 data 1", "2 flag 2", "3 flag stray"), REPLAY),
        (PIPELINE, events("1 data 1", "2 flag 2", "3 flag"), LINEARIZABILITY),
        ([write("one", 0, 9, x="1"), write("two", 0, 9, y="2")], events("2 y 2", "1 x 1"), REPLAY),
        ([write("one", 0, 1, x="1"), write("two", 5, 9, y="2")], events("1 y 2", "2 x 1"), REPLAY),
        ([*RENEWAL, read(60, k="ttl")], events("1 k ttl", "2 k new"), None),
        ([*RENEWAL, read(60, k=None)], events("1 k ttl", "2 k new"), LINEARIZABILITY),
        ([RENEWAL[0], read(60, k=None)], events("1 k ttl", "2 k"), None),
        ([RENEWAL[0], read(20, k=None)], events("1 k ttl"), LINEARIZABILITY),
        ([write("one", 0, None, k="1"), read(10, k=None), read(20, k="1")], events("1 k 1"), None),
        ([write("one", 0, None, k="1"), write("two", 0, None, j="2")], events("1 k 1"), None),
        ([write("one", 30, None, k="1"), read(20, k="1")], events("1 k 1"), LINEARIZABILITY),
        ([write("one", 0, 1, k="1"), write("one", 2, None, k=None), read(9, k=None)], events("1 k 1", "2 k"), None),
    ],
)
def test_verdict(history, watch, broken):
    judgement = check_transactions(history, watch, {"ttl": 50})
    assert ({violation.check for violation in judgement.violations}, judgement.undecided) == ({broken} - {None}, 0)
