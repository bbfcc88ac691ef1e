"""Event loops for Windows, where uvloop does not run, and asyncio's own loops would distort what is measured."""

import asyncio
import ctypes
from typing import Any

from retinue.plumbing import resolver

_TIMER_PERIOD_MS = 1


class _Corrected(asyncio.BaseEventLoop):
    """A mixin with the corrections that both the proactor loop and the selector loop need."""

    async def getaddrinfo(self, host: bytes | str | None, *arguments: Any, **options: Any) -> Any:
        """Order the addresses for libraries that look up names themselves, such as psycopg."""
        return resolver.in_order(host, await super().getaddrinfo(host, *arguments, **options))

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        """Log no traceback if a socket cannot be shut down because its server has gone. Its request reports that."""
        if not isinstance(context.get("exception"), ConnectionError):
            super().default_exception_handler(context)


def new_proactor_loop() -> asyncio.AbstractEventLoop:
    """A loop that can start programs, and hold any number of connections."""
    return _new_loop(asyncio.ProactorEventLoop)  # type: ignore[attr-defined, unused-ignore]


def new_selector_loop() -> asyncio.AbstractEventLoop:
    """The kind of loop that psycopg needs. It cannot start programs, and holds at most 512 sockets."""
    return _new_loop(asyncio.SelectorEventLoop)


def _new_loop(kind: type[asyncio.BaseEventLoop]) -> asyncio.AbstractEventLoop:
    # By default, a wait ends only at the next of 64 ticks a second. The request lasts until the process exits.
    ctypes.WinDLL("winmm").timeBeginPeriod(_TIMER_PERIOD_MS)  # type: ignore[attr-defined, unused-ignore]
    loop: asyncio.AbstractEventLoop = type(kind.__name__, (_Corrected, kind), {})()
    return loop
