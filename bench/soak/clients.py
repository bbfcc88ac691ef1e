"""The clients of a soak: redis-py, RQ and urllib, in their default settings.

Each client is a generator that performs one operation per step, and checks its replies. It overwrites a fixed set of
keys with values of a fixed size, so the data does not grow.
"""

import itertools
import json
import os
import ssl
import time
import urllib.request
from collections.abc import Callable, Iterator
from typing import Any

import redis
from rq import Queue

from bench.soak.deployment import TIMEOUT_S, Deployment

KEYS, VALUE_BYTES = 500, 1000
LARGE_KEYS, LARGE_BYTES = 8, 1 << 20
JOB_POLL_S = 0.1

COUNT = "redis.call('HSET', KEYS[2], ARGV[1], ARGV[2]) return redis.call('INCR', KEYS[1])"

Client = Callable[[Deployment], Iterator[None]]


class WrongReply(Exception):
    """The store has replied, but not with what the client has written."""


def _expect(reply: object, expected: object) -> None:
    if reply != expected:
        raise WrongReply(f"{reply!r:.40} instead of {expected!r:.40}")


def _keys(prefix: str, count: int = KEYS) -> Iterator[str]:
    return itertools.cycle(f"{prefix}-{number}" for number in range(count))


def _write_and_read(client: redis.Redis, key: str, size_bytes: int) -> None:
    client.set(key, value := os.urandom(size_bytes))
    _expect(client.get(key), value)


def short_proxied(deployment: Deployment) -> Iterator[None]:
    """Connect through the proxy, write, read, and close."""
    for key in _keys("proxied"):
        with redis.Redis.from_url(deployment.proxy_url) as client:
            _write_and_read(client, key, VALUE_BYTES)
        yield


def short_direct(deployment: Deployment) -> Iterator[None]:
    """Connect to each node in turn with TLS, ask for its role, and close."""
    cluster = deployment.cluster
    for port in itertools.cycle(map(cluster.redis_port, cluster.names)):
        url = f"rediss://:{deployment.token}@127.0.0.1:{port}?ssl_ca_certs={deployment.ca_file}"
        with redis.Redis.from_url(url) as client:
            _expect(client.execute_command("ROLE")[0] in (b"master", b"slave"), True)
        yield


def large_values(deployment: Deployment) -> Iterator[None]:
    """Connect through the proxy, write and read a large value, and close."""
    for key in _keys("large", LARGE_KEYS):
        with redis.Redis.from_url(deployment.proxy_url) as client:
            _write_and_read(client, key, LARGE_BYTES)
        yield


def scripts(deployment: Deployment) -> Iterator[None]:
    """Count with a script on one long connection. A call that is lost or runs twice gives the wrong count."""
    with redis.Redis.from_url(deployment.proxy_url) as client:
        count = client.register_script(COUNT)
        for expected, field in enumerate(_keys("field"), client.incrby("count", 0) + 1):
            _expect(count(["count", "fields"], [field, os.urandom(100)]), expected)
            yield


def messages(deployment: Deployment) -> Iterator[None]:
    """Publish a message, and receive it on one long connection."""
    with redis.Redis.from_url(deployment.proxy_url) as client, client.pubsub() as subscriber:
        subscriber.subscribe("news")
        subscriber.get_message(timeout=TIMEOUT_S)
        for text in _keys("message"):
            client.publish("news", text)
            _expect((subscriber.get_message(timeout=TIMEOUT_S) or {}).get("data"), text.encode())
            yield


def jobs(deployment: Deployment) -> Iterator[None]:
    """Enqueue a job, wait for its result, and delete the job."""
    with redis.Redis.from_url(deployment.proxy_url) as client:
        queue = Queue(connection=client)
        for number in itertools.count():
            job, deadline_s = queue.enqueue("operator.neg", number), time.monotonic() + TIMEOUT_S
            while not job.is_finished and time.monotonic() < deadline_s:
                time.sleep(JOB_POLL_S)
            _expect(job.return_value(), -number)
            job.delete()
            client.delete(f"rq:results:{job.id}")
            yield


def _opener(deployment: Deployment) -> Callable[..., Any]:
    """A function that sends a request to a node, on a new connection."""
    tls = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=deployment.ca_file))
    opener = urllib.request.build_opener(tls, urllib.request.ProxyHandler({}))
    headers = {"Authorization": f"Bearer {deployment.token}", "Content-Type": "application/json"}

    def send(node: str, method: str, path: str, body: object = None) -> Any:
        url, data = deployment.cluster.url(node) + path, None if body is None else json.dumps(body).encode()
        return opener.open(urllib.request.Request(url, data, headers, method=method), timeout=TIMEOUT_S)  # noqa: S310

    return send


def short_http(deployment: Deployment) -> Iterator[None]:
    """Write through each node in turn, and read the value from the leader."""
    send = _opener(deployment)
    for key, node in zip(_keys("http"), itertools.cycle(deployment.cluster.names)):
        value = os.urandom(VALUE_BYTES // 2).hex()
        send(node, "PUT", f"/kv/{key}", {"value": value}).close()
        with send(deployment.leader, "GET", f"/kv/{key}?read=strong") as response:
            _expect(json.load(response)["value"], value)
        yield


def watches(deployment: Deployment) -> Iterator[None]:
    """Begin a watch on each node in turn, and leave in the middle of the stream."""
    send = _opener(deployment)
    for node in itertools.cycle(deployment.cluster.names):
        with send(node, "GET", "/watch?prefix=http") as response:
            _expect(response.readline()[:3], b"id:")
        yield


PROXIED: dict[Client, float] = {short_proxied: 8, large_values: 0.3, scripts: 8, messages: 2, jobs: 1}
"""The clients of the proxy, and their operations a second. They must not notice a failover."""

DIRECT: dict[Client, float] = {short_direct: 0.5, short_http: 3, watches: 1}
"""The clients of the nodes. A failover may interrupt them."""
