"""`Client`, which waits for its answers, and `call`, one request to one node for programs that look after nodes."""

from __future__ import annotations

import http.client
import math
import os
import select
import socket
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from types import TracebackType
from typing import Any, Self, TypeVar, Unpack

from msgspec import structs

from retinue.client.arguments import access_token
from retinue.client.exchange import (
    EVENTS,
    IDLE_LIMIT_S,
    Address,
    NotSent,
    Request,
    Response,
    ResponseLost,
    encoded,
    explained,
    parse_address,
    reason_of,
    tls_context,
)
from retinue.client.router import KeyValue, Listing, Router, Steps, WriteOptions, WriteReceipt
from retinue.client.watching import SILENCE_S, ClientClosed, KeyChange, Watching
from retinue.tokens import checked

DEFAULT_TIMEOUT_S = 10.0
PIECE_BYTES = 65_536

T = TypeVar("T")


class Client:
    """A client of a retinue cluster. Threads may share it, and a forked process may go on using it.

    `nodes` are the addresses of the nodes, as a list or separated by commas. Name all of them: the client finds the
    leader among them, also after another node was promoted. Reads go to the first node that answers, and show at least
    what this client has written and read before, whichever node that is. `token` is sent only to the nodes named here.

    An operation that a node refused for the moment, or whose outcome is unknown, is tried again for up to `timeout_s`
    seconds, under one request id, so that nothing is written twice. With `retry=False` the client still looks for the
    leader, but asks no node again. Errors are those of `retinue.errors`: after `QuorumTimeout` the write may have
    happened, after every other error it has not.
    """

    def __init__(
        self, nodes: str | Iterable[str], *, token: str = "", timeout_s: float = DEFAULT_TIMEOUT_S, retry: bool = True
    ) -> None:
        token = access_token(token)
        self._rules = Router(nodes, shows_token=bool(token), timeout_s=timeout_s, retry=retry)
        self._connections = Connections(token)

    def put(
        self,
        key: str,
        value: object,
        *,
        if_version: int | str | None = None,
        if_absent: bool = False,
        **options: Unpack[WriteOptions],
    ) -> WriteReceipt:
        """Store a value: anything that JSON can express, or bytes. Bytes that are UTF-8 text are read back as text.

        `if_version`, `if_absent`: write only if the key has this version, or none; else `ConditionFailed`.
        `w`: how many followers must acknowledge, in place of the write quorum: a number, "majority" or "all".
        `timeout_ms`: when the node stops waiting for them.
        `request_id`: for a write that another program may repeat; two writes with one id are written once.
        """
        return self._perform(self._rules.put(key, value, if_version=if_version, if_absent=if_absent, **options))

    def get(self, key: str, *, read: str = "", min_version: str | int = "") -> KeyValue | None:
        """The value of a key with its version; `None` for a key without a value.

        `read`: "committed" or "strong" ask the leader, "local" any node for whatever it has. `min_version`: the session
        token of another client, or a version, to see what that client has seen.
        """
        return self._perform(self._rules.get(key, read=read, min_version=min_version))

    def delete(self, key: str, *, if_version: int | str | None = None, **options: Unpack[WriteOptions]) -> WriteReceipt:
        """Remove a key. Raises `KeyNotFound` when it has no value. The options are those of `put`."""
        return self._perform(self._rules.delete(key, if_version=if_version, **options))

    def scan(self, prefix: str = "", *, after: str = "", limit: int | None = None) -> Listing:
        """Keys that begin with `prefix`, in order, behind the key `after`: all of them, or the first `limit`."""
        return self._perform(self._rules.scan(prefix, after=after, limit=limit))

    def batch(
        self, puts: Mapping[str, object], deletes: Iterable[str] = (), **options: Unpack[WriteOptions]
    ) -> WriteReceipt:
        """Store these values and remove these keys: all or nothing, under one version.

        It takes `w`, `timeout_ms` and `request_id` as `put` does.
        """
        return self._perform(self._rules.batch(puts, deletes, **options))

    def watch(self, prefix: str = "", *, since: int | None = None) -> Iterator[KeyChange]:
        """Every key that begins with `prefix` as it is, and then each change, once and in order, until `close`.

        It goes on at another node when the watched node is gone, and raises an error when no node has answered
        for `timeout_s`. `since`: only the changes after this version; raises `Compacted` where some of them are no
        longer known, and `Conflict` when the cluster was recreated.
        """
        watching, stream = Watching(self._rules, prefix, since), EventStream(self._connections)
        try:
            while not self._connections.closed:
                yield from self._perform(watching.connect(), stream.send)
                while piece := stream.read():
                    yield from watching.feed(piece)
        except ClientClosed:
            return
        finally:
            stream.close()

    def status(self) -> dict[str, Any]:
        """The cluster as the node sees it that answers first: `GET /status` of docs/http.md."""
        return self.request("GET", "/status")

    def request(self, method: str, path: str, body: object = None, *, timeout_s: float | None = None) -> dict[str, Any]:
        """Any other request of docs/http.md, and the JSON object of its answer.

        A GET goes to the first node that answers. Everything else is about one node, so it goes only to the first one
        that is named, once.
        """
        return self._perform(self._rules.request(method, path, body, timeout_s))

    def close(self) -> None:
        """Close the connections, and end the watches."""
        self._connections.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _perform(self, steps: Steps[T], send: Callable[[Request], Response] | None = None) -> T:
        """Carry the requests of an operation to their nodes."""
        send = send or self._connections.send
        try:
            request = next(steps)
            while True:
                if request.pause_s:
                    time.sleep(request.pause_s)
                try:
                    response = send(request)
                except (NotSent, ResponseLost) as failure:
                    request = steps.throw(failure)
                else:
                    request = steps.send(response)
        except StopIteration as end:
            result: T = end.value
            return result


