"""The write quorum and the simulated network, which pages change, and which are restored when the last page has gone.

Any page may go in the middle of a story, and several may play at once. So the rules that the first of them found are
kept here, and not in the pages.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from retinue.client.exchange import Response
from retinue.dashboard.writes import Writes
from retinue.errors import NoLeader, RetinueError
from retinue.live.events import Rules

GRACE_S = 4.0
"""A page that is loaded again is away for so long at most."""

LOOK_S = 0.5
CONFIG = "/config"
QUORUM = "write_quorum"


class ConfigRestorer:
    """Restores the rules. `_found`: as they were before the pages changed them. `_left`: as the pages left them."""

    def __init__(self, writes: Writes) -> None:
        self._writes = writes
        self._found: Mapping[str, Any] | None = None
        self._left: Mapping[str, Any] | None = None
        self._turn = asyncio.Lock()

    async def change(self, patch: bytes | None, headers: Mapping[str, str]) -> Response:
        """The leader's answer to a change by a page. Raises what `Writes.send` raises."""
        async with self._turn:
            self._found = self._found or await self._read()
            self._left = None
            return await self._writes.send("PATCH", CONFIG, patch, headers)

    async def run(self, watched: Callable[[], bool]) -> None:
        """Restore the rules whenever nobody has `watched` for a while, until this is cancelled."""
        alone_s = 0.0
        while True:
            await asyncio.sleep(LOOK_S)
            alone_s = 0 if watched() else alone_s + LOOK_S
            if alone_s > GRACE_S:
                with suppress(RetinueError):  # Without a leader or a quorum, it is tried again.
                    await self.restore()

    async def restore(self) -> None:
        """Restore the rules, if pages have changed them. Raises `RetinueError`."""
        async with self._turn:
            if self._found is not None:
                self._left = self._left or await self._read()
                await self._write(self._found)
                self._found = None

    async def resume(self) -> None:
        """A page that was hidden is back in its story: let the rules be as it left them, unless others play now."""
        async with self._turn:
            if self._left is not None:
                with suppress(RetinueError):
                    self._found = self._found or await self._read()
                    await self._write(self._left)
                    self._left = None

    async def _read(self) -> Mapping[str, Any]:
        """The rules in force, which only the leader knows. A change of nothing goes to no other node."""
        config = (await self._writes.send("PATCH", CONFIG, {})).checked().told
        if config["role"] != "leader":
            raise NoLeader("Another node leads by now: try again in a moment.")
        return {name: config[name] for name in Rules.__struct_fields__}

    async def _write(self, rules: Mapping[str, Any]) -> None:
        now = await self._read()
        different = {name for name in rules if rules[name] != now[name]}
        if "links" in different:  # A change would add to what single links have of their own.
            (await self._writes.send("PATCH", CONFIG, {"links": None})).checked()
        # A change of the quorum needs as many followers as the old one asks for, and a change of the network none.
        for names in (different - {QUORUM}, different & {QUORUM}):
            if names:
                patch = {name: rules[name] for name in names}
                (await self._writes.send("PATCH", CONFIG, patch)).checked()
