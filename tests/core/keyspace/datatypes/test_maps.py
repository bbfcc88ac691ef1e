"""The order of a hash's fields."""

import random

import pytest

from retinue.core.keyspace.datatypes import Hash
from retinue.core.keyspace.datatypes.maps import SORTED_PER_SLICE
from tests.core.keyspace.test_collections import finish


@pytest.mark.parametrize("count", [0, 3, SORTED_PER_SLICE, 2 * SORTED_PER_SLICE + 1])
def test_a_hash_is_sorted_by_field_in_one_slice_or_in_several(count):
    rng, found = random.Random(count), Hash.fresh()
    fields = {rng.randbytes(8): b"%d" % number for number in range(count)}
    found.update(fields)
    assert list(finish(found.in_order())) == sorted(fields.items())
