"""dramatiq through the proxy in REDIS_URL, with settings for workers that die. See docs/reference/queues.md."""

import os

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend
from myapp import work
from redis import BlockingConnectionPool, Redis

URL = os.environ["REDIS_URL"]
jobs = Redis.from_pool(BlockingConnectionPool.from_url(URL))
broker = RedisBroker(client=jobs, maintenance_chance=100_000)  # look for dead workers in 10 % of calls, not 0.1 %
# A result may take more than the default 5 s, and each wait for one occupies a connection.
pool = BlockingConnectionPool.from_url(URL, socket_timeout=None, timeout=None, max_connections=100)
broker.add_middleware(Results(backend=RedisBackend(client=Redis.from_pool(pool))))
dramatiq.set_broker(broker)
actor = dramatiq.actor(work, store_results=True, min_backoff=500)


def enqueue(argument: object, delay_s: int = 0) -> dramatiq.Message:
    """Enqueue a job, to run now or after a delay."""
    return actor.send_with_options(args=(argument,), delay=delay_s * 1000 or None)
