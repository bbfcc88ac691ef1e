"""A replicated key-value store with four defects on purpose. Each has a switch that cures it, such as VERSIONS=on."""

import json
import os
import random
import sys
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote
from urllib.request import ProxyHandler, build_opener


def switch(name: str) -> bool:
    """Whether the environment variable with this name is `on`."""
    value = os.environ.get(name, "off")
    if value not in ("on", "off"):
        sys.exit(f"{name} must be on or off, not {value!r}")
    return value == "on"


KEEP_SENDING = switch("KEEP_SENDING")  # cures "lost sends"
VERSIONS = switch("VERSIONS")  # cures "old value wins", which is the race
TOMBSTONES = switch("TOMBSTONES")  # cures "delete comes back"
READ_ONLY_FOLLOWERS = switch("READ_ONLY_FOLLOWERS")  # cures "follower takes writes"
PORT = int(os.environ.get("PORT", 9000))
FOLLOWERS = [PORT + number for number in (1, 2, 3, 4, 5)]
WRITE_QUORUM = int(os.environ.get("WRITE_QUORUM", 3))
MIN_DELAY_S = float(os.environ.get("MIN_DELAY_MS", 0)) / 1000
MAX_DELAY_S = float(os.environ.get("MAX_DELAY_MS", 1000)) / 1000
TIMEOUT_S = MAX_DELAY_S + 5
http = build_opener(ProxyHandler({}))  # an HTTP client that uses no web proxy


class Node(ThreadingHTTPServer):
    """The leader or a follower. Each request runs in its own thread, so a lock guards each change."""

    request_queue_size = 128  # connections that may wait

    def __init__(self, port: int) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        self.port, self.is_leader, self.lock = port, port == PORT, threading.RLock()
        self.data: dict[str, str] = {}
        self.put_versions: dict[str, int] = {}  # the version of each key's newest put
        self.tombstones: dict[str, int] = {}  # the version of each key's newest delete

    def write(self, change: dict) -> tuple[int, dict]:
        """Apply a client's put or delete as its key's next version, and return the status and body of the response."""
        if READ_ONLY_FOLLOWERS and not self.is_leader:
            return 403, {"error": f"only the leader, on port {PORT}, takes writes"}
        with self.lock:  # so that no two changes of a key get the same version
            change["version"] = 1 + max(self.put_versions.get(change["key"], 0), self.tombstones.get(change["key"], 0))
            self.apply(change)
        if self.is_leader and not replicate(change):
            return 503, {"error": f"fewer than {WRITE_QUORUM} followers confirmed the write in time"}
        return 200, {"status": "success"}

    def apply(self, change: dict) -> None:
        """Store a put, or a delete, which is a change without a value. Without the cures, the last arrival wins."""
        key, version = change["key"], change.get("version", 0)
        with self.lock:
            put, deleted = self.put_versions.get(key, 0), self.tombstones.get(key, 0)
            is_ignored = (VERSIONS and version < put) or (TOMBSTONES and version < deleted)
            if version < max(put, deleted):
                outcome = "ignored" if is_ignored else "applied"
                sys.stderr.write(f"{self.port}: {key} version {version} arrived after {max(put, deleted)}: {outcome}\n")
            if is_ignored:
                return
            if "value" in change:
                self.data[key] = change["value"]
                self.put_versions[key] = max(put, version)
            else:
                self.data.pop(key, None)
                self.tombstones[key] = max(deleted, version)


def replicate(change: dict) -> bool:
    """Send a change to all followers at once, and return whether the quorum confirmed it in time."""
    confirmed, responded = threading.Semaphore(0), threading.Event()
    for follower in FOLLOWERS:
        threading.Thread(target=send, args=(change, follower, confirmed, responded), daemon=True).start()
    has_quorum = all(confirmed.acquire(timeout=TIMEOUT_S) for _ in range(WRITE_QUORUM))
    responded.set()
    return has_quorum


def send(change: dict, follower: int, confirmed: threading.Semaphore, responded: threading.Event) -> None:
    """Send a change to one follower after a random delay, and repeat it until the follower confirms."""
    time.sleep(random.uniform(MIN_DELAY_S, MAX_DELAY_S))  # noqa: S311 - a simulated network, no secret
    while KEEP_SENDING or not responded.is_set():  # The defect: "the client has its response, so why go on?"
        with suppress(OSError):
            http.open(f"http://127.0.0.1:{follower}/replicate", json.dumps(change).encode(), TIMEOUT_S).read()
            confirmed.release()
            return
        time.sleep(1)
    sys.stderr.write(f"{follower}: {change['key']} version {change['version']} was never sent\n")


class Handler(BaseHTTPRequestHandler):
    """The routes of a node."""

    server: Node

    def route(self) -> tuple[int, dict]:
        """The status and the body of the response to this request."""
        node, content = self.server, self.rfile.read(int(self.headers.get("Content-Length", 0)))
        match self.command, unquote(self.path).split("/", 2)[1:]:
            case "GET", ["all"]:
                return 200, node.data.copy()
            case "GET", ["get", key]:
                return 200, {"value": node.data.get(key)}
            case "POST", ["set"]:
                body = json.loads(content)
                return node.write({"key": str(body["key"]), "value": body["value"]})
            case "DELETE", ["delete", key]:
                return node.write({"key": key})
            case "POST", ["replicate"] if not node.is_leader:  # A follower trusts that only the leader calls this.
                node.apply(json.loads(content))
                return 200, {"status": "success"}  # also for an ignored change: the follower has a newer one
        return 404, {"error": "no such route"}

    def respond(self) -> None:
        """Send the response as JSON."""
        try:
            status, body = self.route()
        except (KeyError, TypeError, ValueError):
            status, body = 400, {"error": "the body must be JSON with a key and a value"}
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    do_GET = do_POST = do_DELETE = respond  # noqa: N815 - the names that http.server calls

    def log_message(self, *_: object) -> None:
        """Log no line for each request."""


for node in [Node(port) for port in (*FOLLOWERS, PORT)]:
    threading.Thread(target=node.serve_forever).start()
print(f"leader on port {PORT}, followers on {FOLLOWERS}", flush=True)
