"""Config restore: undo the pages' changes to the write quorum and the simulated network after the last one closes.

A page may close in the middle of a story, and several may be open at once. So the original config is kept here, not in
the pages.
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
"""The longest time that a page reload may take."""

POLL_S = 0.5
CONFIG = "/config"
QUORUM = "write_quorum"


class ConfigRestorer:
    """Forwards config changes from pages, and restores the original config when no page is open."""

    def __init__(self, writes: Writes) -> None:
        self._writes = writes
        self._original: Mapping[str, Any] | None = None
        """The config before the pages changed it; `None` if there is nothing to restore."""
        self._last_set: Mapping[str, Any] | None = None
        """The config that the pages had set when it was restored, for `resume`."""
        self._lock = asyncio.Lock()

    async def change(self, patch: bytes | None, headers: Mapping[str, str]) -> Response:
        """Forward a page's change, and return the leader's response. Raises what `Writes.send` raises."""
        async with self._lock:
            self._original = self._original or await self._read()
            self._last_set = None
            return await self._writes.send("PATCH", CONFIG, patch, headers)

    async def run(self, watched: Callable[[], bool]) -> None:
        """Until cancelled, restore the config whenever there has been no viewer for `GRACE_S`."""
        idle_s = 0.0
        while True:
            await asyncio.sleep(POLL_S)
            idle_s = 0 if watched() else idle_s + POLL_S
            if idle_s > GRACE_S:
                with suppress(RetinueError):  # Without a leader or a quorum, retry later.
                    async with self._lock:
                        if not watched():  # A page may have resumed while the lock was held.
                            await self._restore()

    async def restore(self) -> None:
        """Restore the config, if pages have changed it. Raises `RetinueError`."""
        async with self._lock:
            await self._restore()

    async def resume(self) -> None:
        """Reapply the config of a hidden page that resumes its story, unless another page has changed it since."""
        async with self._lock:
            if self._last_set is not None:
                with suppress(RetinueError):
                    self._original = self._original or await self._read()
                    await self._write(self._last_set)
                    self._last_set = None

    async def _restore(self) -> None:
        if self._original is not None:
            self._last_set = self._last_set or await self._read()
            await self._write(self._original)
            self._original = None

    async def _read(self) -> Mapping[str, Any]:
        """Read the current config, which only the leader knows. An empty patch is not sent on to other nodes."""
        config = (await self._writes.send("PATCH", CONFIG, {})).checked().json_object
        if config["role"] != "leader":
            raise NoLeader("The leader has changed: retry shortly.")
        return {name: config[name] for name in Rules.__struct_fields__}

    async def _write(self, config: Mapping[str, Any]) -> None:
        current = await self._read()
        different = {name for name in config if config[name] != current[name]}
        if "links" in different:  # A patch would be merged into the per-link overrides: clear them first.
            (await self._writes.send("PATCH", CONFIG, {"links": None})).checked()
        # Network first: changing it needs no followers, while changing the write quorum needs the old quorum.
        for names in (different - {QUORUM}, different & {QUORUM}):
            if names:
                patch = {name: config[name] for name in names}
                (await self._writes.send("PATCH", CONFIG, patch)).checked()
