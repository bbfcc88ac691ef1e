"""The random sequences of `resp/test_differential.py` through the proxy, while leaders die with the replies."""

import io
import random
import time
from contextlib import ExitStack, nullcontext

import pytest

from tests.selection import scaled
from tests.server.proxy.serving import Proxied
from tests.server.resp.psync import VALKEY, external_server, port_of
from tests.server.resp.sequences import CONNECTIONS, DATABASES, GROUP_SEEDS, Round, Sequence
from tests.server.resp.serving import encoded
from tests.server.resp.test_differential import CLEAR, STEPS, Server, disagreements, dump_of, parsed


def compare(proxied, valkey_port, seed, has_failover):
    protocols = [2 + (seed >> connection & 1) for connection in range(CONNECTIONS)]
    turns = [CLEAR, *Sequence(seed).rounds(STEPS)]
    candidates = [index for index, turn in enumerate(turns) if len(turn.requests) > 2]
    fatal = random.Random(seed).choice(candidates) if has_failover and candidates else None
    with ExitStack() as stack:
        ours, theirs = Server(stack, proxied.port, protocols), Server(stack, valkey_port, protocols)
        queued, xdels = [[] for _ in protocols], []
        for index, turn in enumerate(turns):
            conn = ours._connections[turn.connection]
            with proxied.losing_replies() if index == fatal else nullcontext():
                conn.send(b"".join(encoded(*request) for request in turn.requests))
            replies = [parsed(io.BytesIO(conn.reply())) for _ in turn.requests]
            assert [*disagreements(turn, replies, theirs.send(turn), queued[turn.connection], xdels)] == [], seed
            time.sleep(turn.pause_ms / 1000)
        for listing in ([[b"SELECT", db], [b"KEYS", b"*"]] for db in DATABASES):
            _, (_, keys) = theirs.send(Round(0, listing))
            reads = [read for _, key in keys for read in dump_of(key[1:])]
            dump = Round(0, listing + reads)
            assert [*disagreements(dump, ours.send(dump), theirs.send(dump), [], [])] == [], seed


@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("seeds", "failover_every"),
    [
        (range(12), 6),
        (range(GROUP_SEEDS, GROUP_SEEDS + 6), 3),
        pytest.param(range(100, 100 + scaled(300)), 3, marks=pytest.mark.long),
        pytest.param(range(GROUP_SEEDS + 100, GROUP_SEEDS + 100 + scaled(200)), 2, marks=pytest.mark.long),
    ],
    ids=str,
)
def test_valkey_gives_the_same_replies_and_keeps_the_same_data(tmp_path, seeds, failover_every):
    with external_server(VALKEY, tmp_path, appendonly="no", hz="500") as valkey, Proxied() as proxied:
        for seed in seeds:
            compare(proxied, port_of(valkey), seed, has_failover=not seed % failover_every)
        assert "closed the client" not in proxied.cluster.proxy_log()
