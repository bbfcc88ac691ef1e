"""Retinue clusters: those that run already, and those that are started on this machine for an experiment."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from collections.abc import AsyncIterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import quote

import msgspec

from retinue.client.exchange import NotSent, Response, ResponseLost, parse_address
from retinue.client.pool import Pool, Pools
from retinue.cluster.local import Cluster
from retinue.cluster.ports import free_ports
from retinue.errors import ClusterError, NoLeader, NotLeader, RetinueError, SettingsError, Unauthorized
from retinue.lab.options import ExperimentSettings, NetworkConditions
from retinue.lab.targets.contract import Action, Seen, Written
from retinue.lab.targets.dialects import DIALECTS, MS, Dialect, sentence_of
from retinue.lab.targets.http import HttpTarget, ask
from retinue.links.network import Network, NetworkPatch
from retinue.settings import DEFAULT_WRITE_QUORUM, TIMEOUT_LEAST_MS, TIMEOUT_LIMIT_MS

if TYPE_CHECKING:
    from retinue.lab.targets.redis import RedisConnection

SILENT_AFTER_S = 2.0
"""How long to wait for a node that may be down."""

ANSWER_MARGIN_MS = 1000.0
"""How much longer than the deadline of a request its answer is waited for."""

DEADLINE_MS = 4000.0
"""The deadline of a write to a started cluster, beyond the largest simulated delay."""

_REFUSED = (401, 403)


def _network_in(config: Mapping[str, object]) -> dict[str, object]:
    """What an experiment changes of the simulated network, as `PATCH /config` takes it. The loss stays as it is."""
    names = ("delay_distribution", "min_delay_ms", "max_delay_ms", "in_order_delivery", "seed", "links")
    return {name: config[name] for name in names}


def conditions_in(config: Mapping[str, object], followers: Sequence[str]) -> NetworkConditions | None:
    """What the leader with this configuration simulates; `None` if random delays differ from follower to follower."""
    network, linked = Network(), msgspec.convert(config["links"], dict[str, object])
    network.configure(msgspec.convert(_network_in(config), NetworkPatch), {*linked, *followers})
    links = [msgspec.structs.replace(network.conditions(follower), loss=0.0) for follower in followers]
    shared = links[0] if links else network.shared
    if all(link == shared for link in links):
        return NetworkConditions(**msgspec.structs.asdict(shared))
    if any(link.delay_distribution != "fixed" and link.min_delay_ms < link.max_delay_ms for link in links):
        return None
    return NetworkConditions(
        in_order_delivery=network.shared.in_order_delivery, distances_ms=tuple(link.max_delay_ms for link in links)
    )


def is_retinue(health: Response) -> bool:
    """Whether this answer to `/health` comes from a retinue node."""
    told = health.told
    refusal = str(told.get("type", "")).startswith("urn:retinue:")
    return refusal or {"node", "epoch", "write_quorum", "leader"} <= told.keys()


# --- finding a cluster ---


@dataclass(frozen=True)
class Found:
    """The nodes of a cluster, the leader first, and what this client may change.

    `urls`: the names of the nodes by address, as the nodes write their addresses. `networks`: the simulated network of
    each node that answered.
    """

    pools: dict[str, Pool]
    urls: dict[str, str]
    write_quorum: int
    write_timeout_ms: float
    networks: dict[str, dict[str, object]]
    changes_quorum: bool
    changes_network: bool


async def find_cluster(servers: Pools, url: str, followers: Sequence[str] = ()) -> Found:
    """The cluster of the node at `url`. `followers`: their addresses, if the node tells others than those used here.

    Raises `NoLeader` when no node leads, `Unauthorized` without the token that reading needs, `ClusterError`, and
    `Unreachable` for a follower in `followers` that does not answer.
    """
    first = servers.at(url)
    status = await _told(first, "/status")
    members = status.get("members")
    listed = members if isinstance(members, list) else []
    urls = {str(member["url"]): str(member["name"]) for member in listed if isinstance(member, dict)}
    pools = {}
    if not followers:
        others = [url for url, name in urls.items() if name != status["node"]]
        if not all(servers.may_learn_token(url) for url in others):
            raise SettingsError(
                f"The node at {first.url} says that the others are at {','.join(others)}. Your token goes only to "
                f"addresses that you name: add --followers {','.join(others)} if that is right."
            )
        pools = {name: servers.at(url) for url, name in urls.items()}
    pools[str(status["node"])] = first
    for follower in followers:
        pool = servers.at(follower)
        health = await ask(pool, "/health")
        pools[str(health.told.get("node", pool.url))] = pool
    await _check_names(pools)
    leader = await newest_leader(pools)
    if leader is None:
        raise NoLeader(f"No node of the cluster at {first.url} leads: wait, or let one lead with `retinue promote`.")
    pools = {leader: pools[leader], **pools}
    config = await _told(pools[leader], "/config")
    networks = {leader: _network_in(config)}
    for name, pool in pools.items():
        with suppress(RetinueError):  # a node that is down has no network to put back
            networks[name] = _network_in(await _told(pool, "/config"))
    may_change = await _may(pools[leader], {})
    return Found(
        pools=pools,
        urls=urls,
        write_quorum=msgspec.convert(config["write_quorum"], int),
        write_timeout_ms=msgspec.convert(config["write_timeout_ms"], float),
        networks=networks,
        changes_quorum=may_change,
        changes_network=may_change and await _may(pools[leader], {"max_delay_ms": config["max_delay_ms"]}),
    )


async def _told(pool: Pool, path: str) -> Mapping[str, object]:
    """The JSON object that a node answers. Raises `ClusterError` or `Unauthorized` for any other answer."""
    reply = await ask(pool, path)
    if reply.status in _REFUSED:
        raise Unauthorized(f"The node at {pool.url} refuses to answer: {sentence_of(reply)}")
    if reply.status != 200 or not reply.told:
        raise ClusterError(f"The node at {pool.url} cannot be asked: {sentence_of(reply)}")
    return reply.told


async def _check_names(pools: Mapping[str, Pool]) -> None:
    """Raise `ClusterError` for a host name that is unknown here: nodes in containers have names of their own."""
    for name, pool in pools.items():
        try:
            await asyncio.get_running_loop().getaddrinfo(pool.address.host, pool.address.port)
        except OSError:
            raise ClusterError(
                f"The cluster has {name} at {pool.url}, a name that is not known here: give the followers' addresses "
                "as they are reached from here with --followers URL,URL,..."
            ) from None


async def _may(pool: Pool, same: Mapping[str, object]) -> bool:
    """Whether this client may change the configuration; asked with a change that changes nothing."""
    try:
        return (await pool.ask("PATCH", "/config", same)).status not in _REFUSED
    except (NotSent, ResponseLost) as error:
        raise ClusterError(f"The node at {pool.url} did not answer PATCH /config ({error}).") from None


async def newest_leader(pools: Mapping[str, Pool]) -> str | None:
    """The node that leads in the newest epoch, of those that answer."""

    async def epoch_led(pool: Pool) -> int:
        try:
            health = await pool.ask("GET", "/health", timeout_s=SILENT_AFTER_S)
        except (NotSent, ResponseLost):
            return -1
        epoch = health.told.get("epoch")
        return epoch if health.status == 200 and health.told.get("role") == "leader" and isinstance(epoch, int) else -1

    epochs = await asyncio.gather(*(epoch_led(pool) for pool in pools.values()))
    newest = max(epochs)
    return list(pools)[epochs.index(newest)] if newest >= 0 else None


# --- a running cluster ---


class RunningCluster(HttpTarget):
    """A cluster that runs already. Writes follow the leader when a node names another one.

    `seed`: each `simulate` draws delays from it anew. `token`: for the Redis protocol; the HTTP pools have it already.
    """

    sessions = True
    idempotent = True

    def __init__(self, found: Found, dialect: Dialect, seed: int, token: str = "") -> None:
        super().__init__(found.pools, dialect)
        how = ", the write quorum asked for with each write (?w=) because this client may not change the cluster's"
        url = next(iter(found.pools.values())).url
        self.description = f"retinue cluster at {url}, leader and {self.followers}{'' if found.changes_quorum else how}"
        self.quorums = range(len(found.pools))  # a write can ask for its acknowledgements
        self.settings = self if found.changes_quorum else None
        self.network = self if found.changes_network else None
        self.redis = self._dial
        self._found = found
        self._seed = seed
        self._token = token
        self._quorum = found.write_quorum
        self.conditions = conditions_in(found.networks[self._leading], self.nodes[1:])
        self._simulated = False

    async def leader(self) -> str | None:
        """The node that leads in the newest epoch, among those that answer in time; writes go there from now on."""
        leader = await newest_leader(self._pools)
        self._leading = leader or self._leading
        return leader

    async def _dial(self) -> RedisConnection:
        """A connection to the leader's Redis-protocol door. Raises `ClusterError` if it has none."""
        from retinue.lab.targets.redis import RedisConnection  # needs a package of the laboratory

        pool = self._pools[self._leading]
        config = await _told(pool, "/config")
        return await RedisConnection.dial(pool.address.host, msgspec.convert(config["resp_port"], int), self._token)

    # --- changes ---

    async def set_quorum(self, quorum: int) -> None:
        """Change the cluster's write quorum."""
        await self._patch({"write_quorum": quorum})
        self._quorum = quorum

    async def simulate(self, conditions: NetworkConditions) -> None:
        """Simulate this network on all nodes that answer: any of them may lead later."""
        self._simulated = True
        network = msgspec.to_builtins(conditions.patch(self.nodes[1:])) | {"seed": self._seed}
        await self._configure(dict.fromkeys(self._pools, network))
        self.conditions = conditions

    async def restore(self) -> None:
        """Put back the write quorum, and the network of each node, that were in force at first."""
        found = self._found
        with suppress(RetinueError):  # the cluster may have gone
            if self._simulated:
                await self._configure(found.networks)
            if self._quorum != found.write_quorum:
                await self.set_quorum(found.write_quorum)

    async def _configure(self, networks: Mapping[str, Mapping[str, object]]) -> None:
        """Give each node its network. The leader must take it; another node that does not answer is left as it is."""
        for patch in self._patches(self._leading, networks[self._leading]):
            await self._patch(patch)

        async def follow(node: str) -> None:
            with suppress(NotSent, ResponseLost):
                for patch in self._patches(node, networks[node]):
                    await self._pools[node].ask("PATCH", "/config", patch, timeout_s=SILENT_AFTER_S)

        await asyncio.gather(*(follow(node) for node in networks if node != self._leading))

    @staticmethod
    def _patches(node: str, network: Mapping[str, object]) -> tuple[dict[str, object], dict[str, object]]:
        """What gives a node this network. What a link has of its own ends first, because a change would add to it."""
        links = msgspec.convert(network["links"], dict[str, object])
        own = {peer: link for peer, link in links.items() if link is not None and peer != node}
        return {"links": None}, {**network, "links": own}

    async def _patch(self, patch: object) -> None:
        """Change the configuration of the leader."""
        reply = await self._ask(self._leading, "PATCH", "/config", patch)
        if reply.status == NotLeader.status and (self._moved(reply) or await self.leader() is not None):
            reply = await self._ask(self._leading, "PATCH", "/config", patch)
        reply.checked()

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
            query.append(f"timeout_ms={min(max(timeout_ms, TIMEOUT_LEAST_MS), TIMEOUT_LIMIT_MS):.3f}")
        headers = {"Idempotency-Key": request_id} if request_id else None
        patience_s = ((self._found.write_timeout_ms if timeout_ms is None else timeout_ms) + ANSWER_MARGIN_MS) / MS
        return await self._write(key, value, patience_s=patience_s, query="&".join(query), headers=headers, acks=acks)

    async def read(self, node: str, key: str, *, session: str = "", level: str = "") -> Seen:
        """Read at one node."""
        query = [f"min_version={quote(session)}"] if session else []
        query += [f"read={quote(level)}"] if level else []
        return await self._read(node, key, "&".join(query), (self._found.write_timeout_ms + ANSWER_MARGIN_MS) / MS)

    def _moved(self, reply: Response) -> bool:
        """Whether an answer names another leader. If so, writes go there from now on."""
        told = reply.told.get("leader") if reply.status == NotLeader.status else None
        name = self._name_of(told) if isinstance(told, str) else None
        if name is None or name == self._leading:
            return False
        self._leading = name
        return True

    def _name_of(self, url: str) -> str | None:
        """The node that an address means."""
        known = {pool.url: name for name, pool in self._pools.items()} | self._found.urls
        try:
            name = known.get(url) or known.get(parse_address(url).url)
        except SettingsError:
            return None
        return name if name in self._pools else None


