"""`serve --home`: run the node of a home, and keep the files current that the command line reads."""

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from retinue.cluster.home import addresses, aside, process, systemd
from retinue.cluster.home.files import Home
from retinue.errors import DataDirError
from retinue.node.node import Node
from retinue.server.process import run_node

log = logging.getLogger(__name__)

REFRESH_S = 1.0

LOOKUP_S = 1.0
"""The timeout of the DNS lookup by which a starting node checks whether its host name has an IPv6 address.

The name may have got one since the node was created.
"""


def serve(home: Home, flags: Mapping[str, object], on_listening: Callable[[], None] = lambda: None) -> int:
    """Run the node until a signal, and return the exit code."""
    identity = home.identity()
    settings = home.settings(identity, flags)
    if settings.host == identity.host:
        addresses.check_address(identity)
        if settings.listens_everywhere and addresses.wildcard_for(identity.address, LOOKUP_S) == "::":
            settings = home.settings(identity, {**flags, "host": "::"})

    def prepare(node: Node) -> None:
        node.driver.directory.own_label = identity.name
        with suppress(OSError, UnicodeDecodeError):
            node.driver.directory.former_name = home.member_name_file.read_text(encoding="utf-8").strip()

    async def accompany(node: Node) -> None:
        _write(home, home.ca_file, node.credentials.ca_pem)
        written: dict[Path, str] = {}
        systemd.notify_ready()
        if node.driver.store.opened.damage:
            return  # A damaged node may have forgotten its members. This runs again when it has healed.
        node.driver.directory.on_move = lambda: _refresh(home, node, written)
        on_listening()
        try:
            while True:
                _refresh(home, node, written)
                await asyncio.sleep(REFRESH_S)
        finally:
            _refresh(home, node, written)

    with process.registered(home):
        home.remove_strays()
        if aside.is_interrupted(home.data_dir):
            log.warning("`retinue resync` was interrupted. The old data is now in %s.", home.set_data_aside())
        return run_node(settings, accompany, prepare)


def _refresh(home: Home, node: Node, written: dict[Path, str]) -> None:
    """Update the home's files with the members' URLs and with the member name, as far as the node knows them.

    `written` has the text that was last written to each file. A file whose text is unchanged is skipped.
    """
    contents = {
        home.members_file: "".join(f"{member.http_url}\n" for member in node.members),
        home.member_name_file: f"{node.name}\n" if node.replica.cluster_id else "",
    }
    for file, text in contents.items():
        if text not in ("", written.get(file)) and _write(home, file, text):
            written[file] = text


def _write(home: Home, file: Path, text: str) -> bool:
    try:
        home.write(file, text)
    except DataDirError as error:
        log.debug("%s", error.detail)  # The node itself reports a full disk.
        return False
    return True
