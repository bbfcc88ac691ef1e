"""The sorted list in chunks, against a plain list."""

import random
from bisect import bisect_left, insort

import pytest

from retinue.core.keyspace import ranked_list
from retinue.core.keyspace.ranked_list import RankedList


@pytest.mark.parametrize("seed", range(5))
def test_it_agrees_with_a_plain_list_while_it_grows_and_empties(seed, monkeypatch):
    monkeypatch.setattr(ranked_list, "MIN_CHUNK", 3)
    monkeypatch.setattr(ranked_list, "MAX_CHUNK", 8)
    rng, ranked, model = random.Random(seed), RankedList(), []
    for step in range(1200):
        if not model or rng.random() < (0.8 if step < 400 else 0.25):
            insort(model, item := (rng.random(),))
            ranked.insert(*ranked.find(item), item)
        else:
            item = model.pop(rng.choice([0, -1, rng.randrange(len(model))]))
            assert ranked.pop(*ranked.find(item)) == item
        if model:
            rank = rng.randrange(len(model))
            model[rank] = (model[rank][0], step)
            ranked.replace(*ranked.find(model[rank][:1]), model[rank])
        assert (len(ranked), list(ranked), list(reversed(ranked))) == (len(model), model, model[::-1])
        assert len(ranked.chunks) == 1 or all(3 <= len(chunk) <= 8 for chunk in ranked.chunks)
        bound = (rng.random(),)
        assert ranked.rank_of(bound) == bisect_left(model, bound)
        ranks = range(*sorted(rng.choices(range(len(model) + 1), k=2)))[:: rng.choice([1, -1])]
        assert ranked.at_ranks(ranks) == [model[rank] for rank in ranks]
        assert all(ranked[rank] == ranked[rank - len(model)] == model[rank] for rank in ranks[:3])
    assert len(ranked.chunks) == 1
