"""HTTP cost benchmark: CPU microseconds per request on one node without followers.

    python bench/http_cost.py [--source PATH/TO/OTHER/src ...]

The sources are measured in interleaved rounds, so that the results are comparable. The best round counts, because other
load on the machine can only add time.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time
from http.client import HTTPConnection
from pathlib import Path

import psutil

ROUNDS, REQUESTS = 10, 2500
HEADERS = {"Content-Type": "application/json"}


class MeasuredNode:
    """A node that runs the program in `source`."""

    def __init__(self, source: Path, port: int) -> None:
        ports = ["--port", str(port), "--peer-port", str(port + 1), "--no-resp"]
        command = [sys.executable, "-m", "retinue", "serve", *ports, "--memory", "--write-quorum", "0"]
        self.source = source
        self.process = subprocess.Popen(
            command, env=os.environ | {"PYTHONPATH": str(source)}, stderr=subprocess.DEVNULL
        )
        self.connection = HTTPConnection("127.0.0.1", port)
        self.best_us: dict[str, float] = {}
        while not self._responds("/health"):
            time.sleep(0.1)

    def _responds(self, path: str) -> bool:
        try:
            return self._request("GET", path) == 200
        except OSError:
            self.connection.close()
            return False

    def _request(self, method: str, path: str) -> int:
        self.connection.request(method, path, b'{"value": "blue"}' if method == "PUT" else None, HEADERS)
        response = self.connection.getresponse()
        response.read()
        return response.status

    def measure(self, method: str) -> None:
        """One round."""
        process = psutil.Process(self.process.pid)
        before = process.cpu_times()
        for _ in range(REQUESTS):
            assert self._request(method, "/kv/color") == 200
        after = process.cpu_times()
        taken_us = (after.user + after.system - before.user - before.system) / REQUESTS * 1e6
        self.best_us[method] = min(taken_us, self.best_us.get(method, taken_us))


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description="Measure a node's CPU time per HTTP request.")
    parser.add_argument("--source", type=Path, action="append", default=[Path(__file__).parents[1] / "src"])
    parser.add_argument("--port", type=int, default=31_700)
    arguments = parser.parse_args()
    nodes = [
        MeasuredNode(source.resolve(), arguments.port + 2 * number) for number, source in enumerate(arguments.source)
    ]
    try:
        for _ in range(ROUNDS):
            for node in nodes:
                for method in ("PUT", "GET"):
                    node.measure(method)
        for node in nodes:
            print(*(f"{method} {best_us:.0f} µs" for method, best_us in node.best_us.items()), node.source, sep="   ")
    finally:
        for node in nodes:
            node.connection.close()
            node.process.terminate()
            node.process.wait()


if __name__ == "__main__":
    main()