def call(
    url: str,
    method: str,
    path: str,
    body: object = None,
    headers: Mapping[str, str] | None = None,
    *,
    token: str = "",
    timeout_s: float = DEFAULT_TIMEOUT_S,
) -> Response:
    """Send one request to one server and return its answer, whatever its status: nothing is tried again.

    A `body` of bytes is sent as it is, any other as JSON. Raises `Unreachable` when nothing was sent or the answer of a
    read was lost, and `QuorumTimeout` (outcome unknown) when the answer of a write was lost.
    """
    content, declared = encoded(body)
    request = Request(
        address=parse_address(url),
        method=method,
        path=path,
        body=content,
        headers={**declared, **(headers or {})},
        timeout_s=timeout_s,
    )
    connections = Connections(token)
    try:
        return connections.send(request)
    except (NotSent, ResponseLost) as failure:
        raise explained(failure, request.address.url, method) from None
    finally:
        connections.close()


class Connections:
    """Connections that are used again, each for one request at a time: threads may share this object.

    A forked process opens connections of its own: on a shared one, it would read the responses of other processes.
    `token` goes with every request. Raises `SettingsError` for a token that no header can carry.
    """

    def __init__(self, token: str = "") -> None:
        self.closed = False
        self._headers = {"Authorization": f"Bearer {checked(token)}"} if token else {}
        self._idle: dict[tuple[int, Address], deque[tuple[float, http.client.HTTPConnection]]] = {}
        self.streams: set[EventStream] = set()

    def send(self, request: Request) -> Response:
        """Send one request and read the whole answer. Raises `NotSent` and `ResponseLost`."""
        connection = self._take(request.address, request.timeout_s)
        with _closed_if_it_fails(connection):
            response = self.begin(connection, request)
            content = response.read()
        ended_s = time.perf_counter()
        if connection.sock is not None:  # None: the server closes the connection after this answer
            self._idle.setdefault((os.getpid(), request.address), deque()).append((ended_s, connection))
        if self.closed:
            self._close_idle(math.inf)
        return Response(response.status, _named(response), content, ended_s)

    def begin(self, connection: http.client.HTTPConnection, request: Request) -> http.client.HTTPResponse:
        """Send a request; the answer as far as its headers."""
        headers = {**self._headers, **request.headers}
        connection.request(request.method, request.address.prefix + request.path, request.body, headers)
        return connection.getresponse()

    def close(self) -> None:
        """Close all connections; those in use as soon as they have their answer."""
        self.closed = True
        self._close_idle(math.inf)
        for stream in self.streams.copy():
            stream.interrupt()

    def _close_idle(self, used_before_s: float) -> None:
        """Close the connections that were last used before this time, and this process's copies of inherited ones."""
        own_pid = os.getpid()
        for (pid, _), idle in self._idle.copy().items():
            with suppress(IndexError):  # There is none left, which another thread may cause at any time.
                while idle[0][0] < used_before_s or pid != own_pid:
                    idle.popleft()[1].close()

    def _take(self, address: Address, timeout_s: float) -> http.client.HTTPConnection:
        """A connection that is open: one used a moment ago, else a new one."""
        self._close_idle(time.perf_counter() - IDLE_LIMIT_S)
        with suppress(KeyError, IndexError):
            while True:
                _, connection = self._idle[os.getpid(), address].pop()
                if not _is_dropped(connection.sock):
                    connection.sock.settimeout(timeout_s)
                    return connection
                connection.close()
        return _dialled(address, timeout_s)


