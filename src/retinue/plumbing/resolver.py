"""Looking up host names, and connecting by name.

A lookup cannot be cancelled, and takes seconds if a name server is down. The event loops run only a few at a time, so
one slow name would hold up all others. Here all callers share one lookup of a name, which runs in a thread of its own,
and wait for it only as long as they want. Its result outlives them, and serves while a later lookup is slow or fails.
No failure proves that a name is gone: glibc reports the result of the last module in nsswitch.conf, and so may turn the
timeout of a name server into "unknown name".

A signal handler may raise an exception at any line of a client (`client/interruptions.py`), so nothing here holds a
lock that another caller needs.
"""

import _thread
import asyncio
import copy
import functools
import importlib
import os
import socket
import ssl
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from typing import Any, NamedTuple

from retinue.plumbing.clock import now_s
from retinue.plumbing.parsing import is_ip_address
from retinue.plumbing.platforms import IS_WINDOWS

SLOW_S = 0.1
"""A lookup is slow once it has taken this long."""

RETRY_S, MAX_ATTEMPTS = 1.0, 20
"""A new caller repeats a lookup in flight after `RETRY_S`, because glibc repeats a lost query only after 5 s."""

FAILOVER_S = 6.0
"""The time in which a lookup gets past a name server that is down. By default, glibc waits 5 s for it."""

TIMED_OUT = "the name lookup timed out"

NEXT_ADDRESS_S = 0.25
"""How long a connection to one address of a name may take before the next address is tried beside it (RFC 8305)."""


