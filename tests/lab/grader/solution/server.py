"""One node of a solution of the exercise, correct unless its settings switch faults on.

It reads the settings.py and routes.py that ../projects.py writes next to it. Discovery reads this file too,
so it must quote no path.

Versions come from the clock and survive a restart. The leader stores a write once it has its quorum, and revokes it on
the followers if it has not, so the replicas converge in both cases.
"""

import json
import os
import queue
import random
import signal
import socket
import sys
import threading
import time
from contextlib import nullcontext, suppress
from urllib.parse import parse_qsl, unquote


def load(name):
    names = {}
    with open(__file__.removesuffix("server.py") + name, encoding="utf-8") as file:  # noqa: PTH123 (slow to import)
        exec(file.read(), names)
    return names


SETTINGS = load("settings.py")
ROUTES = load("routes.py")["ROUTES"]
FAULTS = SETTINGS["FAULTS"]
HOSTILE = SETTINGS["HOSTILE"]
QUIRK = SETTINGS["QUIRK"]
SCHEMA = SETTINGS["SCHEMA"]

IS_LEADER = os.environ["ROLE"] == "leader"
PORT = int(os.environ.get(SETTINGS["PORT_VARIABLE"], SETTINGS["PORT"]))
QUORUM = int(os.environ.get(SETTINGS["QUORUM_VARIABLE"], "1"))
MIN_DELAY, MAX_DELAY = (
    (int if SETTINGS["INTEGER_DELAYS"] else float)(os.environ.get(name, "0")) / SETTINGS["UNITS_PER_SECOND"]
    for name in SETTINGS["DELAY_VARIABLES"]
)

# Both count from the end of a send's delay, so that no delay makes a write fail.
SEND_TIMEOUT = 4.0
RECONNECT_FOR = 1.0
WRITE_TIMEOUT = {"short timeout": 0.6, "gives up after 2 s": 2.0}.get(QUIRK)
APPLY_LAGS = {"confirms just before applying": (0.0, 0.1), "confirms long before applying": (0.2, 0.4)}

MARKUP = (
    "<script>alert(1)</script><img src=x onerror=alert(2)><h1>&amp; ]]> "
    "\x1b[2J\x1b[31m\x1b]0;title\x07\x00\r\nFAIL forged line \udcff\udcfe\udcc3("
)


