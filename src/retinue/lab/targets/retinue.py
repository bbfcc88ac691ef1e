"""retinue targets: a running cluster, or one started on this machine for an experiment."""

import asyncio
import shlex
import sys
import tempfile
from collections.abc import AsyncIterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from urllib.parse import quote

import msgspec

from retinue.client.dialing import dialed_host
from retinue.client.exchange import NotSent, Response, ResponseLost, parse_address
from retinue.client.pool import Pools
from retinue.client.redis_connection import RedisConnection
from retinue.client.trust import Trust
from retinue.cluster.local.cluster import Cluster
from retinue.cluster.local.faults import Action
from retinue.cluster.local.held import HeldCluster
from retinue.errors import NotLeader, RetinueError, SettingsError
from retinue.lab.histories.replicas import Cell
from retinue.lab.options import ExperimentSettings, NetworkConditions
from retinue.lab.targets.cleaning import delete_keys
from retinue.lab.targets.contract import Seen, Written
from retinue.lab.targets.dialects import DIALECTS, MS, Dialect, Route
from retinue.lab.targets.http import HttpTarget
from retinue.lab.targets.retinue_discovery import (
    POLL_S,
    RESPONSE_TIMEOUT_S,
    DiscoveredCluster,
    conditions_in,
    find_cluster,
    get_json,
    newest_leader,
)
from retinue.lab.targets.retinue_responses import cell_from, cells_from, written_from
from retinue.plumbing.files import make_directory
from retinue.plumbing.ports import free_ports
from retinue.plumbing.settings import DEFAULT_WRITE_QUORUM, TIMEOUT_LIMIT_MS, TIMEOUT_MIN_MS

RESPONSE_MARGIN_MS = 1000.0
"""How long to wait for a response after the request's deadline."""

DEADLINE_MS = 4000.0
"""The deadline of a write to a started cluster, beyond the largest simulated delay."""

RESTORE_TIMEOUT_S = 10.0
"""How long to try to restore a cluster's settings: enough for an election, or for a change that is in flight."""

_CANONICAL = DIALECTS["canonical"]
_DUMP = Route("GET", "/dump?db=all")


# --- a running cluster ---


