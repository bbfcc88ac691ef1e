"""The connection of the three recipes: redis-py 5 to 8, through Sentinel, to the cluster in RETINUE_URL."""

import math
import os
import threading
import time
from collections.abc import Callable
from copy import copy
from typing import Any

import redis
from redis.backoff import ConstantBackoff, NoBackoff
from redis.retry import Retry
from redis.sentinel import Sentinel, SentinelManagedConnection, SentinelManagedSSLConnection

import retinue

os.environ.setdefault("RETINUE_URL", "127.0.0.1:8000,127.0.0.1:8001,127.0.0.1:8002")
NODES, ACCESS = retinue.redis_access()
RETRY_S = 20
LONGEST_WAIT_S = 5
"""The longest wait that one command asks of the leader. It must be well below the `socket_timeout` of `COMMANDS`."""


class LeaderConnection(SentinelManagedSSLConnection if "ssl" in ACCESS else SentinelManagedConnection):
    """A connection whose retries go to the node that leads now."""

    def send_packed_command(self, *args: Any, **kwargs: Any) -> None:
        """Look the leader up before reconnecting: redis-py would retry on the old one."""
        if self._sock is None:
            self.connect_to(self.connection_pool.get_master_address())
        super().send_packed_command(*args, **kwargs)

    def read_response(self, *args: Any, **kwargs: Any) -> Any:
        """Treat the refusal of a leader that is cut off or deposed as a lost connection."""
        try:
            return super().read_response(*args, **kwargs)
        except redis.ResponseError as error:
            if not str(error).startswith(("NOREPLICAS", "UNKNOWN", "UNBLOCKED")):
                raise
            self.disconnect()
            raise redis.ConnectionError(str(error)) from error


class TimedRetry(Retry):
    """Retries that end `RETRY_S` after the first failure, even if each attempt runs into the socket's timeout."""

    def call_with_retry(self, do: Callable[[], Any], fail: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Repeat `do` until it succeeds, or until it fails after the deadline."""
        failures_s: list[float] = []

        def fail_or_give_up(error: Exception, *count: int) -> None:
            fail(error, *count)
            failures_s.append(time.monotonic())
            if failures_s[-1] - failures_s[0] > RETRY_S:
                raise error

        return super().call_with_retry(do, fail_or_give_up, *args, **kwargs)


class Leader(redis.Redis):
    """A client that divides a long wait into short ones, so that a wait never runs into the socket's timeout."""

    def xread(self, streams: Any, *args: Any, **options: Any) -> Any:
        """Read streams. The id `$` becomes the present last id, so that no entry falls between two short waits."""
        last_ids = {key: self._last_id(key) if last in ("$", b"$") else last for key, last in streams.items()}
        return super().xread(last_ids, *args, **options)

    def _last_id(self, key: Any) -> Any:
        newest: Any = self.xrevrange(key, count=1)
        return newest[0][0] if newest else "0-0"

    def execute_command(self, *args: Any, **options: Any) -> Any:
        """Send a command. A blocking command is repeated until it has a result, or its own timeout has passed."""
        if args[0] in {"BLPOP", "BRPOP", "BRPOPLPUSH", "BLMOVE", "BZPOPMIN", "BZPOPMAX"}:
            place, is_in_ms = len(args) - 1, False
        elif args[0] in {"BLMPOP", "BZMPOP"}:
            place, is_in_ms = 1, False
        elif args[0] in {"XREAD", "XREADGROUP"} and b"BLOCK" in args:
            place, is_in_ms = args.index(b"BLOCK") + 1, True
        else:
            return super().execute_command(*args, **options)
        left_s = float(args[place]) / (1000 if is_in_ms else 1) or math.inf  # The timeout 0 means for ever.
        deadline_s = time.monotonic() + left_s
        while True:
            wait_s = min(left_s, LONGEST_WAIT_S)
            timeout = math.ceil(wait_s * 1000) if is_in_ms else max(wait_s, 0.01)
            reply = super().execute_command(*args[:place], timeout, *args[place + 1 :], **options)
            if reply not in (None, [], {}) or (left_s := deadline_s - time.monotonic()) <= 0:
                return reply


def discover_master(self: Sentinel, service_name: str, unpatched: Any = Sentinel.discover_master) -> tuple[str, int]:
    """Work on a copy of the list of nodes: lookups that reorder one list at the same time drop nodes from it."""
    private = copy(self)
    private.sentinels = list(self.sentinels)
    address = unpatched(private, service_name)
    self.sentinels = private.sentinels  # or each lookup would wait for a silent node again
    return address


def reset_pool(self: Any, unpatched: Any = redis.ConnectionPool.reset) -> None:
    """Make the pool's lock reentrant: while it is held, the garbage collector may release a dropped subscription."""
    unpatched(self)
    if isinstance(self._lock, type(threading.Lock())):  # Later releases of redis-py have a reentrant lock already.
        self._lock = threading.RLock()


Sentinel.discover_master = discover_master  # also for the clients that Celery and RQ make
redis.ConnectionPool.reset = reset_pool
LOOKUP = {**ACCESS, "socket_timeout": 1, "retry": Retry(NoBackoff(), 0)}  # if a node is down, ask the next one at once
COMMANDS = {
    **ACCESS,
    "connection_class": LeaderConnection,
    "socket_timeout": 15,
    "max_connections": 1000,  # a failover holds up each command, and redis-py 8 would refuse the 101st
    "retry": TimedRetry(ConstantBackoff(0.2), 100),
    "retry_on_error": [redis.ConnectionError, redis.TimeoutError],  # redis-py 5 retries only what is listed
}
leader = Sentinel(NODES, sentinel_kwargs=LOOKUP, **COMMANDS).master_for("mymaster", redis_class=Leader)
