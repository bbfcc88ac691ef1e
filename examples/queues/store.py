"""The connection of the three recipes: redis-py 5 to 8, through Sentinel, to the cluster in RETINUE_URL."""

import os
import threading
from copy import copy
from typing import Any

import redis
from redis.backoff import ConstantBackoff, NoBackoff
from redis.retry import Retry
from redis.sentinel import Sentinel, SentinelManagedConnection, SentinelManagedSSLConnection

import retinue

os.environ.setdefault("RETINUE_URL", "127.0.0.1:8000,127.0.0.1:8001,127.0.0.1:8002")
NODES, ACCESS = retinue.redis_access()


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
    "retry": Retry(ConstantBackoff(0.2), 100),
    "retry_on_error": [redis.ConnectionError, redis.TimeoutError],  # redis-py 5 retries only what is listed
}
leader = Sentinel(NODES, sentinel_kwargs=LOOKUP, **COMMANDS).master_for("mymaster")