# --- a cluster that is started for the experiment ---


class LocalCluster(RunningCluster):
    """Processes on this machine, whose nodes can be broken. `local_cluster` starts one.

    `worker` has one thread, so that processes are started, killed and stopped one after another.
    """

    actions = frozenset(Action)

    def __init__(self, cluster: Cluster, worker: ThreadPoolExecutor, found: Found, seed: int) -> None:
        super().__init__(found, DIALECTS["canonical"], seed)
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
        """Do this to a node. Writes go to a promoted node from now on."""
        if action is Action.PROMOTE:
            (await self._ask(node, "POST", "/promote", {})).checked()
            self._leading = node
            return
        cluster = self._cluster
        methods = {
            Action.KILL: cluster.kill,
            Action.START: lambda name: cluster.launch([name]),
            Action.PAUSE: cluster.pause,
            Action.RESUME: cluster.resume,
            Action.CUT_OFF: cluster.cut_off,
            Action.HEAL: cluster.heal,
        }
        await asyncio.get_running_loop().run_in_executor(self._worker, methods[action], node)


@asynccontextmanager
async def opened(cluster: Cluster, worker: ThreadPoolExecutor, seed: int = 0) -> AsyncIterator[LocalCluster]:
    """A cluster on this machine that runs already, as a target whose nodes can be broken."""
    with closing(Pools()) as servers:
        yield LocalCluster(cluster, worker, await find_cluster(servers, cluster.url("leader")), seed)


