"""Target selection: open a simulated cluster, a running server, or a cluster started for the experiment."""

import importlib
import re
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from pathlib import Path

from retinue import tokens
from retinue.client.pool import Pools
from retinue.errors import ClusterError, SettingsError
from retinue.lab.options import ENGINES, ExperimentSettings
from retinue.lab.targets.contract import Target
from retinue.lab.targets.dialects import DIALECTS, named_dialect
from retinue.lab.targets.foreign.target import ForeignServer, Restarter, api_of
from retinue.lab.targets.http import HttpTarget, fetch, is_follower
from retinue.lab.targets.retinue import RunningCluster, local_cluster
from retinue.lab.targets.retinue_discovery import find_cluster, first_running_node, is_retinue
from retinue.lab.tasks import uninterrupted


@dataclass(frozen=True, kw_only=True)
class Where:
    """The cluster to measure: a simulated one, the running one at `url`, or else one started for the experiment."""

    url: str | None = None
    engine: str = ""
    """The name of an engine in `ENGINES` whose servers are started instead of retinue's; empty for retinue."""
    followers: tuple[str, ...] = ()
    """The followers' addresses, if the server does not report them, or this machine reaches them at other ones."""
    dialect: str | None = None
    """The server's API, if it cannot be discovered."""
    simulated: bool = False
    token: str | None = None
    """The access token; if it is `None`, the variable `RETINUE_TOKEN` has it.

    It is sent only to the addresses in `url`, `followers` and `named`.
    """
    named: tuple[str, ...] = ()
    """The addresses of all nodes that the user has named.

    Unless `followers` says which of them are followers, the first one that is running is used in place of `url`.
    """
    write_quorum: int | None = None
    """The write quorum of a server other than retinue."""
    restart: str = ""
    """The command that restarts a server other than retinue with the write quorum `{quorum}`."""
    clean_up: bool = False
    """Whether to delete the run's keys from a running cluster. A started one is removed anyway."""
    data_parent: Path | None = None
    """The directory for the data of a started cluster."""


@asynccontextmanager
async def open_target(where: Where, settings: ExperimentSettings) -> AsyncIterator[Target]:
    """Open the target that `where` names, for the block. A running cluster's settings are restored afterwards.

    A simulated target needs the event loop of `run_virtually`. Raises `SettingsError` for conflicting options,
    `Unreachable` if no server responds, and `ClusterError`, `NoLeader` or `Unauthorized`.
    """
    _check(where)
    if where.simulated:
        from retinue.lab.targets.simulated import SimulatedTarget  # Its nodes cannot be imported on Windows.

        async with SimulatedTarget(settings.followers, settings.seed, settings.conditions) as simulated:
            yield simulated
    elif where.engine:
        module = importlib.import_module(f"retinue.lab.targets.engines.{where.engine}")
        async with module.cluster(settings, where.data_parent or Path.cwd()) as engine:
            yield engine
    elif where.url is None:
        async with local_cluster(settings, where.data_parent) as started:
            yield started
    else:
        token = tokens.from_environment() if where.token is None else where.token
        with closing(Pools(token, (where.url, *where.followers, *where.named))) as servers:
            url = where.url
            if len(where.named) > 1 and not where.followers:
                url = await first_running_node(servers, where.named) or url
            target = await _connect(servers, where, url, settings.seed, token)
            try:
                yield target
            finally:
                if isinstance(target, RunningCluster):
                    await uninterrupted(target.restore)


def _check(where: Where) -> None:
    places = {"--simulated": where.simulated, "--url": where.url is not None, "--on": where.engine}
    chosen = [option for option, value in places.items() if value]
    if len(chosen) > 1:
        raise SettingsError(f"{' and '.join(chosen)} exclude each other: give one of them.")
    if where.engine and where.engine not in ENGINES:
        raise SettingsError(f"--on={where.engine} is not known: choose one of {', '.join(ENGINES)}.")
    if where.url is not None and re.match("(redis|valkey|postgres)[a-z]*://", where.url):
        raise SettingsError(
            "--url takes an http:// address here. `retinue lab advice --url` estimates what write quorums would cost "
            "on your Redis or PostgreSQL, and --on starts servers of another engine to measure them."
        )
    about = {"--followers": where.followers, "--dialect": where.dialect, "--write-quorum": where.write_quorum}
    for option, given in (about | {"--restart": where.restart}).items():
        if given and where.url is None:
            raise SettingsError(f"{option} is about a running server: give its address with --url too.")
    if where.restart and "{quorum}" not in where.restart:
        raise SettingsError("--restart would start the same server each time: put {quorum} where its quorum is set.")


async def _connect(servers: Pools, where: Where, url: str, seed: int, token: str) -> HttpTarget:
    """Open the running server at `url` as a target.

    This detects whether it is retinue or another server, and its dialect, and checks that its followers respond.
    """
    leader = servers.at(url)
    named = None if where.dialect is None else named_dialect(where.dialect)
    if is_retinue(await fetch(leader, "/health")):
        found = await find_cluster(servers, url, where.followers)
        cluster = RunningCluster(found, named or DIALECTS["canonical"], seed, token)
        if where.clean_up:
            cluster.key_prefix = f"run-{uuid.uuid4().hex[:12]}-"
        return cluster
    if where.clean_up:
        raise SettingsError(f"--clean-up needs a retinue cluster, and {leader.url} is another server: leave it out.")
    if await is_follower(leader):
        raise ClusterError(f"The server at {leader.url} reports that it is a follower: give the leader's address.")
    pools = {"leader": leader}
    pools |= {f"follower{number}": servers.at(follower) for number, follower in enumerate(where.followers, 1)}
    for pool in pools.values():
        await fetch(pool, "/health")
    target = ForeignServer(pools, await api_of(pools, named), where.write_quorum)
    if where.restart:
        target.quorums, target.settings = range(1, 100), Restarter(where.restart, pools)
    return target
