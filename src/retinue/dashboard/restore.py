"""Config restore: undo the pages' changes to the write quorum and the simulated network after the last one closes.

A page may close in the middle of a story, and several may be open at once. So the original values are kept here, not in
the pages. Once an operator changes a setting, that setting is neither restored nor resumed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from retinue.client.exchange import Response
from retinue.dashboard.writes import Writes
from retinue.errors import NoLeader, RetinueError, SettingsConflict
from retinue.live.events import Rules

GRACE_S = 4.0
"""The longest time that a page reload may take."""

POLL_S = 0.5
CONFIG = "/config"
QUORUM = "write_quorum"
LINK = "links."
"""The override of each link counts as a setting, with this prefix before the member's name."""


class Ownership:
    """Which settings the pages have set last, as successive readings of the leader's config show it."""

    def __init__(self) -> None:
        self.original: dict[str, Any] = {}
        """The values that those settings had before."""
        self.undone: dict[str, Any] = {}
        """The pages' values that a restore has replaced."""
        self._values: dict[str, Any] = {}
        self._changed_ms: dict[str, int] = {}
        self._expected: set[str] = set()
        self._requested_quorum: object = None

    def expect(self, patch: Mapping[str, Any]) -> None:
        """Note a patch that the dashboard is about to send."""
        # A patch may name a link by its member's label, so it counts for all links.
        self._expected = {name for name in self._values if name.partition(".")[0] in patch}
        for name in self._expected:
            self.original.setdefault(name, self._values[name])
        self._requested_quorum = patch.get(QUORUM, self._requested_quorum)

    def observe_status(self, status: Mapping[str, Any]) -> None:
        """Note which settings were set, even to the values that they had. An old status does no harm."""
        for name, changed_ms in status.get("config_changed_ms", {}).items():
            if changed_ms > self._changed_ms.get(name, 0):
                self._changed_ms[name] = changed_ms
                self._give_up(name)

    def observe_values(self, values: Mapping[str, Any]) -> None:
        """Note the current values, which a restart can change too."""
        for name, value in values.items():
            # A change of the quorum can take effect after its request has timed out.
            if value != self._values.get(name) and (name, value) != (QUORUM, self._requested_quorum):
                self._give_up(name)
        self._values.update(values)
        self._expected.clear()

    def _give_up(self, name: str) -> None:
        if name not in self._expected:
            self.original.pop(name, None)
            self.undone.pop(name, None)


class ConfigRestorer:
    """Forwards config changes from pages, and undoes them when no page is open."""

    def __init__(self, writes: Writes) -> None:
        self._writes = writes
        self._ownership = Ownership()
        self._lock = asyncio.Lock()

    async def change(self, patch: bytes | None, headers: Mapping[str, str]) -> Response:
        """Forward a page's change, and return the leader's response. Raises what `Writes.send` raises."""
        async with self._lock:
            config = await self._read()
            self._ownership.undone.clear()
            with suppress(msgspec.MsgspecError, RecursionError):  # The leader says what is wrong with such a patch.
                fields = msgspec.json.decode(patch or b"", type=dict[str, Any])
                if fields.get("links", {}) is None:
                    # That would also clear the override for the leader itself, which it neither shows nor accepts.
                    fields = {"cut": config["cut"], **fields, "links": dict.fromkeys(_followers(config))}
                    patch = msgspec.json.encode(fields)
                self._ownership.expect(fields)
            return await self._send(patch, headers)

    async def run(self, watched: Callable[[], bool]) -> None:
        """Until cancelled, restore the config whenever there has been no viewer for `GRACE_S`."""
        idle_s = 0.0
        while True:
            await asyncio.sleep(POLL_S)
            # Only this leader knows what an operator has set on it, and it may fail before the restore.
            self._ownership.observe_status(self._writes.leader_status)
            idle_s = 0 if watched() else idle_s + POLL_S
            if idle_s > GRACE_S:
                with suppress(RetinueError):  # Without a leader or a quorum, retry later.
                    async with self._lock:
                        if not watched():  # A page may have resumed while the lock was held.
                            await self._restore()

    async def restore(self) -> None:
        """Restore the settings that pages have set last. Raises `RetinueError`."""
        async with self._lock:
            await self._restore()

    async def resume(self) -> None:
        """Reapply the config of a hidden page that resumes its story, unless another page has changed it since."""
        async with self._lock:
            if undone := self._ownership.undone:
                with suppress(RetinueError):
                    await self._write(undone, await self._read())
                    undone.clear()

    async def _restore(self) -> None:
        original = self._ownership.original
        # The override for the node that leads now must wait for another leader.
        if original.keys() - {LINK + self._writes.leader_status.get("node", "")}:
            config = await self._read()
            current = _settings(config)
            for name in original.keys() & current.keys():
                self._ownership.undone.setdefault(name, current[name])
            await self._write(original, config)
            for name in current:
                original.pop(name, None)

    async def _read(self) -> Mapping[str, Any]:
        """Read and observe the config, which only the leader knows. An empty patch is not sent on to other nodes."""
        config = (await self._writes.send("PATCH", CONFIG, {})).checked().json_object
        status = (await self._writes.send("GET", "/status")).checked().json_object
        if config["role"] != "leader" or config["node"] != status["node"]:
            raise NoLeader("The leader has changed: retry shortly.")
        self._ownership.observe_status(status)
        self._ownership.observe_values(_settings(config))
        return config

    async def _send(self, patch: object, headers: Mapping[str, str] | None = None) -> Response:
        response = await self._writes.send("PATCH", CONFIG, patch, headers)
        with suppress(RetinueError):  # Then the next reading shows the effect.
            await self._read()
        return response

    async def _write(self, values: Mapping[str, Any], config: Mapping[str, Any]) -> None:
        for patch in _patches(values, config):
            self._ownership.expect(patch)
            with suppress(SettingsConflict):  # An operator's minimum or maximum delay rules out a link's override.
                (await self._send(patch)).checked()


def _settings(config: Mapping[str, Any]) -> dict[str, Any]:
    """The settings that pages change, from a leader's config."""
    shared = {name: config[name] for name in Rules.__struct_fields__ if name != "links"}
    return shared | {LINK + name: config["links"].get(name) for name in _followers(config)}


def _followers(config: Mapping[str, Any]) -> list[str]:
    return [name for name in config["members"] if name != config["node"]]


def _patches(values: Mapping[str, Any], config: Mapping[str, Any]) -> list[dict[str, Any]]:
    """The patches that give a leader's config these values.

    The network comes first: changing it needs no followers, while changing the write quorum needs the old quorum.
    """
    wanted = {name: values[name] for name, value in _settings(config).items() if values.get(name, value) != value}
    if "max_delay_ms" in wanted:  # An operator may have set the other end of the range.
        wanted["max_delay_ms"] = max(wanted["max_delay_ms"], wanted.get("min_delay_ms", config["min_delay_ms"]))
    elif "min_delay_ms" in wanted:
        wanted["min_delay_ms"] = min(wanted["min_delay_ms"], config["max_delay_ms"])
    links = {name.removeprefix(LINK): value for name, value in wanted.items() if name.startswith(LINK)}
    patches: list[dict[str, Any]] = [
        {name: wanted[name] for name in names if name in wanted}
        for names in (("min_delay_ms", "max_delay_ms"), ("delay_distribution",), (QUORUM,))
    ]
    if links:  # An override would be merged into the present one, so that is cleared first. Clearing ends a cut.
        patches.insert(0, {"links": dict.fromkeys(links), "cut": config["cut"]})
        patches.insert(-1, {"links": links, "cut": config["cut"]})
    return [patch for patch in patches if patch]