@asynccontextmanager
async def local_cluster(
    settings: ExperimentSettings, data_parent: Path | None = None, *, write_quorum: int = DEFAULT_WRITE_QUORUM
) -> AsyncIterator[LocalCluster]:
    """Start a cluster as `settings` say, in a new folder below `data_parent` (the current one); it ends with the block.

    However the block ends, a thread stops all processes and removes the folder: an interrupted program still waits for
    its threads. Raises `SettingsError` and `ClusterError` when the cluster cannot be started.
    """
    shared = _shared_settings(settings) | {"write_quorum": str(min(write_quorum, settings.followers))}
    cluster = _new_cluster(settings.followers, Path.cwd() if data_parent is None else data_parent, shared)
    worker = ThreadPoolExecutor(1, thread_name_prefix="local-cluster")
    try:
        await asyncio.get_running_loop().run_in_executor(worker, cluster.start)
        async with opened(cluster, worker, settings.seed) as target:
            yield target
    finally:
        ended = worker.submit(_remove, cluster)
        worker.shutdown(wait=False)
        await asyncio.shield(asyncio.wrap_future(ended))


def _new_cluster(followers: int, parent: Path, shared: Mapping[str, str]) -> Cluster:
    """A cluster in a new folder; it does not run yet."""
    ports = free_ports(followers + 1)
    try:
        parent.mkdir(parents=True, exist_ok=True)
        folder = Path(tempfile.mkdtemp(prefix="retinue-lab-", dir=parent))
    except OSError as error:
        raise SettingsError(
            f"The nodes cannot store their data in {parent} ({error.strerror}): name a directory that you may write to."
        ) from None
    try:
        return Cluster(folder, ports, shared)
    except RetinueError:
        folder.rmdir()
        raise


def _remove(cluster: Cluster) -> None:
    try:
        cluster.stop()
    finally:
        shutil.rmtree(cluster.data_dir, ignore_errors=True)


def _shared_settings(settings: ExperimentSettings) -> dict[str, str]:
    """Settings of all nodes. There are no elections, because an experiment decides itself who leads."""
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
