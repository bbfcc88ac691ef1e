"""The home of a cluster's first node. Its data is created here, once: a running node never bootstraps."""

import asyncio
import dataclasses
from collections.abc import Callable, Mapping
from contextlib import closing

import msgspec
import uvloop

from retinue import tokens
from retinue.cluster.home.addresses import check_ports
from retinue.cluster.home.files import NEW_SETTINGS, Home, Identity
from retinue.errors import RetinueError
from retinue.node.driver.addresses import members_of
from retinue.node.node import Node
from retinue.plumbing.polling import Polls
from retinue.plumbing.settings import Settings
from retinue.plumbing.tls.certificates import Authority
from retinue.server.process import open_store

_POLL_S = 0.005

Meta = Mapping[str, str]
"""The metadata of a new store. It lists the members, because the settings of a home's node name none."""


def create_home[T](
    home: Home,
    identity: Identity,
    fill: Callable[[Settings, Meta], T],
    backup: Callable[[T], str],
    settings: Mapping[str, object] = NEW_SETTINGS,
) -> T:
    """Create the home of a cluster of one node. `fill` creates its data, and `backup` names where that came from."""
    check_ports(identity)
    with home.creating():
        tokens.create_secret(home.secret_file)
        secret = tokens.read_secret(home.secret_file)
        home.write(home.secret_file, secret + b"\n")  # durably
        home.write(home.ca_file, Authority(secret).pem)
        home.write_settings(settings)
        filled = fill(dataclasses.replace(home.settings(identity), role="leader"), first_meta(home, identity))
        home.write_identity(msgspec.structs.replace(identity, backup=backup(filled)))
    return filled


def first_meta(home: Home, identity: Identity) -> Meta:
    """The `Meta` of a cluster whose only member is this node."""
    return {"members": msgspec.json.encode(members_of(home.settings(identity))).decode()}


def bootstrap(settings: Settings, meta: Meta) -> None:
    """Run a node without clients until it has bootstrapped an empty cluster."""
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(_bootstrap(settings, meta))


async def _bootstrap(settings: Settings, meta: Meta) -> None:
    assert settings.peer_secret_file is not None
    failures: list[RetinueError] = []
    with closing(open_store(settings)) as store:
        node = Node(settings, store, tokens.read_secret(settings.peer_secret_file))
        for name, value in meta.items():
            store.set_meta(name, value)
        try:
            await node.start(failures.append)
            await Polls(_POLL_S).until(lambda: failures or node.replica.serving or node.driver.disk_full)
            if failures:
                raise failures[0]
            await node.driver.durable_prefix()
        finally:
            await node.stop()
