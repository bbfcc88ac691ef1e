"""`serve --home`: run the node of a home, and keep the files current that the command line reads."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from pathlib import Path

from retinue import server
from retinue.errors import DataDirError
from retinue.home import process, systemd
from retinue.home.files import Home
from retinue.node.node import Node

log = logging.getLogger("retinue.home")

REFRESH_S = 1.0


def serve(home: Home, flags: Mapping[str, object], on_listening: Callable[[], None] = lambda: None) -> int:
    """Run the node until a signal, and return the exit code."""
    identity = home.identity()
    settings = home.settings(identity, flags)

    async def accompany(node: Node) -> None:
        node.driver.directory.own_label = identity.name
        systemd.notify_ready()
        on_listening()
        written: dict[Path, str] = {}
        try:
            while True:
                _write(home, _changed(home, node, written), written)
                await asyncio.sleep(REFRESH_S)
        finally:
            _write(home, _changed(home, node, written), written)

    with process.registered(home):
        return server.run(settings, accompany)


def _changed(home: Home, node: Node, written: Mapping[Path, str]) -> dict[Path, str]:
    members = "".join(f"{member.http_url}\n" for member in node.members)
    current = {home.members_file: members, home.ca_file: node.credentials.ca_pem}
    return {file: text for file, text in current.items() if text and written.get(file) != text}


def _write(home: Home, files: Mapping[Path, str], written: dict[Path, str]) -> None:
    for file, text in files.items():
        try:
            home.write(file, text)
        except DataDirError as error:
            log.debug("%s", error.detail)  # The node reports a full disk itself; the next refresh tries again.
        else:
            written[file] = text
