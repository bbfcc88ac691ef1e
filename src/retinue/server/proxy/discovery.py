"""Finding the leader: the node that serves in the highest epoch, by `GET /status` of all members.

So the proxy leaves a leader that has become silent as soon as it has a successor. The proxy's own token is used only
here.
"""

import asyncio
import logging
import math
import ssl
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Protocol

from retinue.client.asynchronous import AsyncClient
from retinue.client.dialing import dialed_host
from retinue.client.exchange import NotSent, parse_address
from retinue.client.retries import other_cluster_at
from retinue.client.trust import Trust
from retinue.errors import ClusterError, RetinueError, SettingsError, Unauthorized, Unreachable
from retinue.plumbing import clock, resolver
from retinue.plumbing.parsing import join_address
from retinue.plumbing.settings import START_GRACE_S
from retinue.plumbing.tls.identity import parse_hashes

log = logging.getLogger(__name__)

SEARCH_POLL_S, LEADER_POLL_S, FOLLOWER_POLL_S, IDLE_POLL_S = 0.1, 0.25, 2.0, 5.0
"""How often a node is polled: in a search, as the leader, as another node, and while the proxy has no clients."""

SILENT_S, SEARCH_S = 0.75, 1.0
"""The two times that define a search for the leader, in which the proxy polls all nodes often.

It searches while the leader has been silent for at least `SILENT_S`, and for `SEARCH_S` after a link was lost.
"""

TIMEOUT_S = 2.0

LOCATE_S = 1.0
"""The interval at which the leader's port and the trusted certificates are read again while links fail."""


class Access(Protocol):
    """The addresses and credentials with which the proxy reaches a cluster."""

    @property
    def urls(self) -> tuple[str, ...]:
        """The URLs of some of the cluster's nodes."""

    @property
    def token(self) -> str:
        """A token with any role."""

    @property
    def ca(self) -> str | None:
        """The CA that verifies the nodes, in any form that `Trust` accepts."""


@dataclass(frozen=True)
class Leader:
    """The leader of one epoch, and the address at which it serves the Redis protocol."""

    cluster_id: str
    epoch: int
    url: str
    host: str
    port: int
    tls: ssl.SSLContext | None
    server_name: str
    needs_token: bool


@dataclass
class _Node:
    task: asyncio.Task[None]
    wakeup: asyncio.Event = field(default_factory=asyncio.Event)
    cluster_id: str = ""
    """The id of the node's cluster; empty while the node does not respond."""
    logged: set[tuple[int, type]] = field(default_factory=set)
    """The level and the type of each error that was logged since its last response."""
    failing_since_s: float = math.inf
    name: str = ""
    """The member name that the node was last known by."""
    listed_in: str = ""
    """The id of the cluster that has advertised the node's address; empty if the user gave that address."""
    is_polled: bool = False
    """Whether a poll of this node has ended, with or without success, since the proxy last learned a new address."""


def _check_cluster(url: str, node: _Node, status: dict[str, Any]) -> None:
    """Raise `ClusterError` if an advertised address leads to another cluster, as it may behind a tunnel."""
    if node.listed_in and status["cluster_id"] not in ("", node.listed_in):
        raise ClusterError(other_cluster_at(url))


