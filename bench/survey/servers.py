"""The servers of one side: those that its rows share, and those that a row starts for itself."""

import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from bench.systems.contract import HOST, started
from retinue import LocalCluster
from retinue.lab.targets.engines.valkey import SYNCED, ValkeyServers

TIMEOUT_S = 600.0


def connect(url: str) -> redis.Redis:
    """A client of the Redis protocol that repeats no command."""
    return redis.Redis.from_url(url, protocol=2, socket_timeout=TIMEOUT_S, retry=Retry(NoBackoff(), 0))


def local_url(port: int) -> str:
    """The Redis URL of a port on this machine."""
    return f"redis://{HOST}:{port}"


def wait_until(is_done: Callable[[], bool], poll_s: float = 0.01) -> None:
    """Poll a server, which may still be starting. Raises `TimeoutError`."""
    deadline_s = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline_s:
        with suppress(redis.RedisError):
            if is_done():
                return
        time.sleep(poll_s)
    raise TimeoutError(f"A server has not reached the expected state within {TIMEOUT_S:g} s.")


def nodes(count: int) -> LocalCluster:
    """Nodes that log without syncing."""
    return LocalCluster(count, synchronous="OFF", min_free_bytes=0, failover_ms=0)


def valkeys(count: int) -> AbstractContextManager[ValkeyServers]:
    """A primary and its replicas, which log without syncing."""
    return started(ValkeyServers(count - 1, options=SYNCED | {"appendfsync": "no", "enable-debug-command": "local"}))


@contextmanager
def serving(command: Sequence[object], port: int, keys: int) -> Iterator[redis.Redis]:
    """Run a server for the block, which begins when the server has so many keys."""
    with (
        subprocess.Popen([*map(str, command)], stdout=subprocess.DEVNULL) as server,
        connect(local_url(port)) as client,
    ):
        try:
            wait_until(lambda: server.poll() is not None or client.dbsize() == keys)
            if server.returncode is not None:
                raise subprocess.CalledProcessError(server.returncode, server.args)
            yield client
        finally:
            server.kill()


class SharedServer(ExitStack):
    """One node, or one Valkey for the peer. It starts when a row first needs it."""

    def __init__(self, *, is_peer: bool, programs: dict[str, Path]) -> None:
        super().__init__()
        self.is_peer, self.programs = is_peer, programs
        self.node = nodes(1)
        self._valkey_url = ""

    def emptied(self) -> str:
        """Delete all data, and return the Redis URL."""
        if not self.is_peer:
            if self.node.is_running:
                self.node.reset()
            else:
                self.enter_context(self.node)
            return self.node.redis_url
        if not self._valkey_url:
            self._valkey_url = local_url(self.enter_context(valkeys(1)).ports[0])
        with connect(self._valkey_url) as client:
            client.flushall()
        return self._valkey_url
