"""Locks on open files."""

import pytest

from retinue.plumbing.file_locks import flock

pytestmark = pytest.mark.quick


@pytest.fixture
def opened_twice(tmp_path):
    with (tmp_path / "lock").open("wb") as first, (tmp_path / "lock").open("rb") as second:
        yield first.fileno(), second.fileno()


def test_an_exclusive_lock_refuses_others_until_it_is_released(opened_twice):
    first, second = opened_twice
    assert flock(first)
    assert (flock(second), flock(second, "shared")) == (False, False)
    flock(first, "unlock")
    assert flock(second, wait=True)


def test_shared_locks_admit_each_other(opened_twice):
    assert [flock(descriptor, "shared") for descriptor in opened_twice] == [True, True]
