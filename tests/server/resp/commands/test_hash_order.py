"""`HGETALL`, `HKEYS` and `HVALS` have one order, however a node has come to its state."""

import random
from contextlib import suppress

import pytest
import redis

from retinue.core.keyspace.collection import HASH, Collection, Patch
from retinue.core.keyspace.datatypes import Hash, maps
from tests.core.keyspace.test_collections import applied, draw, finish
from tests.releases.workload import connect
from tests.waiting import wait_until

pytestmark = pytest.mark.main

READS = ("HGETALL", "HKEYS", "HVALS")
MOVE_AND_FAIL = """
local value = redis.call('hget', KEYS[1], ARGV[1])
if value then redis.call('hdel', KEYS[1], ARGV[1]) redis.call('hset', KEYS[1], ARGV[1], value) end
error('failed')
"""


def expected_replies(model):
    pairs = sorted(model.items())
    return [[word for pair in pairs for word in pair], [field for field, _ in pairs], [value for _, value in pairs]]


def raw_client(served):
    client = connect(served.http.port)
    client.response_callbacks.clear()
    return client


def read_all(client):
    return [client.execute_command(read, "h") for read in READS]


@pytest.mark.parametrize("per_slice", [5, maps.SORTED_PER_SLICE])
@pytest.mark.parametrize("seed", range(20))
def test_every_way_to_a_state_gives_the_same_order(seed, per_slice, monkeypatch):
    monkeypatch.setattr(maps, "SORTED_PER_SLICE", per_slice)
    rng, among = random.Random(seed), (8, 40, 400)[seed % 3]
    states, log = [(Collection(HASH), {})], []
    for _ in range(15):
        base, model = states[-1]
        Patch(base).update(draw(rng, HASH, among // 4, among))  # A refused batch.
        batch = Patch(base)
        for _ in range(3):
            step = Hash(batch.collection)
            step.update(drawn := draw(rng, HASH, among // 4, among))
            model = applied(model, drawn)
            assert list(finish(step.in_order())) == sorted(model.items())
            earlier, earlier_model = rng.choice(states)
            assert list(finish(Hash(earlier).in_order())) == sorted(earlier_model.items())
            batch.absorb(step)
        log.append(batch.encode())
        states.append((batch.collection, model))
    for saved, (checkpoint, _) in enumerate(states):
        replica = Collection(HASH)
        for patch in [*checkpoint.chunks(1000), *log[rng.randint(0, saved) :]]:  # The checkpoint is fuzzy.
            replica = replica.patched(patch, is_final=True)
        assert list(finish(Hash(replica).in_order())) == sorted(model.items())


def test_a_large_hash_is_sorted_in_slices_and_shows_one_instant():
    model = {b"%d" % number: b"v%d" % number for number in range(3 * maps.SORTED_PER_SLICE)}
    fields = Hash.fresh()
    fields.update(model)
    task = fields.in_order()
    for number in range(3):
        next(task)
        fields.update({b"%d" % (len(model) - 1 - number): None, b"later %d" % number: b"v"})
    assert list(finish(task)) == sorted(model.items())


def test_a_large_hash_has_that_order_in_a_reply_a_transaction_and_a_script(alone):
    model = {b"%d" % number: b"v%d" % number for number in range(2 * maps.SORTED_PER_SLICE + 1)}
    with raw_client(alone) as client:
        client.delete("h")
        client.hset("h", mapping=model)
        assert read_all(client) == expected_replies(model)
        assert client.pipeline().hgetall("h").hkeys("h").hvals("h").execute() == expected_replies(model)
        scripted = [client.eval("return redis.call(ARGV[1], KEYS[1])", 1, "h", read) for read in READS]
        assert scripted == expected_replies(model)
        client.delete("h")


def change_at_random(client, rng, model):
    """Send a pipeline or a transaction that removes and sets fields, and reads between its writes."""
    pipeline, expected = client.pipeline(transaction=rng.random() < 0.5), {}
    for _ in range(12):
        field, chance = b"%d" % rng.randrange(12), rng.random()
        if chance < 0.3:
            pipeline.hdel("h", field)
            model.pop(field, None)
        elif chance < 0.8:
            model[field] = b"v%d" % rng.randrange(100)
            pipeline.hset("h", field, model[field])
        else:
            read = rng.randrange(len(READS))
            expected[len(pipeline)] = expected_replies(model)[read]
            pipeline.execute_command(READS[read], "h")
    replies = pipeline.execute()
    assert {at: replies[at] for at in expected} == expected
    with pytest.raises(redis.ResponseError, match="failed"):
        client.eval(MOVE_AND_FAIL, 1, "h", rng.randrange(12))


@pytest.mark.parametrize("seed", range(2))
def test_all_nodes_agree_through_restarts_and_a_lost_disk(seed, nodes):
    def is_current(number):
        with suppress(redis.RedisError), raw_client(nodes[number]) as reader:
            return reader.get("round") == b"%d" % turn
        return False

    rng, model = random.Random(seed), {}
    nodes.settings |= {"failover_ms": 0, "resp": True}
    nodes.start(2, 1, 0)
    for turn, (number, stop) in enumerate([(1, nodes.stop), (2, nodes.wipe), (0, nodes.stop)]):
        nodes.wait_for(followers=2)
        with raw_client(nodes[0]) as client:
            for _ in range(15):
                change_at_random(client, rng, model)
            client.set("round", turn)
        stop(number)
        nodes.start(number)
        wait_until(lambda: all(map(is_current, range(3))), "all nodes have the last write")
        for served in nodes.running.values():
            with raw_client(served) as client:
                assert read_all(client) == expected_replies(model)
