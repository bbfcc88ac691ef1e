"""dramatiq with default settings, and an actor that is retried soon. It has a store for results if there are any."""

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend
from job import PLAN, URL, run

broker = RedisBroker(url=URL)
if PLAN["result_bytes"]:
    broker.add_middleware(Results(backend=RedisBackend(url=URL), store_results=True))
dramatiq.set_broker(broker)
enqueue = dramatiq.actor(run, min_backoff=100).send