class RunningCluster(HttpTarget):
    """A cluster that is already running. Writes follow redirects to a new leader.

    `seed`: reseeds the delays on each `simulate`. `token`: for the Redis protocol; the HTTP pools already have it.
    """

    sessions = True
    idempotent = True

    def __init__(self, found: DiscoveredCluster, dialect: Dialect, seed: int, token: str = "") -> None:
        super().__init__(found.pools, dialect._replace(delete=dialect.delete or _CANONICAL.delete))
        how = ", the write quorum requested with each write (?w=) because this client may not change the cluster's"
        url = next(iter(found.pools.values())).url
        self.description = f"retinue cluster at {url}, leader and {self.followers}{'' if found.changes_quorum else how}"
        self.quorums = range(len(found.pools))  # a write can request its own number of acknowledgements
        self.settings = self if found.changes_quorum else None
        self.network = self if found.changes_network else None
        self.redis = self._dial
        self.memory = found.memory
        self._found = found
        self._seed = seed
        self._token = token
        self._quorum = found.write_quorum
        self.conditions = conditions_in(found.networks[self._leading], self.nodes[1:])
        self._simulated = False
        self._has_other_quorum = False

    async def leader(self) -> str | None:
        """The leader with the newest epoch among the nodes that respond in time; later writes go there."""
        leader = await newest_leader(self._pools)
        self._leading = leader or self._leading
        return leader

    async def _dial(self) -> RedisConnection:
        """Connect to the leader's RESP server. Raises `ClusterError` if it has none."""
        pool = self._pools[self._leading]
        config = await get_json(pool, "/config")
        address, trust = pool.address, self._found.trust
        host, port = dialed_host(address), msgspec.convert(config["resp_port"], int)
        if not config.get("tls"):
            return await RedisConnection.dial(host, port, self._token)
        context = trust.context(address, RESPONSE_TIMEOUT_S)
        return await RedisConnection.dial(host, port, self._token, tls=context, name=trust.server_name(address))

    # --- changes ---

    async def set_quorum(self, quorum: int) -> None:
        """Change the cluster's write quorum."""
        # A change may take effect although its request fails or is cancelled.
        self._has_other_quorum |= quorum != self._found.write_quorum
        await self._patch({"write_quorum": quorum})
        self._has_other_quorum = quorum != self._found.write_quorum
        self._quorum = quorum

    async def simulate(self, conditions: NetworkConditions) -> None:
        """Simulate this network on all nodes that respond: any of them may lead later."""
        self._simulated = True
        network = msgspec.to_builtins(conditions.patch(self.nodes[1:])) | {"seed": self._seed}
        await self._configure(dict.fromkeys(self._pools, network))
        self.conditions = conditions

    async def restore(self) -> None:
        """Restore the settings, and delete the keys of a run that has a `key_prefix`."""
        await self._restore_settings()
        if self.key_prefix:
            await delete_keys(self._pools, self.key_prefix)

    async def _restore_settings(self) -> None:
        """Restore the original write quorum and each node's original network, or print how to do that later."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self._keep_restoring(), RESTORE_TIMEOUT_S)
        found = self._found
        network = found.networks[self.nodes[0]]
        left = {**network, "links": network["links"] or None} if self._simulated else {}
        if self._has_other_quorum:
            left["write_quorum"] = found.write_quorum
        if left:
            words = [
                f"{name}={value if isinstance(value, str) else msgspec.json.encode(value).decode()}"
                for name, value in left.items()
            ]
            print(
                "Not restored: the cluster may still have the settings of this run. When all its nodes are up, run "
                f"`retinue config {shlex.join(words)}` with its --url.",
                file=sys.stderr,
            )

    async def _keep_restoring(self) -> None:
        """Retry until the network and the write quorum are restored. The network is first: it needs no followers."""
        networks = self._found.networks
        while self._simulated or self._has_other_quorum:
            await self.leader()
            try:
                if self._simulated:
                    # A node that was down at the start may lead now.
                    await self._configure({self._leading: networks[self.nodes[0]], **networks})
                    self._simulated = False
                if self._has_other_quorum:
                    await self.set_quorum(self._found.write_quorum)
            except RetinueError:
                await asyncio.sleep(POLL_S)

    async def _configure(self, networks: Mapping[str, Mapping[str, object]]) -> None:
        """Apply each node's network. The leader must accept it; other nodes are skipped if they do not respond."""
        for patch in self._patches(self._leading, networks[self._leading]):
            await self._patch(patch)

        async def follow(node: str) -> None:
            with suppress(NotSent, ResponseLost):
                for patch in self._patches(node, networks[node]):
                    await self._pools[node].request("PATCH", "/config", patch, timeout_s=RESPONSE_TIMEOUT_S)

        await asyncio.gather(*(follow(node) for node in networks if node != self._leading))

    @staticmethod
    def _patches(node: str, network: Mapping[str, object]) -> tuple[dict[str, object], dict[str, object]]:
        """The patches that set a node's network. Per-link overrides are cleared first, because patches merge."""
        links = msgspec.convert(network["links"], dict[str, object])
        own = {peer: link for peer, link in links.items() if link is not None and peer != node}
        return {"links": None}, {**network, "links": own}

    async def _patch(self, patch: object) -> None:
        """Change the configuration of the leader."""
        response = await self._request(self._leading, "PATCH", "/config", patch)
        if response.status == NotLeader.status and (self._moved(response) or await self.leader() is not None):
            response = await self._request(self._leading, "PATCH", "/config", patch)
        response.checked()

    # --- keys ---

    async def write(
        self,
        key: str,
        value: str | None,
        quorum: int | None = None,
        timeout_ms: float | None = None,
        request_id: str = "",
    ) -> Written:
        """Put a value or delete a key at the leader."""
        acks = None if quorum == self._quorum else quorum
        query = [] if acks is None else [f"w={acks}"]
        if timeout_ms is not None:
            query.append(f"timeout_ms={min(max(timeout_ms, TIMEOUT_MIN_MS), TIMEOUT_LIMIT_MS):.3f}")
        headers = {"Idempotency-Key": request_id} if request_id else None
        timeout_s = ((self._found.write_timeout_ms if timeout_ms is None else timeout_ms) + RESPONSE_MARGIN_MS) / MS
        return await self._write(key, value, timeout_s=timeout_s, query="&".join(query), headers=headers, acks=acks)

    async def read(self, node: str, key: str, *, session: str = "", level: str = "") -> Seen:
        """Read at one node. Without a level, a follower shows its own copy, even if it forwards other reads."""
        level = level or ("" if node == self._leading else "local")
        query = [f"min_version={quote(session)}"] if session else []
        query += [f"read={quote(level)}"] if level else []
        return await self._read(node, key, "&".join(query), (self._found.write_timeout_ms + RESPONSE_MARGIN_MS) / MS)

    async def dump(self, node: str) -> dict[str, Cell]:
        """All keys of one node. Raises `ClusterError` if the dump fails."""
        return await self._dump(node, _DUMP, cells_from)

    def _written(self, response: Response, begun_ms: float, key: str, value: str | None, acks: int | None) -> Written:
        return written_from(response, begun_ms, deleting=value is None, wanted_acks=acks)

    def _cell(self, node: str, response: Response, key: str) -> Cell | None:
        return cell_from(response)

    def _moved(self, response: Response) -> bool:
        """Whether a response names another leader. If so, later writes go there."""
        url = response.json_object.get("leader") if response.status == NotLeader.status else None
        name = self._name_of(url) if isinstance(url, str) else None
        if name is None or name == self._leading:
            return False
        self._leading = name
        return True

    def _name_of(self, url: str) -> str | None:
        """The name of the cluster's node that has the address `url`; `None` if none has."""
        known = {pool.url: name for name, pool in self._pools.items()} | self._found.urls
        try:
            name = known.get(url) or known.get(parse_address(url).url)
        except SettingsError:
            return None
        return name if name in self._pools else None


