"""Fixtures of the Redis server's tests. Session-scoped nodes are shared, so each test uses its own keys on them."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest
import redis

from tests.server.resp.serving import Connect, Raw
from tests.serving import Cluster, Host, Served


@pytest.fixture(scope="package")
def cluster(host: Host) -> Iterator[Cluster]:
    """Three nodes whose replication takes a few milliseconds and reorders entries."""
    running = Cluster(host, min_delay_ms=0, max_delay_ms=4, seed=7)
    yield running
    running.stop()


@pytest.fixture
def new_cluster(host: Host) -> Iterator[Cluster]:
    """Like `cluster`, for a test that compares all keys: values of other tests could expire meanwhile."""
    running = Cluster(host, min_delay_ms=0, max_delay_ms=4, seed=7)
    yield running
    running.stop()


@pytest.fixture(scope="package")
def slow(cluster: Cluster) -> Served:
    """The leader of that cluster."""
    return cluster.leader


@pytest.fixture
def connect(alone: Served) -> Iterator[Connect]:
    """Opens connections that close with the test, by default to the shared node."""
    opened: list[Raw] = []

    def open_one(served: Served = alone) -> Raw:
        opened.append(Raw(served.resp.port))
        return opened[-1]

    yield open_one
    for raw in opened:
        raw.close()


@pytest.fixture
def open_client() -> Iterator[Callable[[Served], redis.Redis]]:
    """After its default timeout of 5 s, redis-py sends a command again, and hides the first reply."""
    with ExitStack() as stack:
        yield lambda served: stack.enter_context(redis.Redis(port=served.resp.port, protocol=2, socket_timeout=60))


@pytest.fixture
def conn(connect: Connect) -> Raw:
    """A connection to the shared node."""
    return connect()
