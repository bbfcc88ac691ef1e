"""The two rules of typed values, on generated types and documents. Each failure names its seed."""

import copy
import json
import random
from collections import Counter
from functools import partial

import pydantic
import pytest

from retinue.errors import BadRequest, WrongType
from tests.client.shapes import Container, Record, random_record
from tests.selection import IS_LONG

SEEDS = range(5000 if IS_LONG else 200)

pytestmark = pytest.mark.full


def test_each_put_is_refused_or_reads_back_equal(client):
    outcomes = Counter()
    for seed in SEEDS:
        rng = random.Random(seed)
        shape = random_record(rng, has_traps=True)
        try:
            value = shape.value(rng)
        except pydantic.ValidationError:
            continue
        try:
            client.put(f"k{seed}", value)
        except BadRequest:
            outcomes["refused"] += 1
            assert not shape.is_safe, seed
            assert client.get(f"k{seed}") is None, seed
        else:
            outcomes["stored"] += 1
            assert client.get(f"k{seed}", type=type(value)).value == value, seed
    assert min(outcomes["refused"], outcomes["stored"]) > len(SEEDS) / 5


def change_one_field(rng, shape, value, document):
    """Change one field of a record in `value`, and make the same change in `document`."""
    shape, record, fields = rng.choice(shape.records(value, document))
    containers = [
        name
        for name, part in shape.parts.items()
        if isinstance(part, Container) and isinstance(part.element, Record) and getattr(record, name)
    ]
    if not containers or rng.random() < 0.3:
        record.visit_count += 1
        fields[shape.spell("visit_count")] += 1
        return value
    name = rng.choice(containers)
    for container in getattr(record, name), fields[shape.spell(name)]:
        if isinstance(container, dict):
            container["moved"] = container.pop("key0")
        elif len(container) == 2:
            del container[0]
        else:
            container.append(container.pop(0))
    return value


def change_one_field_of_a_copy(rng, shape, value, document):
    """Return a deep copy of `value` with another counter in one record, and make the same change in `document`."""
    value = copy.deepcopy(value)
    shape, record, fields = rng.choice(shape.records(value, document))
    record.visit_count += 1
    fields[shape.spell("visit_count")] += 1
    return value


@pytest.mark.parametrize(("change", "most_refused"), [(change_one_field, 0), (change_one_field_of_a_copy, 0.25)])
def test_an_update_of_one_field_leaves_every_other_field_as_it_was(client, change, most_refused):
    refused = []
    for seed in SEEDS:
        rng = random.Random(seed)
        shape = random_record(rng, has_traps=False)
        client.put("k", stored := shape.document(rng))
        expected = copy.deepcopy(stored)
        try:
            client.update("k", partial(change, rng, shape, document=expected), type=shape.annotation)
        except WrongType:
            refused.append(seed)
            expected = stored
        assert json.dumps(client.get("k").value) == json.dumps(expected), seed
    assert len(refused) <= most_refused * len(SEEDS), refused
