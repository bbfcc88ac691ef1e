"""dramatiq with default settings, and its kinds of traffic."""

from collections.abc import Iterator

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from myapp import large_text, work
from store import SENTINELS, URL, connect

dramatiq.set_broker(RedisBroker(client=connect()) if SENTINELS else RedisBroker(url=URL))


@dramatiq.actor
def actor(name: str, payload: str = "") -> None:
    """The job, without a result, for which dramatiq has no store by default."""
    work(name, payload)


def plain(name: str) -> Iterator[str]:
    """A job to run now."""
    actor.send(name)
    yield name


def delayed(name: str) -> Iterator[str]:
    """A job to run a second later."""
    actor.send_with_options(args=(name,), delay=1000)
    yield name


def large(name: str) -> Iterator[str]:
    """A job with a large payload."""
    actor.send(name, large_text(name))
    yield name


TRAFFIC = {plain: 8.0, delayed: 2.0}