# --- a cluster that is started for the experiment ---


class StartedCluster(RunningCluster):
    """A target of local node processes, with fault injection. `local_cluster` starts one.

    `worker` has one thread, so that starts, kills and stops are serialized.
    """

    def __init__(self, cluster: Cluster, worker: ThreadPoolExecutor, found: DiscoveredCluster, seed: int) -> None:
        super().__init__(found, _CANONICAL, seed)
        place = "in memory" if cluster.settings.get("memory") == "true" else "synced to disk"
        self.description = f"{len(self.nodes)} local processes (leader and {self.followers}), {place}"
        self.faults = self
        self._cluster = cluster
        self._worker = worker

    async def simulate(self, conditions: NetworkConditions) -> None:
        """Simulate this network, also on nodes that are started later."""
        await super().simulate(conditions)
        self._cluster.settings.update(_as_settings(conditions, self._seed))

    async def do(self, action: Action, node: str) -> None:
        """Perform an action on a node. Later writes go to a promoted node."""
        if action is Action.PROMOTE:  # Not in the worker, where a promotion that timed out would delay the repairs.
            (await self._request(node, "POST", "/promote", {})).checked()
            self._leading = node
        else:
            await asyncio.get_running_loop().run_in_executor(self._worker, self._cluster.perform, action, node)

    def is_running(self, node: str) -> bool:
        """Whether the node's process exists, even if paused."""
        return self._cluster.running(node)


@asynccontextmanager
async def opened(cluster: Cluster, worker: ThreadPoolExecutor, seed: int = 0) -> AsyncIterator[StartedCluster]:
    """Open a running local cluster as a target with fault injection."""
    with closing(Pools(trust=Trust(cluster.ca_file))) as servers:
        yield StartedCluster(cluster, worker, await find_cluster(servers, cluster.url("leader")), seed)


@asynccontextmanager
async def local_cluster(
    settings: ExperimentSettings, data_parent: Path | None = None, *, write_quorum: int = DEFAULT_WRITE_QUORUM
) -> AsyncIterator[StartedCluster]:
    """Run a cluster with `settings` for the block, in a new folder below `data_parent` (default: the current one).

    However the block ends, a thread stops all processes and removes the folder: even an interrupted program waits for
    its threads. Raises `SettingsError` and `ClusterError` if the cluster cannot start.
    """
    shared = _shared_settings(settings) | {"write_quorum": str(min(write_quorum, settings.followers))}
    cluster = _new_cluster(settings.followers, Path.cwd() if data_parent is None else data_parent, shared)
    worker = ThreadPoolExecutor(1, thread_name_prefix="local-cluster")
    try:
        await asyncio.get_running_loop().run_in_executor(worker, cluster.start)
        async with opened(cluster, worker, settings.seed) as target:
            yield target
    finally:
        ended = worker.submit(cluster.end)
        worker.shutdown(wait=False)
        await asyncio.shield(asyncio.wrap_future(ended))


def _new_cluster(followers: int, parent: Path, shared: Mapping[str, str]) -> HeldCluster:
    """Create a cluster in a new folder, without starting it."""
    ports = free_ports(followers + 1)
    try:
        make_directory(parent, mode=None)
        folder = Path(tempfile.mkdtemp(prefix="retinue-lab-", dir=parent))
    except OSError as error:
        raise SettingsError(
            f"The nodes cannot store their data in {parent} ({error.strerror}): name a directory that you may write to."
        ) from None
    try:
        return HeldCluster(folder, ports, shared, is_temporary=True)
    except RetinueError:
        folder.rmdir()
        raise


def _shared_settings(settings: ExperimentSettings) -> dict[str, str]:
    """Settings of all nodes. Elections are off, because the experiment decides which node leads."""
    return _as_settings(settings.conditions, settings.seed) | {
        "memory": str(settings.memory).lower(),
        "write_timeout_ms": str(DEADLINE_MS + settings.longest_delay_ms()),
        "failover_ms": "0",
        "min_free_bytes": "0",
        "max_connections": "5000",
    }


def _as_settings(conditions: NetworkConditions, seed: int) -> dict[str, str]:
    """The simulated network as settings of a node that is started."""
    network = msgspec.structs.asdict(conditions) | {"seed": seed}
    network["distances_ms"] = ",".join(map(str, conditions.distances_ms))
    del network["loss"]
    return {name: str(value).lower() for name, value in network.items()}