class IpAddress(NamedTuple):
    """One address of a host."""

    text: str
    scope: int = 0
    """The interface of a link-local IPv6 address."""

    @property
    def family(self) -> socket.AddressFamily:
        """`AF_INET` or `AF_INET6`."""
        return socket.AF_INET6 if ":" in self.text else socket.AF_INET

    @property
    def with_scope(self) -> str:
        """The address for functions that take a host."""
        return f"{self.text}%{self.scope}" if self.scope else self.text

    def at(self, port: int) -> tuple[str, int] | tuple[str, int, int, int]:
        """The address for the methods of a socket."""
        return (self.text, port, 0, self.scope) if self.scope else (self.text, port)

    def new_socket(self) -> socket.socket:
        """A non-blocking TCP socket that can connect to this address."""
        sock = socket.socket(self.family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
        sock.setblocking(False)
        return sock


class Lookup:
    """One lookup of a name, which begins at once. `known` has the result of an earlier one."""

    def __init__(self, host: str, known: Sequence[IpAddress] = ()) -> None:
        self.known = known
        """The newest addresses; empty if no lookup of the name has succeeded yet."""
        self.is_done = False
        self.scheduler = _scheduler()
        self._error: Exception | None = None
        self._slow_at_s = now_s() + SLOW_S
        self._waiters: set[Callable[[], object]] = set()
        self._host, self._attempts, self._retry_at_s = host, 0, 0.0
        self.attempt()

    def attempt(self) -> None:
        """Start another `getaddrinfo` in a thread, unless one was just started.

        The first one to end wakes the callers.
        """
        if self._attempts >= MAX_ATTEMPTS or now_s() < self._retry_at_s:
            return
        self._attempts, self._retry_at_s = self._attempts + 1, now_s() + RETRY_S
        try:
            _threads().start_new_thread(self._run, (self._host,))
        except RuntimeError as error:  # The process is exiting, or has reached its limit of threads.
            if "new thread" not in str(error):
                raise
            self._run(self._host)

    def _run(self, host: str) -> None:
        try:
            found = in_order(host, socket.getaddrinfo(host, None, type=socket.SOCK_STREAM))
            self.known = [IpAddress(address[0], *address[3:]) for *_, address in found]
        except Exception as error:
            if self.is_done:
                return
            self._error = error.with_traceback(None)
        self.is_done = True
        for wake in self._waiters.copy():
            with suppress(RuntimeError):  # The waiter's event loop is closed.
                wake()

    def wait(self, timeout_s: float | None = None) -> Sequence[IpAddress]:
        """Wait for the addresses. Raises `OSError` and `UnicodeError`."""
        if self.known:
            until_slow_s = max(0.0, self._slow_at_s - now_s())
            timeout_s = until_slow_s if timeout_s is None else min(until_slow_s, timeout_s / 2)
        ended = _threads().allocate_lock()
        ended.acquire()
        self._waiters.add(ended.release)
        if not self.is_done:
            ended.acquire(True, -1 if timeout_s is None else timeout_s)
        self._waiters.discard(ended.release)
        return self._result()

    async def wait_async(self) -> Sequence[IpAddress]:
        """Wait for the addresses in any event loop.

        Raises `OSError` and `UnicodeError`. For a timeout, cancel the call.
        """
        loop, ended = asyncio.get_running_loop(), asyncio.Event()
        wake = functools.partial(loop.call_soon_threadsafe, ended.set)
        if self.known:
            loop.call_later(self._slow_at_s - now_s(), ended.set)
        try:
            self._waiters.add(wake)
            if not self.is_done:
                await ended.wait()
        finally:
            self._waiters.discard(wake)
        return self._result()

    def _result(self) -> Sequence[IpAddress]:
        error, known = self._error, self.known
        if known:
            return known
        raise TimeoutError(TIMED_OUT) if error is None else copy.copy(error)


_lookups: dict[str, Lookup] = {}
"""For each host name, the lookup that this process has started most recently."""


def look_up(host: str) -> Lookup:
    """The lookup of this name that is in flight, or a new one."""
    lookup = _lookups.get(host)
    if lookup is None or lookup.is_done or lookup.scheduler != _scheduler():
        lookup = _lookups[host] = Lookup(host, known_addresses(host))
    else:
        lookup.attempt()
    return lookup


def refresh(host: str) -> None:
    """Start a lookup of a name in the background, so that its address is known when it is needed."""
    if not _literal(host):
        look_up(host)


def known_addresses(host: str) -> Sequence[IpAddress]:
    """The newest addresses of a name or an IP address, without a lookup."""
    return _literal(host) or (_lookups[host].known if host in _lookups else ())


def addresses(host: str, timeout_s: float | None = None) -> Sequence[IpAddress]:
    """The addresses of a name or an IP address. Raises `OSError` and `UnicodeError`."""
    return _literal(host) or look_up(host).wait(timeout_s)


async def addresses_async(host: str) -> Sequence[IpAddress]:
    """Look up the addresses of a name or an IP address in any event loop. For a timeout, cancel the call."""
    return _literal(host) or await look_up(host).wait_async()


def wait_for_new_names(hosts: Iterable[str]) -> None:
    """Wait up to `FAILOVER_S` for the first lookup of each of these names.

    Call this before requests that have a short timeout and no retry, so that a slow lookup does not make them fail.
    """
    ends_s = now_s() + FAILOVER_S
    for lookup in [look_up(host) for host in hosts if not (_literal(host) or host in _lookups)]:
        with suppress(OSError, UnicodeError):
            lookup.wait(max(0.0, ends_s - now_s()))


def timeout_reason(host: str) -> str:
    """Describe a timeout of `connect`."""
    return "the connection timed out" if known_addresses(host) else TIMED_OUT


async def connect[Protocol: asyncio.BaseProtocol](
    factory: Callable[[], Protocol],
    host: str,
    port: int,
    tls: ssl.SSLContext | None = None,
    server_name: str = "",
    *,
    phase_timeout_s: float | None = None,
) -> tuple[asyncio.Transport, Protocol]:
    """Connect to a host by name, as an event loop's `create_connection` does.

    With `tls`, the server's certificate must be for `server_name`, by default `host`.

    The lookup gets `phase_timeout_s`, and the connection gets as long from the start of its last attempt.
    """
    name = None if tls is None else server_name or host
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(phase_timeout_s):
        found = await addresses_async(host)
    async with asyncio.timeout(
        None if phase_timeout_s is None else phase_timeout_s + NEXT_ADDRESS_S * (len(found) - 1)
    ):
        if len(found) == 1:
            return await loop.create_connection(factory, found[0].with_scope, port, ssl=tls, server_hostname=name)
        sock = await _first_connected(found, port)
        return await loop.create_connection(factory, sock=sock, ssl=tls, server_hostname=name)


async def _first_connected(found: Sequence[IpAddress], port: int) -> socket.socket:
    """Race connections to these addresses. The next one begins when one fails, or after `NEXT_ADDRESS_S`."""
    untried = list(found)
    attempts: set[asyncio.Task[socket.socket]] = set()
    try:
        while True:
            if untried:
                attempts.add(asyncio.create_task(_connected(untried.pop(0), port)))
            timeout_s = NEXT_ADDRESS_S if untried else None
            ended, _ = await asyncio.wait(attempts, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            for attempt in ended:
                attempts.remove(attempt)
                if attempt.exception() is None or not (attempts or untried):
                    return attempt.result()
    finally:
        for attempt in attempts:
            if not attempt.cancel() and not attempt.cancelled() and attempt.exception() is None:
                attempt.result().close()


async def _connected(address: IpAddress, port: int) -> socket.socket:
    with ExitStack() as on_failure:
        sock = on_failure.enter_context(address.new_socket())
        await asyncio.get_running_loop().sock_connect(sock, address.at(port))
        on_failure.pop_all()
    return sock


def in_order(host: object, found: list[Any]) -> list[Any]:
    """A result of `getaddrinfo` in the order in which to try it.

    Most local servers listen only on IPv4. Windows puts ::1 first, and retries a refused connection for two seconds.
    """
    return sorted(found, key=lambda each: each[0] != socket.AF_INET) if IS_WINDOWS and host == "localhost" else found


@functools.lru_cache(maxsize=256)
def _literal(host: str) -> Sequence[IpAddress]:
    return (IpAddress(host),) if is_ip_address(host) and "%" not in host else ()


def _uses_gevent() -> bool:
    return str(getattr(socket.getaddrinfo, "__module__", "")).startswith("gevent")


def _threads() -> Any:
    """`_thread`, or gevent's form of it. A program may patch sockets and not threads, and then waits in greenlets."""
    return importlib.import_module("gevent.thread") if _uses_gevent() else _thread


def _scheduler() -> object:
    """Identifies the process and the gevent loop that would run a new lookup.

    A lookup that was started by a parent process, or by another thread's gevent loop, may never end.
    """
    return os.getpid(), importlib.import_module("gevent").get_hub() if _uses_gevent() else None
