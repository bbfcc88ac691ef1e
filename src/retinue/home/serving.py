"""`serve --home`: run the node of a home, and keep the files current that the command line reads."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from pathlib import Path

from retinue import server
from retinue.errors import DataDirError
from retinue.home import addresses, process, systemd
from retinue.home.files import Home
from retinue.node.node import Node

log = logging.getLogger("retinue.home")

REFRESH_S = 1.0


def serve(home: Home, flags: Mapping[str, object], on_listening: Callable[[], None] = lambda: None) -> int:
    """Run the node until a signal, and return the exit code."""
    identity = home.identity()
    settings = home.settings(identity, flags)
    if settings.host == identity.host:
        addresses.check_address(identity)
        if settings.listens_everywhere and addresses.wildcard_for(identity.address) == "::":  # DNS may have changed.
            settings = home.settings(identity, {**flags, "host": "::"})

    async def accompany(node: Node) -> None:
        node.driver.directory.own_label = identity.name
        _write(home, home.ca_file, node.credentials.ca_pem)
        systemd.notify_ready()
        on_listening()
        written = ""
        try:
            while True:
                written = _write_members(home, node, written)
                await asyncio.sleep(REFRESH_S)
        finally:
            _write_members(home, node, written)

    with process.registered(home):
        home.remove_strays()
        return server.run(settings, accompany)


def _write_members(home: Home, node: Node, written: str) -> str:
    """Write the members' URLs if they are known and differ from `written`. Returns what the file then has."""
    members = "".join(f"{member.http_url}\n" for member in node.members)
    return members if members not in ("", written) and _write(home, home.members_file, members) else written


def _write(home: Home, file: Path, text: str) -> bool:
    try:
        home.write(file, text)
    except DataDirError as error:
        log.debug("%s", error.detail)  # The node itself reports a full disk.
        return False
    return True
