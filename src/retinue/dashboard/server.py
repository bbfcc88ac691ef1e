"""The dashboard's server: one event loop with the page, the load, and what follows the nodes."""

from __future__ import annotations

import asyncio
import logging
import secrets
import signal
import socket
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass

import psutil
import uvicorn
import uvloop

from retinue import tokens
from retinue.client.pool import Pools
from retinue.cluster import processes
from retinue.cluster.local import Cluster
from retinue.dashboard import process
from retinue.dashboard.access import HEADERS
from retinue.dashboard.app import Dashboard
from retinue.dashboard.events import Events
from retinue.dashboard.load import Load
from retinue.dashboard.nodes import Nodes
from retinue.dashboard.process import Record
from retinue.dashboard.restore import ConfigRestorer
from retinue.dashboard.ticks import Ticks
from retinue.dashboard.writes import Writes
from retinue.errors import RetinueError, SettingsError
from retinue.live.events import Ability

log = logging.getLogger(__name__)

PORT = 7900
NEXT_PORTS = 20
CHECK_S = 0.5
STOP_GRACE_S = 2
AGAIN_S = 2


@dataclass(frozen=True)
class Plan:
    """What to show, and where.

    `urls`: the nodes by name. `cluster`: the same nodes as processes of this machine. `allow_faults`: the page may act
    on them. `port`: the one to listen on; `None` for 7900, or the next free one. `published_port`: this server runs in
    a container, which browsers reach at this port of 127.0.0.1.
    """

    urls: Mapping[str, str]
    cluster: Cluster | None = None
    allow_faults: bool = False
    port: int | None = None
    published_port: int | None = None


class _Server(uvicorn.Server):
    """uvicorn's server without its signal handlers."""

    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield


def run(plan: Plan, tell: Callable[[str], None]) -> None:
    """Serve until a signal ends it, or the cluster is stopped. `tell` gets the address to open.

    Raises `SettingsError` for a port that is taken.
    """
    processes.allow_connections()
    kept = process.read(plan.cluster.data_dir) if plan.cluster is not None else None
    listener = _listen(plan, kept)
    port = plan.published_port or listener.getsockname()[1]
    # Pages that are still open show the old token to whatever program has the old port now.
    token = kept.token if kept is not None and kept.port == port else secrets.token_urlsafe()
    own = psutil.Process()
    record = Record(port, token, own.pid, processes.started_s(own), plan.allow_faults)
    with listener, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        if plan.cluster is not None:
            process.write(plan.cluster.data_dir, record)
        tell(record.address)
        runner.run(_serve(plan, record, listener))


def _listen(plan: Plan, kept: Record | None) -> socket.socket:
    """A socket at the port that was asked for; else where the page was before, or at the first free port from 7900."""
    if plan.published_port is not None:
        return socket.create_server(("0.0.0.0", plan.port or PORT))  # noqa: S104 - published on loopback
    if plan.port is not None:
        ports = [plan.port]
    else:
        ports = [*([kept.port] if kept is not None else []), *range(PORT, PORT + NEXT_PORTS), 0]
    for port in ports:
        with suppress(OSError):
            return socket.create_server(("127.0.0.1", port))
    raise SettingsError(f"--port={plan.port} is in use: stop the program that uses it, or give another one.")


async def _serve(plan: Plan, record: Record, listener: socket.socket) -> None:
    token = tokens.from_environment()
    servers = Pools(token)
    nodes = Nodes(servers, plan.urls, plan.cluster)
    await nodes.look()
    writes = Writes(servers, nodes)
    load = Load(writes)
    rules = ConfigRestorer(writes)
    acts = plan.cluster if plan.allow_faults else None
    can: list[Ability] = ["load"] if acts is None else ["load", "processes", "promote"]
    page = record.address.partition("/#")[0]
    events = Events(servers, nodes, writes, Ticks(nodes, writes, load), page=page, can=can)
    app = Dashboard(nodes, writes, load, rules, events, acts).app(
        port=record.port, token=record.token, closed=bool(token)
    )
    server = _Server(
        uvicorn.Config(
            app,
            ws="none",
            lifespan="off",
            log_level="warning",
            access_log=False,
            proxy_headers=False,
            server_header=False,
            headers=list(HEADERS.items()),
            timeout_graceful_shutdown=STOP_GRACE_S,
        )
    )

    def stop() -> None:
        server.should_exit = True
        events.close()

    for number in processes.ENDING:
        if signal.getsignal(number) is not signal.SIG_IGN:  # `nohup` ignores SIGHUP.
            asyncio.get_running_loop().add_signal_handler(number, stop)

    def watched() -> bool:
        return events.watched

    async with asyncio.TaskGroup() as group:
        loops = [lambda: nodes.watch(watched), lambda: load.run(watched), lambda: rules.run(watched), events.run]
        if (cluster := plan.cluster) is not None:
            loops.append(lambda: _end_with(cluster, record, stop))
        tasks = [group.create_task(_keep_going(loop)) for loop in loops]
        await server.serve([listener])
        for task in tasks:
            task.cancel()
    await _restore(rules)
    servers.close()


async def _restore(rules: ConfigRestorer) -> None:
    """Restore the rules before this server ends, though pages may still be open."""
    try:
        async with asyncio.timeout(STOP_GRACE_S):
            await rules.restore()
    except (RetinueError, TimeoutError) as error:
        why = str(error) or "the leader does not answer."
        log.warning("The write quorum and the simulated network stay as the page has set them: %s", why)


async def _keep_going(loop: Callable[[], Awaitable[None]]) -> None:
    """Run a loop to its end, and again after an error: the page must outlive whatever goes wrong with the nodes."""
    while True:
        try:
            return await loop()
        except Exception:
            log.exception("The dashboard goes on after an error.")
            await asyncio.sleep(AGAIN_S)


async def _end_with(cluster: Cluster, record: Record, stop: Callable[[], None]) -> None:
    """Stop when the cluster was stopped, or when another dashboard has taken its place.

    Two looks in a row must say so, because a node that is renewed may be the only one for a moment.
    """
    over = 0
    while over < 2:
        await asyncio.sleep(CHECK_S)
        over = over + 1 if cluster.stopped or process.read(cluster.data_dir) != record else 0
    stop()
