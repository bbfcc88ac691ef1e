"""A raw Redis client that sends exactly the given bytes."""

import asyncio
import contextlib
import re
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from tests.fast_forward import is_silent
from tests.serving import WAIT_S

OPTION_NAME = re.compile(rb", '[A-Z -]+' is misplaced or an option that retinue lacks")
"""What retinue adds to Valkey's error for an unknown option."""


def encoded(*arguments: bytes | str | int) -> bytes:
    """A request as clients send it."""
    raw = [item if isinstance(item, bytes) else str(item).encode() for item in arguments]
    return b"".join([b"*%d\r\n" % len(raw), *[b"$%d\r\n%b\r\n" % (len(item), item) for item in raw]])


class Raw:
    """A connection without client-side encoding or decoding."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=WAIT_S)
        self._stream = self.socket.makefile("rb")

    def send(self, data: bytes) -> None:
        self.socket.sendall(data)

    def line(self) -> bytes:
        """The next line, without its end; empty when the node has closed the connection."""
        with contextlib.suppress(ConnectionResetError):
            return self._stream.readline().removesuffix(b"\r\n")
        return b""

    def reply(self) -> bytes:
        """The next reply, as it came."""
        line = self._stream.readline()
        kind, rest = line[:1], line[1:].rstrip()
        if kind in b"$=" and rest != b"-1":
            return line + self._stream.read(int(rest) + 2)
        if kind in b"*~%>" and rest != b"-1":
            return line + b"".join(self.reply() for _ in range(int(rest) * (2 if kind == b"%" else 1)))
        return line

    def __call__(self, *arguments: bytes | str | int) -> bytes:
        """Send a command; its reply, without the end of the line where that is all of it."""
        self.send(encoded(*arguments))
        return self.reply().removesuffix(b"\r\n")

    async def call_in_loop(self, *arguments: bytes | str | int) -> bytes:
        """A call with a short reply, in the node's event loop: the node cannot run on while the caller is stalled."""
        self.send(encoded(*arguments))
        while is_silent(self.socket):  # noqa: ASYNC110 - one check in each loop iteration
            await asyncio.sleep(0)
        return self.line()

    def read(self, count: int) -> bytes:
        """Read raw bytes; fewer than `count` only if the node has closed the connection."""
        return self._stream.read(count)

    def some(self) -> bytes:
        """Read what has arrived, but at least a byte; nothing if the node has closed the connection."""
        return self._stream.read1(1 << 20)

    def rest(self) -> bytes:
        """Read until the node closes the connection."""
        with contextlib.suppress(ConnectionResetError):
            return self._stream.read()
        return b""

    def close(self) -> None:
        self._stream.close()
        self.socket.close()


def scanned(conn: Raw, cursor: bytes, *words: str) -> tuple[list[bytes], bytes]:
    """One page of a scan, and the cursor for the next."""
    conn.send(encoded("SCAN", cursor, *words))
    lines = conn.reply().split(b"\r\n")
    return [key for key in lines[5::2] if key], lines[2]


Connect = Callable[..., Raw]
"""Opens a connection: to the node that it is given, else to the one that a module's tests share."""


def in_threads(work: Callable[[int], None], count: int) -> None:
    """Call `work` with each number below `count`, all at once. Raises what one of them raises."""
    with ThreadPoolExecutor(count) as pool:
        list(pool.map(work, range(count)))