def spawn(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


class Store:
    """The updates of each key in order of arrival. An update with the value None is a tombstone."""

    def __init__(self):
        self.lock = threading.Lock()
        self.updates = {}
        self.revoked = set()
        self.clock = 0
        self.counters = {}

    def new_update(self, key, value):
        with self.lock:
            version = self.clock = max(self.clock + 1, time.time_ns() // 1000)
            if form := FAULTS.get("versions restart"):
                counter = key if form == "counter per key" else None
                version = self.counters[counter] = self.counters.get(counter, 0) + 1
            return {"id": self.clock, "version": version, "key": key, "value": value}

    def apply(self, update):
        with self.lock:
            if update.get("revoked"):
                self.revoked.add(update["id"])
            else:
                self.updates.setdefault(update["key"], {}).setdefault(update["id"], update)
        if folder := os.environ.get("DATA_DIR"):
            with open(f"{folder}/{socket.gethostname()}-{PORT}.log", "a", encoding="utf-8") as log:  # noqa: PTH123
                log.write(json.dumps(update) + "\n")

    def get(self, key):
        current = None
        with self.lock:
            for update in self.updates.get(key, {}).values():
                if update["id"] not in self.revoked and (current is None or replaces(update, current)):
                    current = update
        return current if current and current["value"] is not None else None

    def has_newer(self, update):
        with self.lock:
            return any(each["version"] > update["version"] for each in self.updates.get(update.get("key"), {}).values())

    def dump(self):
        return {key: update for key in list(self.updates) if (update := self.get(key))}


def replaces(new, old):
    if old["value"] is None and "delete comes back" in FAULTS and not IS_LEADER:
        return True
    form = FAULTS.get("old value wins")
    if form and new["value"] is not None and old["value"] is not None:
        if form == "leader applies in another order":
            if IS_LEADER:
                return True
        elif not IS_LEADER:
            return form != "timestamps in whole seconds" or new["id"] // 10**6 >= old["id"] // 10**6
    return new["version"] > old["version"]


def read_message(stream):
    """The first line, the headers and the body of an HTTP request or response."""
    first = stream.readline(65536).decode("latin-1").split()
    if len(first) < 2:
        raise ConnectionError("connection closed")
    headers = {}
    while line := stream.readline(65536).strip():
        name, _, value = line.decode("latin-1").partition(":")
        headers[name.lower()] = value.strip()
    return first, headers, stream.read(int(headers.get("content-length", 0)))


def call(address, method, target, body, timeout):
    head = f"{method} {target} HTTP/1.1\r\nHost: node\r\nConnection: close\r\nContent-Length: {len(body)}\r\n\r\n"
    with socket.create_connection(address, SEND_TIMEOUT) as connection, connection.makefile("rb") as stream:
        connection.settimeout(timeout)
        connection.sendall(head.encode("latin-1") + body)
        first, _, response = read_message(stream)
    return int(first[1]), response


def parse_address(text):
    host, _, port = text.rpartition("//")[2].partition(":")
    return host.encode(), int(port or os.environ.get("FOLLOWER_PORT", PORT))  # bytes spare the import of idna


class ScaledService:
    """The containers behind one service name, each in a stable slot."""

    def __init__(self, address, count):
        self.address = address
        self.slots = [None] * count
        self.lock = threading.Lock()

    def resolve(self, slot):
        running = {info[4] for info in socket.getaddrinfo(*self.address, socket.AF_INET, socket.SOCK_STREAM)}
        with self.lock:
            if self.slots[slot] not in running:
                unassigned = running - set(self.slots)
                if not unassigned:
                    raise ConnectionError("no such container")
                self.slots[slot] = min(unassigned)
            return self.slots[slot]


class Follower:
    """The leader's link to one follower. What was not confirmed waits in a backlog and is retried."""

    def __init__(self, resolve, pool):
        self.resolve = resolve
        self.pool = pool
        self.delay_at_start = random.uniform(MIN_DELAY, MAX_DELAY)
        self.backlog = queue.SimpleQueue()
        spawn(self.drain_backlog)

    def accepts_connections(self):
        with suppress(OSError), socket.create_connection(self.resolve(), SEND_TIMEOUT):
            return True
        return False

    def send_once(self, update):
        timeout = SEND_TIMEOUT + (MAX_DELAY if "delay in the follower" in FAULTS else 0)
        if FAULTS.get("waits for all") == "without a timeout":
            timeout = None
        with suppress(OSError):
            return call(self.resolve(), *ROUTES["replicate"][:2], json.dumps(update).encode(), timeout)[0] == 200
        return False

    def send(self, update):
        if FAULTS.get("writes fail") == "when overtaken":
            return self.send_once(update)
        deadline = time.monotonic() + (0 if "a dead follower fails writes" in FAULTS else RECONNECT_FOR)
        while not self.send_once(update):
            if time.monotonic() >= deadline:
                self.backlog.put(update)
                return False
            time.sleep(0.25)
        return True

    def drain_backlog(self):
        while True:
            update = self.backlog.get()
            while not self.send_once(update):
                time.sleep(0.25)


def connect_followers():
    text = os.environ.get(SETTINGS["FOLLOWERS_VARIABLE"], SETTINGS["FOLLOWERS"])
    addresses = [parse_address(word.strip('[]"')) for word in text.replace(",", " ").split()]
    if count := int(os.environ.get("FOLLOWER_COUNT", "0")):
        service = ScaledService(addresses[0], count)
        resolvers = [lambda slot=slot: service.resolve(slot) for slot in range(count)]
    else:
        resolvers = [lambda address=address: address for address in addresses]
    form = FAULTS.get("sends queue in a pool")
    if form == "queue per follower":
        return [Follower(resolve, threading.Semaphore(1)) for resolve in resolvers]
    pool = threading.Semaphore(int(form.split()[-1])) if form else nullcontext()
    return [Follower(resolve, pool) for resolve in resolvers]


def draw_delays():
    if "delay in the follower" in FAULTS:
        return [0] * len(FOLLOWERS)
    match FAULTS.get("delay not random"):
        case "constant":
            return [(MIN_DELAY + MAX_DELAY) / 2] * len(FOLLOWERS)
        case "shared":
            return [random.uniform(MIN_DELAY, MAX_DELAY)] * len(FOLLOWERS)
        case "per follower":
            return [follower.delay_at_start for follower in FOLLOWERS]
    return [random.uniform(MIN_DELAY, MAX_DELAY) for _ in FOLLOWERS]


def confirmations_needed():
    needed = int(form.split()[-1]) if (form := FAULTS.get("quorum ignored")) else QUORUM
    if "leader counted" in FAULTS:
        needed -= 1
    if "waits for too many" in FAULTS:
        needed = min(needed + 1, len(FOLLOWERS))
    return needed


def write_timeout():
    if FAULTS.get("a dead follower fails writes") == "noticed late" and not all_accept_connections():
        return 0.4
    return WRITE_TIMEOUT


def all_accept_connections():
    return all(follower.accepts_connections() for follower in FOLLOWERS)


class Replication:
    """The sends of one update."""

    def __init__(self, update):
        self.update = update
        self.needed = confirmations_needed()
        self.outcomes = [None] * len(FOLLOWERS)
        self.changed = threading.Condition()
        self.cancelled = False

    def run(self):
        """Whether the write succeeded, and its confirmations."""
        if "sends one by one" in FAULTS:
            spawn(self.send_in_turn)
        else:
            for index, delay in enumerate(draw_delays()):
                spawn(self.send, index, delay)
        with self.changed:
            self.changed.wait_for(lambda: self.verdict() is not None, write_timeout())
            succeeded = self.verdict() or "success without quorum" in FAULTS
            self.cancelled = succeeded and "lost sends" in FAULTS and self.update["value"] is not None
            self.cancelled |= not succeeded and QUIRK == "gives up after 2 s"
            return succeeded, self.outcomes.count(True)

    def send_in_turn(self):
        if FAULTS["sends one by one"] == "sleeps block the event loop":
            with EVENT_LOOP:
                time.sleep(sum(draw_delays()))
            for index in range(len(FOLLOWERS)):
                spawn(self.send, index, 0)
            return
        for index, delay in enumerate(draw_delays()):
            time.sleep(delay)
            spawn(self.send, index, 0).join(0.3)  # a short timeout, or a silent follower would hold up the quorum

    def send(self, index, delay):
        with FOLLOWERS[index].pool:
            time.sleep(delay + (3.5 if QUIRK == "slow first write" and not WARM.is_set() else 0))
        WARM.set()
        if self.cancelled:
            return
        if QUIRK == "costly sends":  # as where an event loop builds a new HTTP client for each
            with EVENT_LOOP:
                time.sleep(0.2)
        confirmed = FOLLOWERS[index].send(self.update)
        with self.changed:
            self.outcomes[index] = confirmed
            self.changed.notify()

    def verdict(self):
        """True or False once the leader can respond, None until then."""
        outcomes = self.outcomes
        if FAULTS.get("success without quorum") == "not waiting":
            return True
        if FAULTS.get("a dead follower fails writes") == "first error" and False in outcomes:
            return False
        if None in outcomes:
            if "waits for all" in FAULTS:
                return None
            if "waits for fixed followers" in FAULTS:
                outcomes = outcomes[: outcomes.index(None)]
        if outcomes.count(True) >= self.needed:
            return True
        return None if None in self.outcomes else False


def write_lock(key):
    if FAULTS.get("requests queue") == "lock held while replicating":
        return LOCKS.setdefault(None, threading.Lock())
    if FAULTS.get("old value wins") == "no versions with a per-key lock":
        return LOCKS.setdefault(key, threading.Lock())
    return nullcontext()


def write_at_leader(key, value):
    if FAULTS.get("writes fail") == "before storing":
        return error(500, "Internal Server Error")
    if FAULTS.get("a dead follower fails writes") == "health check" and not all_accept_connections():
        return error(503, "a follower is unreachable")
    if FAULTS.get("writes fail") == "at random" and key.startswith("check") and random.random() < 0.15:
        return error(500, "database is locked")
    with write_lock(key):
        update = STORE.new_update(key, value)
        if FAULTS.get("failed write is visible") == "unless alone" and not any(
            map(Follower.accepts_connections, FOLLOWERS)
        ):
            return error(503, "no follower is reachable")
        if "failed write is visible" in FAULTS:
            STORE.apply(update)
        if value is None and "delete not sent" in FAULTS:
            succeeded, confirmations = True, 0
        else:
            succeeded, confirmations = Replication(update).run()
        if succeeded:
            STORE.apply(update)
        elif "failed write is visible" not in FAULTS:
            for follower in FOLLOWERS:
                follower.backlog.put({"id": update["id"], "revoked": True})
    if FAULTS.get("writes fail") == "once" and key.endswith("once3"):
        return 200, {"success": False}
    if FAULTS.get("writes fail") == "after storing":
        return error(500, "Internal Server Error")
    return written(update, confirmations) if succeeded else quorum_missed(key, confirmations)


def error(status, message):
    if SCHEMA == "prose":
        return status, message
    return status, {"success": False, "error": message} if SCHEMA == "wrapped" else {"detail": message}


def written(update, confirmations):
    key, value = update["key"], update["value"]
    versioned = SETTINGS["VERSIONS"] == "always" or (SETTINGS["VERSIONS"] == "puts only" and value is not None)
    version = {"version": update["version"]} if versioned else {}
    status = 200 if value is None else SETTINGS["WRITE_STATUS"]
    match SCHEMA:
        case "flat":
            return status, {"status": "ok", "key": key, "acks": confirmations, **version}
        case "wrapped":
            data = {"key": key, "value": value, **version}
            return status, {"success": True, "data": data, "confirmations": confirmations, "error": None}
        case "keyed":
            return status, {key: value, **version}
    return status, f"{'Deleted' if value is None else 'Stored'} {key} on {confirmations} followers"


def quorum_missed(key, confirmations):
    match FAULTS.get("failure only in the body"):
        case "success false":
            return 200, {"success": False, "key": key, "acks": confirmations}
        case "partial failure":
            return 200, {"status": "partial_failure", "key": key, "acks": confirmations}
        case "prose":
            return 200, f"Only {confirmations} of {QUORUM} followers confirmed {key}"
    return error(SETTINGS["FAILURE_STATUS"], f"quorum not reached: {confirmations} of {QUORUM}")


def read(key):
    update = STORE.get(key)
    if update is None and SETTINGS["ABSENT_STATUS"] == 404:
        return error(404, f"key {key} not found")
    value = update and update["value"]
    version = {"version": update["version"]} if update and SETTINGS["VERSIONS"] != "never" else {}
    match SCHEMA:
        case "flat":
            return 200, {"key": key, "value": value, **version}
        case "wrapped":
            return 200, {"success": True, "data": update and {"key": key, "value": value, **version}}
        case "keyed":
            return 200, {key: value}
    return 200, f"The value of {key} is {'null' if value is None else value}"


def dump():
    updates = STORE.dump()
    values = {key: update["value"] for key, update in updates.items()}
    match SCHEMA:
        case "flat":
            return 200, {"store": values, "count": len(values)}
        case "wrapped":
            return 200, {"success": True, "data": [{"key": key, "value": value} for key, value in values.items()]}
        case "keyed":
            return 200, values
    return 200, "".join(f"{key} = {value}\n" for key, value in values.items())


def openapi():
    paths = {}
    for name, (method, path, query) in OWN_ROUTES.items():
        places = {field: "path" for field in ("key", "value") if f"{{{field}}}" in path} | dict.fromkeys(query, "query")
        text = {"type": "string"}
        operation = {"summary": name.capitalize(), "responses": {"200": {"description": "Successful Response"}}}
        operation["parameters"] = [
            {"name": field, "in": place, "required": True, "schema": text} for field, place in places.items()
        ]
        if fields := [field for field in FIELDS.get(name, ()) if field not in places]:
            schema = {"type": "object", "required": fields, "properties": dict.fromkeys(fields, text)}
            operation["requestBody"] = {"required": True, "content": {"application/json": {"schema": schema}}}
        paths.setdefault(path, {})[method.lower()] = operation
    return 200, {"openapi": "3.1.0", "info": {"title": "Key-value store", "version": "1"}, "paths": paths}


FIELDS = {"write": ("key", "value"), "read": ("key",), "delete": ("key",), "replicate": ("id",)}


def own_routes():
    routes = dict(ROUTES)
    follower_read = routes.pop("follower read", routes["read"])
    if IS_LEADER:
        del routes["replicate"]
        return routes
    routes["read"] = follower_read
    if QUIRK == "followers serve no reads":
        del routes["read"]
        routes.pop("dump", None)
    if SETTINGS["FOLLOWER_WRITES"] == "no route" and "follower takes writes" not in FAULTS:
        del routes["write"]
        routes.pop("delete", None)
    return routes


def match_path(template, path):
    """The fields in the path, or None if it is another route's."""
    expected, actual = template.split("/"), path.split("/")
    if len(expected) != len(actual):
        return None
    fields = {}
    for pattern, segment in zip(expected, actual, strict=True):
        if pattern.startswith("{") and segment:
            fields[pattern.strip("{}")] = unquote(segment)
        elif pattern != segment:
            return None
    return fields


def handle(method, target, body):
    """The status and the content of the response, or None for a route that a hostile node does not know."""
    path, _, query = target.partition("?")
    status = 404
    for name, (route_method, template, query_fields) in OWN_ROUTES.items():
        if (in_path := match_path(template, path)) is None:
            continue
        if method != route_method:
            status = 405
            continue
        in_query = dict(parse_qsl(query))
        fields = parse_object(body) | {field: in_query.get(field) for field in query_fields} | in_path
        if any(fields.get(field) is None for field in FIELDS.get(name, ())):
            return error(422, "required: " + ", ".join(FIELDS[name]))
        return execute(name, fields, (method, target, body))
    if HOSTILE and HOSTILE != "markup":
        return None
    return error(status, "Not Found" if status == 404 else "Method Not Allowed")


def parse_object(body):
    with suppress(ValueError):
        if isinstance(content := json.loads(body), dict):
            return content
    return {}


def execute(name, fields, request):
    match name:
        case "write" | "delete":
            key, value = str(fields["key"]), fields["value"] if name == "write" else None
            return write_at_leader(key, value) if IS_LEADER else write_at_follower(key, value, request)
        case "read":
            time.sleep(0.2 if QUIRK == "slow reads" else 0)
            return read(str(fields["key"]))
        case "dump":
            return dump()
        case "openapi":
            return openapi()
        case "replicate":
            if "delay in the follower" in FAULTS and not fields.get("revoked"):
                time.sleep(random.uniform(MIN_DELAY, MAX_DELAY))
            if QUIRK in APPLY_LAGS:
                threading.Timer(random.uniform(*APPLY_LAGS[QUIRK]), STORE.apply, [fields]).start()
            else:
                STORE.apply(fields)
            if FAULTS.get("writes fail") == "when overtaken" and STORE.has_newer(fields):
                return error(409, "old version")
    return 200, {"status": "ok", "role": os.environ["ROLE"]}


def write_at_follower(key, value, request):
    if "follower takes writes" in FAULTS:
        update = STORE.new_update(key, value)
        STORE.apply(update)
        return written(update, 0)
    if SETTINGS["FOLLOWER_WRITES"] == "forwarded":
        with suppress(OSError):
            return call(parse_address(os.environ["LEADER_URL"]), *request, None)
        return error(502, "the leader is unreachable")
    return error(403, "only the leader accepts writes")


def encode(status, content):
    kind = "text/plain" if isinstance(content, str) else "application/json"
    if isinstance(content, bytes):
        body = content
    elif HOSTILE != "markup":
        body = (content if isinstance(content, str) else json.dumps(content)).encode(errors="replace")
    elif isinstance(content, str):
        body = f"{MARKUP} {content} {MARKUP}".encode(errors="surrogateescape")
    else:
        prose = {field: f"{MARKUP} {content[field]}" for field in ("detail", "error") if content.get(field)}
        body = json.dumps({"message": MARKUP} | content | prose, ensure_ascii=False).encode(errors="surrogateescape")
    reason = "OK" if status < 300 else "Error"
    return f"HTTP/1.1 {status} {reason}\r\nContent-Type: {kind}\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body


def respond_with_hostility(connection):
    head = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n"
    match HOSTILE:
        case "endless stream":
            connection.sendall(head + b"Transfer-Encoding: chunked\r\n\r\n1\r\n[\r\n")
            while True:
                connection.sendall(b"400\r\n" + b"0," * 512 + b"\r\n")
                time.sleep(0.01)
        case "endless headers":
            connection.sendall(head)
            while True:
                connection.sendall(b"X-Padding: " + b"x" * 1000 + b"\r\n")
                time.sleep(0.01)
        case "huge body":
            connection.sendall(head + b'Content-Length: 100000002\r\n\r\n"')
            for _ in range(1000):
                connection.sendall(b"x" * 100_000)
            connection.sendall(b'"')
        case "deep nesting":
            connection.sendall(encode(200, b"[" * 20_000 + b"]" * 20_000))


def serve(connection):
    with connection, connection.makefile("rb") as stream, suppress(OSError, ValueError):
        while True:
            first, headers, body = read_message(stream)
            with EVENT_LOOP:
                pass
            with WORKERS:
                response = handle(first[0], first[1], body)
            if response is None:
                respond_with_hostility(connection)
            else:
                connection.sendall(encode(*response))
            if headers.get("connection", "").lower() == "close" or first[-1] == "HTTP/1.0":
                return


def request_workers():
    count = {"blocked event loop": 1, "4 server threads": 4, "8 server threads": 8}.get(FAULTS.get("requests queue"))
    return threading.Semaphore(count) if count and IS_LEADER else nullcontext()


threading.stack_size(512 * 1024)
STORE = Store()
LOCKS = {}
EVENT_LOOP = threading.Lock()
WARM = threading.Event()
OWN_ROUTES = own_routes()
WORKERS = request_workers()
FOLLOWERS = connect_followers() if IS_LEADER else []

if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with socket.create_server((os.environ.get("BIND", "0.0.0.0"), PORT), backlog=4096) as listener:
        while True:
            spawn(serve, listener.accept()[0])
