"""The caption of a grid says what the grid leaves out."""

import pytest

from retinue.lab.early_responses import Acknowledged
from retinue.lab.grader.probes import early_responses, replicas
from retinue.lab.histories.replicas import Settled


@pytest.mark.parametrize(
    ("others", "note"),
    [
        (0, ""),
        (1, " The other key is not shown: it is not known to lack a copy."),
        (4, " The other 4 keys are not shown: none is known to lack a copy."),
    ],
)
def test_single_writes_without_a_loss_are_counted(others, note):
    assert replicas._caption_of_losses(others) == f"Keys that were written once.{note}"


@pytest.mark.parametrize(("count", "note"), [(12, ""), (24, " These are the last 12 of 24 keys.")])
def test_a_grid_of_many_keys_says_which_it_shows(count, note):
    settled = Settled(leader="leader", dumps={"leader": {}}, differences={}, waited_ms=0, quiet_ms=0, silent={})
    grid = replicas._grid(settled, [str(number) for number in range(count)], "Keys.")
    assert (grid.caption, grid.columns[-1], len(grid.rows["leader"])) == (f"Keys.{note}", f"key {count}", 12)


def test_a_grid_of_many_early_responses_says_which_it_shows():
    writes = [Acknowledged(1, [], 0)] * 24 + [Acknowledged(1, ["follower1"], 1)] * 12
    grid = early_responses._grid(["follower1"], writes)
    assert grid.caption.endswith(" These are the last 12 of 36 writes.")
    assert (len(grid.columns), grid.rows) == (12, {"follower1": [("A", "good")] * 12})
