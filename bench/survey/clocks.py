"""The CPU time of a client, which is this process, and of its servers, which are its living descendants."""

import resource
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

import psutil

from bench.harness.probes import cpu_clock_s

_POLL_S, _IDLE_SHARE, _POLLS = 0.005, 0.1, 1000


@dataclass
class Sample:
    """The times of a round in seconds, and the results that the other sides must have too."""

    operations: int
    server: float = 0.0
    client: float = 0.0
    elapsed: float = 0.0
    results: object = None

    @property
    def both(self) -> float:
        """The CPU time of all processes."""
        return self.server + self.client


def _client_s() -> float:
    """The CPU time of this process, and of the commands that it has run."""
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + ended.ru_utime + ended.ru_stime


def _servers_s(servers: list[psutil.Process]) -> float:
    """The CPU time of these processes and of their ended children, such as the one in which Valkey saves."""
    total_s = 0.0
    for server in servers:
        with suppress(psutil.NoSuchProcess, OSError):
            times = server.cpu_times()
            total_s += cpu_clock_s(server.pid) + times.children_user + times.children_system
    return total_s


def _settled_servers_s() -> float:
    """The CPU time of the servers once they are idle, because the work that follows a reply counts too."""
    servers = psutil.Process().children(recursive=True)
    used_s = _servers_s(servers)
    for _ in range(_POLLS):
        time.sleep(_POLL_S)
        before_s, used_s = used_s, _servers_s(servers)
        if used_s - before_s < _POLL_S * _IDLE_SHARE:
            break
    return used_s


@contextmanager
def timed(sample: Sample) -> Iterator[None]:
    """Measure a block, and put its times into the sample."""
    server_s, begun_s, client_s = _settled_servers_s(), time.perf_counter(), _client_s()
    yield
    sample.client, sample.elapsed = _client_s() - client_s, time.perf_counter() - begun_s
    sample.server = _settled_servers_s() - server_s
