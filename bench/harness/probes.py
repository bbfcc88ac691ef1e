"""Probes of a running server: its CPU time, its memory, and its longest pause."""

import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.systems.contract import HOST

PING_INTERVAL_S = 0.002


def cpu_clock_s(pid: int) -> float:
    """The CPU time of a process. The counters that psutil reads are too coarse for a short round."""
    return time.clock_gettime(~pid << 3 | 2)  # The result of `clock_getcpuclockid` on Linux.


def memory_bytes(pid: int, field: str = "VmRSS") -> int:
    """The resident set of a process; with `VmHWM`, its peak."""
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return int(status[field].split()[0]) * 1024


@contextmanager
def longest_pause(port: int, pauses_ms: dict[str, float], phase: str) -> Iterator[None]:
    """Record the longest wait for a `PING` during the block."""
    done = threading.Event()
    pauses_ms[phase] = 0.0

    def ping(connection: socket.socket) -> None:
        while not done.wait(PING_INTERVAL_S):
            began_s = time.perf_counter()
            connection.sendall(b"PING\r\n")
            connection.recv(1024)
            pauses_ms[phase] = max(pauses_ms[phase], (time.perf_counter() - began_s) * 1000)

    with socket.create_connection((HOST, port)) as connection:
        thread = threading.Thread(target=ping, args=[connection])
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()