class Discovery:
    """Follows the leader and the members. `on_leader` is called for each new leadership.

    `find_access` is called again when a link fails, or a node refuses the token or the directory: any of these may have
    been replaced. With `needs_tokens`, a leader that serves clients without a token is a `SettingsError`.
    """

    def __init__(self, find_access: Callable[[], Access], on_leader: Callable[[], None], *, needs_tokens: bool) -> None:
        self.leader: Leader | None = None
        """The last leader that was found."""
        self.cursor = 0
        """The newest version that is known to be committed."""
        self.has_clients = False
        self.failure: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """A future that gets the error with which the proxy has to end."""
        self._find_access, self._on_leader, self._needs_tokens = find_access, on_leader, needs_tokens
        self._access = find_access()
        self._given = [parse_address(url).url for url in self._access.urls]
        self._nodes: dict[str, _Node] = {}
        self._heard_s = self._search_ends_s = self._access_found_s = self._located_s = 0.0
        self._link_problem = ""
        """Why the last link to `leader` could not be opened, until that leader is located again."""
        self._logged_link_problems: set[str] = set()
        self._pinned: dict[str | None, Trust] = {}
        """The `Trust` of each CA that is given by its hash. It cannot change, so a failover needs no new download."""
        self._watch(self._given)

    @property
    def is_leader_responding(self) -> bool:
        """Whether `leader` has reported within `SILENT_S` that it serves."""
        return clock.node_s() < self._heard_s + SILENT_S

    def search(self) -> None:
        """Poll all nodes often for a while."""
        was_searching, self._search_ends_s = clock.node_s() < self._search_ends_s, clock.node_s() + SEARCH_S
        for node in () if was_searching else self._nodes.values():
            node.wakeup.set()

    def note_failed_link(self, problem: str) -> None:
        """Record why a link could not be opened.

        If the leader still serves, the next poll logs that and locates it anew.
        """
        self._link_problem = problem

    def note_open_link(self) -> None:
        """Record that a link is open, so that the next failure is logged again."""
        self._logged_link_problems.clear()

    def tick(self) -> None:
        """Search if clients have no leader, and look up the last leader's name, whose address may have changed."""
        if self.has_clients and not self.is_leader_responding:
            self.search()
            if self.leader is not None:
                resolver.refresh(self.leader.host)

    def stop(self) -> None:
        """Stop polling all nodes."""
        self._watch([])

    def _watch(self, urls: list[str]) -> None:
        for url in self._nodes.keys() - {*urls}:
            self._nodes.pop(url).task.cancel()
        for url in urls:
            if url not in self._nodes:
                for node in self._nodes.values():
                    node.is_polled = False
                self._nodes[url] = _Node(asyncio.create_task(self._follow(url)))
                self._nodes[url].task.add_done_callback(self._check_end)

    def _check_end(self, task: asyncio.Task[None]) -> None:
        if not (task.cancelled() or self.failure.done()) and (error := task.exception()) is not None:
            self.failure.set_exception(error)

    async def _follow(self, url: str) -> None:
        node = self._nodes[url]
        while True:
            access = self._access
            try:
                if access.token and node.listed_in and not parse_address(url).tls:
                    await self._check_without_token(url, node)
                client = AsyncClient(url, token=access.token, ca=access.ca, timeout_s=TIMEOUT_S, retry=False)
                async with client:
                    await self._keep_polling(url, node, client, access)
            except (RetinueError, NotSent) as error:
                self._note_failure(url, node, error)
            await self._pause(url, node)

    async def _check_without_token(self, url: str, node: _Node) -> None:
        """Check an advertised address before the token goes there. A node that demands a token hides its cluster."""
        with suppress(Unauthorized):
            async with AsyncClient(url, timeout_s=TIMEOUT_S, retry=False) as client:
                _check_cluster(url, node, await client.status())

    async def _keep_polling(self, url: str, node: _Node, client: AsyncClient, access: Access) -> None:
        """Poll a node until an error requires a new client, which reads the CA again in case it has changed.

        A client whose CA is given by its hash is kept while the node is unreachable, so the CA is fetched only once.
        """
        while True:
            try:
                await self._poll(url, node, client)
                node.logged, node.failing_since_s, node.is_polled = set(), math.inf, True
            except Unreachable as error:
                if access is not self._access or not parse_hashes(access.ca or ""):
                    raise
                self._note_failure(url, node, error)
            await self._pause(url, node)

    async def _pause(self, url: str, node: _Node) -> None:
        if clock.node_s() < self._search_ends_s:
            await asyncio.sleep(SEARCH_POLL_S)
            return
        is_leader = self.leader is not None and self.leader.url == url
        busy_poll_s = LEADER_POLL_S if is_leader else FOLLOWER_POLL_S
        node.wakeup.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(busy_poll_s if self.has_clients else IDLE_POLL_S):
                await node.wakeup.wait()

    def _note_failure(self, url: str, node: _Node, error: RetinueError | NotSent) -> None:
        is_refused = isinstance(error, Unauthorized)
        is_first_contact = self.leader is None and url in self._given
        if is_first_contact and (is_refused or isinstance(error, SettingsError)):
            raise error
        node.cluster_id, node.is_polled = "", True
        if self.leader is not None and self.leader.url == url:
            self._heard_s = 0.0
        if not self._may_be_alias(url, node):
            self._log_failure(url, node, error)
        is_other_directory = isinstance(error, Unreachable) and "other_directory" in error.fields
        if is_refused or is_other_directory:
            self._refresh_access()

    def _refresh_access(self) -> None:
        if clock.node_s() > self._access_found_s + IDLE_POLL_S:
            self._access_found_s = clock.node_s()
            with suppress(RetinueError):
                self._access = self._find_access()

    def _log_failure(self, url: str, node: _Node, error: RetinueError | NotSent) -> None:
        """Log once that a node cannot be used. If it may still be starting and no client waits, that is no warning."""
        now_s = clock.node_s()
        node.failing_since_s = min(node.failing_since_s, now_s)
        may_be_starting = isinstance(error, Unreachable | NotSent) and now_s < node.failing_since_s + START_GRACE_S
        level = logging.INFO if may_be_starting and not self.has_clients else logging.WARNING
        if (level, type(error)) not in node.logged:
            node.logged.add((level, type(error)))
            problem = "does not respond, and may be starting" if level == logging.INFO else f"cannot be used: {error}"
            log.log(level, "%s %s", url, problem)

    def _may_be_alias(self, url: str, node: _Node) -> bool:
        """Whether one of the user's URLs may lead to the same member as `url`, which the cluster has advertised.

        A node in a container, for example, advertises its address on the host.
        """
        given = (self._nodes[each] for each in self._given)
        return url not in self._given and any(each.name == node.name or not each.is_polled for each in given)

    async def _poll(self, url: str, node: _Node, client: AsyncClient) -> None:
        link_problem = self._link_problem
        status = await client.status()
        _check_cluster(url, node, status)
        node.cluster_id, node.name, leader = status["cluster_id"], status["node"], self.leader
        if leader is None or node.cluster_id == leader.cluster_id:
            if leader is None or (url == leader.url and status["serving"]) or status["epoch"] > leader.epoch:
                self._note_members(status)
            if leader is not None and status["epoch"] > leader.epoch:
                self.search()
        if status["serving"] and self._is_new(url, status):
            found = await self._locate(url, status, client)
            if self._is_new(url, status):
                self.leader, self.cursor, self._heard_s = found, status["trusted"], clock.node_s()
                log.info("%s leads in epoch %d", url, found.epoch)
                self._link_problem, self._logged_link_problems = "", set()
                self._on_leader()
        elif leader is not None and url == leader.url:
            is_serving = status["serving"] and (node.cluster_id, status["epoch"]) == (leader.cluster_id, leader.epoch)
            self._heard_s = clock.node_s() if is_serving else 0.0
            self.cursor = max(self.cursor, status["trusted"] if is_serving else 0)
            if self.has_clients and not status.get("writable", True):
                self.search()  # A leader that cannot write keeps its links, although it may have a successor.
            if is_serving and link_problem and clock.node_s() > self._located_s + LOCATE_S:
                await self._locate_again(leader, status, client)

    async def _locate_again(self, leader: Leader, status: dict[str, Any], client: AsyncClient) -> None:
        problem, self._link_problem, self._located_s = self._link_problem, "", clock.node_s()
        if problem and problem not in self._logged_link_problems:
            self._logged_link_problems.add(problem)
            log.warning(
                "%s leads, but a link to its Redis port at %s has failed: %s. The proxy keeps trying. If this lasts, "
                "check that the port is reachable, that the proxy has the current CA, and the node's log.",
                *(leader.url, join_address(leader.host, leader.port), problem.rstrip(".")),
            )
        self._refresh_access()
        self._pinned.clear()
        found = await self._locate(leader.url, status, client)
        if self.leader is leader:
            self.leader = found

    def _note_members(self, status: dict[str, Any]) -> None:
        """Poll the members that a status lists. Only a leader's list removes a node.

        A URL that the user gave always stays, because it may lead to a restored cluster.
        """
        members = {parse_address(member["url"]).url: member["name"] for member in status["members"]}
        kept = [self.leader.url] if status["serving"] and self.leader is not None else self._nodes
        self._watch([*self._given, *members, *kept])
        for url in members.keys() - self._given:
            self._nodes[url].name, self._nodes[url].listed_in = members[url], status["cluster_id"]

    def _is_new(self, url: str, status: dict[str, Any]) -> bool:
        """Whether a serving node is the successor of `leader`.

        A node of another cluster is the successor only if the user gave its URL, and the known cluster is gone.
        """
        if (leader := self.leader) is None:
            return True
        if status["cluster_id"] == leader.cluster_id:
            return bool(status["epoch"] > leader.epoch)
        return url in self._given and all(node.cluster_id != leader.cluster_id for node in self._nodes.values())

    async def _locate(self, url: str, status: dict[str, Any], client: AsyncClient) -> Leader:
        address, config = parse_address(url), await client.request("GET", "/config")
        if not config["resp_port"]:
            raise SettingsError(f"{url} does not serve the Redis protocol: start the node with resp=true.")
        needs_token = bool(config["require_token"] or config["token_file"])
        if self._needs_tokens and not needs_token:
            raise SettingsError(
                f"Others can reach this proxy, and {url} requires no token: set require_token on the nodes, or give "
                "the proxy neither --host nor a token. To admit others anyway, pass --host 127.0.0.1 or --insecure."
            )
        if (trust := Trust(self._access.ca)).must_fetch:
            trust = self._pinned.setdefault(self._access.ca, trust)
        tls = await asyncio.to_thread(trust.context, address, TIMEOUT_S) if address.tls else None
        name = trust.server_name(address) if address.tls else ""
        host, port = dialed_host(address), config["resp_port"]
        return Leader(status["cluster_id"], status["epoch"], url, host, port, tls, name, needs_token)
