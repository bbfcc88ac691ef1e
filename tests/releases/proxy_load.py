"""Clients of a proxy that never reconnect or retry, and that know each reply in advance."""

import itertools
import random
import threading
from concurrent.futures import ThreadPoolExecutor

from tests.server.resp.serving import encoded
from tests.waiting import wait_until

LARGE_BYTES = 3 << 20
TIMEOUT_S = 60
"""An earlier release can wait 45 s for a leader that has just handled a large value."""

OK, QUEUED = b"+OK\r\n", b"+QUEUED\r\n"
END = "end"


def integer(number):
    return b":%d\r\n" % number


def bulk(value):
    return encoded(value).removeprefix(b"*1\r\n")


def expect(conn, expected, what):
    """Read a reply. `None` stands for any integer. A failure shows only the beginning of a large reply."""
    reply = conn.reply()
    if not (reply.startswith(b":") if expected is None else reply == expected):
        raise AssertionError(f"{what}: {reply[:200] or 'a closed connection'} instead of {expected and expected[:200]}")


def pipeline(conn, *steps):
    """Send the commands of these pairs at once, and compare their replies."""
    conn.send(b"".join(encoded(*command) for command, _ in steps))
    for at, (command, expected) in enumerate(steps):
        expect(conn, expected, f"command {at}, {command[:2]}")


def mixed(conn, turn):
    """A repeated write changes the count, and a repeated read sees a later write."""
    count = 4 * turn
    pipeline(
        conn,
        (("INCR", "count"), integer(count + 1)),
        (("GET", "count"), bulk(count + 1)),
        (("INCR", "count"), integer(count + 2)),
        (("MULTI",), OK),
        (("GET", "count"), QUEUED),
        (("INCR", "count"), QUEUED),
        (("EXEC",), b"*2\r\n" + bulk(count + 2) + integer(count + 3)),
        (("GET", "count"), bulk(count + 3)),
        (("EVAL", "return redis.call('INCR', KEYS[1])", 1, "count"), integer(count + 4)),
    )


def read_first(conn, turn):
    """Whenever this client waits, a write follows one of its reads."""
    pipeline(conn, (("STRLEN", "text"), integer(turn)), (("APPEND", "text", "x"), integer(turn + 1)))


def watched(conn, turn):
    pipeline(conn, (("INCR", "watched"), integer(2 * turn + 1)), (("WATCH", "watched"), OK))
    pipeline(conn, (("MULTI",), OK), (("INCR", "watched"), QUEUED), (("EXEC",), b"*1\r\n" + integer(2 * turn + 2)))


def large(conn, turn):
    value = random.Random(turn).randbytes(LARGE_BYTES)
    pipeline(
        conn,
        (("APPEND", "large", value), integer(LARGE_BYTES)),
        (("GET", "large"), bulk(value)),
        (("GETDEL", "large"), bulk(value)),
    )


def producer(conn, turn):
    pipeline(conn, (("RPUSH", "jobs", turn), None), (("PUBLISH", "news", turn), None))


class ProxyLoad:
    """Runs the clients in threads. The proxy ends with the `with` block."""

    def __init__(self, proxy, token):
        self._proxy, self._token = proxy, token
        self._stopped = threading.Event()
        self._turns, self._futures = {}, {}

    def __enter__(self):
        self._idle, subscriber = self._connect(), self._connect()
        assert subscriber("SUBSCRIBE", "news").endswith(b":1")
        self._threads = ThreadPoolExecutor(16)
        for client in (mixed, read_first, watched, producer, large):
            self._start(client.__name__, self._repeat, self._connect(), client, 0.7 if client is large else 0.02)
        self._start("worker", self._receive, self._connect(), encoded("BLPOP", "jobs", 0), ["jobs"])
        self._start("subscriber", self._receive, subscriber, b"", ["message", "news"])
        return self

    def __exit__(self, *exception):
        self._stopped.set()
        self._proxy.process.kill()  # After a failure, this ends the clients that still wait.
        self._threads.shutdown()

    def wait_for_progress(self):
        """Wait until each client has begun and ended a further turn. Raises the error of any client."""
        before = dict(self._turns)

        def have_advanced():
            for future in self._futures.values():
                if future.done():
                    future.result()
            return all(self._turns[name] >= turns + 2 for name, turns in before.items())

        wait_until(have_advanced, "all clients advance", TIMEOUT_S)

    def finish(self):
        """Stop the clients, and check the final data on a connection that has been idle since the start."""
        self._stopped.set()
        self._futures["producer"].result()
        producer(self._idle, END)
        for future in self._futures.values():
            future.result()
        turns = self._turns
        assert turns["producer"] == turns["worker"] == turns["subscriber"]
        pipeline(
            self._idle,
            (("MGET", "count", "watched"), encoded(4 * turns["mixed"], 2 * turns["watched"])),
            (("STRLEN", "text"), integer(turns["read_first"])),
            (("EXISTS", "jobs", "large"), integer(0)),
        )
        print("Turns:", turns)

    def _connect(self):
        conn = self._proxy.connect()
        conn.socket.settimeout(TIMEOUT_S)
        pipeline(conn, (("AUTH", self._token), OK), (("SELECT", 3), OK))
        return conn

    def _start(self, name, run, *arguments):
        self._turns[name] = 0
        self._futures[name] = self._threads.submit(run, name, *arguments)

    def _repeat(self, name, conn, client, pause_s):
        while not self._stopped.wait(pause_s):
            client(conn, self._turns[name])
            self._turns[name] += 1

    def _receive(self, name, conn, request, prefix):
        """Each number of the producer arrives once and in order."""
        for turn in itertools.count():
            self._turns[name] = turn
            conn.send(request)
            if (reply := conn.reply()) == encoded(*prefix, END):
                return
            assert reply == encoded(*prefix, turn), f"the {name} has got {reply} instead of {turn}"