class EventStream:
    """The answer to a watch, which has no end, on a connection of its own. Other requests go by `connections`."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self._connection: http.client.HTTPConnection | None = None
        self._response: http.client.HTTPResponse | None = None
        self._socket: socket.socket | None = None
        self._pid = 0

    def send(self, request: Request) -> Response:
        """As `Connections.send`; where the answer is a stream, `read` goes on. Raises `ClientClosed`."""
        if self._connections.closed:
            raise ClientClosed
        if request.headers.get("Accept") != EVENTS:
            return self._connections.send(request)
        self.close()
        connection = self._connection = _dialled(request.address, request.timeout_s)
        with _closed_if_it_fails(connection):
            sock = self._socket = connection.sock  # The connection forgets it where the server will close it.
            self._pid = os.getpid()
            self._connections.streams.add(self)
            response = self._response = self._connections.begin(connection, request)
            begun = Response(response.status, _named(response), b"", time.perf_counter())
            if begun.is_stream:
                sock.settimeout(SILENCE_S)
                return begun
            return structs.replace(begun, body=response.read())

    def read(self) -> bytes:
        """What comes next; nothing once the stream has ended or is silent, the client is closed, or after a fork."""
        assert self._response is not None, "a stream has begun"
        if self._is_over():
            return b""
        try:
            piece = self._response.read1(PIECE_BYTES)
        except (OSError, http.client.HTTPException):
            return b""
        return b"" if self._is_over() else piece

    def _is_over(self) -> bool:
        return self._connections.closed or self._pid != os.getpid()

    def interrupt(self) -> None:
        """Wake a thread that waits in `read`. A shutdown affects all copies of a socket, so a child leaves it alone."""
        if self._socket is not None and self._pid == os.getpid():
            with suppress(OSError):
                # The method of a TLS socket would take its TLS layer away from the thread that reads.
                socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def close(self) -> None:
        """Hang up."""
        self._connections.streams.discard(self)
        if self._response is not None:
            self._response.close()
        if self._connection is not None:
            self._connection.close()


def _dialled(address: Address, timeout_s: float) -> http.client.HTTPConnection:
    """A new connection. Raises `NotSent`."""
    host, port = address.host, address.port
    connection = (
        http.client.HTTPSConnection(host, port, timeout=timeout_s, context=tls_context())
        if address.tls
        else http.client.HTTPConnection(host, port, timeout=timeout_s)
    )
    try:
        connection.connect()
    except (OSError, UnicodeError) as error:
        raise NotSent(reason_of(error)) from None
    return connection


def _is_dropped(sock: socket.socket) -> bool:
    """Whether the server has closed an idle connection. A write that is sent on it would have an unknown outcome."""
    if not hasattr(select, "poll"):
        return bool(select.select([sock], [], [], 0)[0])
    poller = select.poll()
    poller.register(sock, select.POLLIN)
    return bool(poller.poll(0))


@contextmanager
def _closed_if_it_fails(connection: http.client.HTTPConnection) -> Iterator[None]:
    """Close the connection if the request fails. Raises `ResponseLost` where the other end is the reason."""
    try:
        yield
    except BaseException as error:
        connection.close()
        if isinstance(error, OSError | http.client.HTTPException):
            raise ResponseLost(reason_of(error)) from None
        raise


def _named(response: http.client.HTTPResponse) -> dict[str, str]:
    return {name.lower(): text for name, text in response.getheaders()}
