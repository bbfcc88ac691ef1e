"""Discovery of a running retinue cluster: its nodes, its leader, its settings, and what this client may change."""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import msgspec

from retinue.client.exchange import NotSent, Response, ResponseLost, parse_address
from retinue.client.pool import Pool, Pools
from retinue.client.trust import Trust
from retinue.errors import ClusterError, NoLeader, RetinueError, SettingsError, Unauthorized
from retinue.lab.options import NetworkConditions
from retinue.lab.targets.dialects import error_message
from retinue.lab.targets.http import fetch
from retinue.node.links.network import Network, NetworkPatch
from retinue.plumbing import resolver
from retinue.plumbing.polling import Polls

RESPONSE_TIMEOUT_S = 2.0
"""Request timeout for a node that may be down."""

POLL_S = 0.2

RETURN_TIMEOUT_S = 10.0
"""How long to wait for a restarted leader that is about to take the leadership back."""

_NAME_THEM = "give the followers' addresses as they are reached from here with --followers URL,URL,..."
_REFUSED = (401, 403)


def _network_in(config: Mapping[str, object]) -> dict[str, object]:
    """The network settings that an experiment changes, as a `PATCH /config` body. Packet loss is not among them."""
    names = ("delay_distribution", "min_delay_ms", "max_delay_ms", "in_order_delivery", "seed", "links")
    return {name: config[name] for name in names}


def conditions_in(config: Mapping[str, object], followers: Sequence[str]) -> NetworkConditions | None:
    """The network that a leader with this configuration simulates; `None` if random delays differ by follower."""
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
    """Whether this `/health` response comes from a retinue node."""
    body = health.json_object
    refusal = str(body.get("type", "")).startswith("urn:retinue:")
    return refusal or {"node", "epoch", "write_quorum", "leader"} <= body.keys()


@dataclass(frozen=True)
class DiscoveredCluster:
    """A discovered cluster: its nodes, the leader first, and what this client may change."""

    pools: dict[str, Pool]
    urls: dict[str, str]
    """For each address that a node advertises, the name of that node."""
    write_quorum: int
    write_timeout_ms: float
    networks: dict[str, dict[str, object]]
    """The simulated network of each node that responded."""
    changes_quorum: bool
    changes_network: bool
    memory: bool = False
    trust: Trust = field(default_factory=Trust)


async def first_running_node(servers: Pools, urls: Sequence[str]) -> str | None:
    """The first of these addresses at which a server responds, if that server is a retinue node."""
    for url in urls:
        with suppress(NotSent, ResponseLost):
            health = await servers.at(url).request("GET", "/health", timeout_s=RESPONSE_TIMEOUT_S)
            return url if is_retinue(health) else None
    return None


async def find_cluster(servers: Pools, url: str, followers: Sequence[str] = ()) -> DiscoveredCluster:
    """Discover the cluster of the node at `url`. `followers`: their addresses, if not the advertised ones.

    Raises `NoLeader` if no node leads, `Unauthorized` without a token that may read, `ClusterError`, and `Unreachable`
    if one of `followers` does not respond.
    """
    first = servers.at(url)
    status = await get_json(first, "/status")
    members = status.get("members")
    listed = members if isinstance(members, list) else []
    urls = {str(member["url"]): str(member["name"]) for member in listed if isinstance(member, dict)}
    pools = {}
    if not followers:
        given = await _given_members(servers, status)
        reached = {name: url for url, name in urls.items() if name != status["node"] and name not in given}
        unknown = [name for name, url in reached.items() if not await _is_usable(servers, url)]
        advertised = await _advertised(servers, status, unknown) if unknown else {}
        urls |= {url: name for name, url in advertised.items()}
        others = (reached | advertised).values()
        if not all(servers.may_learn_token(url) for url in others):
            raise SettingsError(
                f"The node at {first.url} reports the others at {','.join(others)}. Your token goes only to "
                f"addresses that you name: add --followers {','.join(others)} if that is right."
            )
        pools = {name: servers.at(url) for url, name in urls.items()} | given
    pools[str(status["node"])] = first
    for follower in followers:
        pool = servers.at(follower)
        health = await fetch(pool, "/health")
        pools[str(health.json_object.get("node", pool.url))] = pool
    await _check_names(servers, pools)
    await _check_cluster([pool for pool in pools.values() if pool is not first], status)
    await _wait_for_returning_leader(pools)
    leader = await _require_leader(pools)
    pools = {leader: pools[leader], **pools}
    config = await get_json(pools[leader], "/config")
    networks = {leader: _network_in(config)}
    for name, pool in pools.items():
        with suppress(RetinueError):  # a node that is down has no network to restore
            networks[name] = _network_in(await get_json(pool, "/config"))
    may_change = await _may_patch(pools[leader], {})
    return DiscoveredCluster(
        pools=pools,
        urls=urls,
        write_quorum=msgspec.convert(config["write_quorum"], int),
        write_timeout_ms=msgspec.convert(config["write_timeout_ms"], float),
        networks=networks,
        memory=config.get("memory") is True,
        trust=servers.trust,
        changes_quorum=may_change,
        changes_network=may_change and await _may_patch(pools[leader], {"links": {}}),
    )


async def _require_leader(pools: Mapping[str, Pool]) -> str:
    leader = await newest_leader(pools)
    if leader is None:
        raise NoLeader(
            f"No node of the cluster at {', '.join(pool.url for pool in pools.values())} leads. If another node does, "
            "give the leader's address. Otherwise wait, or let one lead with `retinue promote`."
        )
    return leader


async def get_json(pool: Pool, path: str) -> Mapping[str, object]:
    """GET a JSON object from a node. Raises `ClusterError` or `Unauthorized` for any other response."""
    response = await fetch(pool, path)
    if response.status in _REFUSED:
        raise Unauthorized(f"The node at {pool.url} denied the request: {error_message(response)}")
    if response.status != 200 or not response.json_object:
        raise ClusterError(f"The request to the node at {pool.url} failed: {error_message(response)}")
    return response.json_object


async def _statuses(pools: Iterable[Pool]) -> dict[Pool, Mapping[str, object]]:
    """The status of each of these nodes that responds in time."""
    statuses: dict[Pool, Mapping[str, object]] = {}

    async def request(pool: Pool) -> None:
        with suppress(NotSent, ResponseLost):
            statuses[pool] = (await pool.request("GET", "/status", timeout_s=RESPONSE_TIMEOUT_S)).json_object

    await asyncio.gather(*map(request, pools))
    return statuses


async def _given_members(servers: Pools, known: Mapping[str, object]) -> dict[str, Pool]:
    """The members that respond at an address that the user gave. What they advertise may not lead to them from here."""
    statuses = await _statuses(map(servers.at, servers.named))
    members = (pool for pool, status in statuses.items() if status.get("cluster_id") == known["cluster_id"])
    return {str(statuses[pool]["node"]): pool for pool in members}


async def _wait_for_returning_leader(pools: Mapping[str, Pool]) -> None:
    """Wait while a restarted leader is about to take the leadership back, which would disturb the measurement."""
    returning = list(pools.values())
    async for _ in Polls(POLL_S, RETURN_TIMEOUT_S):
        returning = [pool for pool, status in (await _statuses(returning)).items() if _is_returning(status)]
        if not returning:
            return


def _is_returning(status: Mapping[str, object]) -> bool:
    """Whether a node is about to take the leadership back, or has taken it and does not serve yet."""
    return bool(status.get("will_return") or (status.get("role") == "leader" and not status.get("serving")))


async def _advertised(servers: Pools, status: Mapping[str, Any], names: Sequence[str]) -> dict[str, str]:
    """The addresses for clients, such as published ports, that these members have given the leader."""
    leader_url = status.get("leader_url")
    if not status.get("followers") and leader_url and servers.may_learn_token(leader_url):
        status = await _own_status(servers.at(leader_url), status) or status
    urls = {}
    for follower in status.get("followers", ()):
        url = (follower.get("link") or {}).get("advertise_url")
        if follower["name"] in names and url and await _resolves(url):
            if servers.may_learn_token(url):
                await _own_status(servers.at(url), status)
            urls[follower["name"]] = url
    return urls


async def _own_status(pool: Pool, known: Mapping[str, object]) -> Mapping[str, object] | None:
    """The status of the node behind `pool`; `None` if it is down.

    Raises `ClusterError` if it belongs to another cluster than the node whose status is `known`.
    """
    status = (await _statuses([pool])).get(pool)
    if status is not None and status.get("cluster_id") != known.get("cluster_id"):
        raise ClusterError(f"A member advertises {pool.url}, which leads to another server from here: {_NAME_THEM}")
    return status


async def _resolves(url: str) -> bool:
    try:
        await resolver.addresses_async(parse_address(url).host)
    except OSError:
        return False
    return True


async def _is_usable(servers: Pools, url: str) -> bool:
    """Whether an address resolves, or was given by the user: a stopped container loses its name."""
    return parse_address(url) in servers.named or await _resolves(url)


async def _check_names(servers: Pools, pools: Mapping[str, Pool]) -> None:
    """Raise `ClusterError` for a host name that does not resolve here, such as that of a node in a container."""
    for name, pool in pools.items():
        if not await _is_usable(servers, pool.url):
            raise ClusterError(f"The cluster has {name} at {pool.url}, a name that is not known here: {_NAME_THEM}")


async def _check_cluster(pools: Iterable[Pool], known: Mapping[str, object]) -> None:
    """Raise `ClusterError` if one of these nodes belongs to another cluster than the node whose status is `known`."""
    for pool, status in (await _statuses(pools)).items():
        if known.get("cluster_id") and status.get("cluster_id") not in (None, "", known["cluster_id"]):
            raise ClusterError(f"The address {pool.url} leads to another cluster from here: {_NAME_THEM}")


async def _may_patch(pool: Pool, noop: Mapping[str, object]) -> bool:
    """Whether this client may change the configuration, tested with a no-op patch."""
    try:
        return (await pool.request("PATCH", "/config", noop)).status not in _REFUSED
    except (NotSent, ResponseLost) as error:
        raise ClusterError(f"The node at {pool.url} did not respond to PATCH /config ({error}).") from None


async def newest_leader(pools: Mapping[str, Pool]) -> str | None:
    """The leader with the newest epoch among the nodes that respond."""

    async def epoch_led(pool: Pool) -> int:
        try:
            health = await pool.request("GET", "/health", timeout_s=RESPONSE_TIMEOUT_S)
        except NotSent, ResponseLost:
            return -1
        epoch = health.json_object.get("epoch")
        return (
            epoch
            if health.status == 200 and health.json_object.get("role") == "leader" and isinstance(epoch, int)
            else -1
        )

    epochs = await asyncio.gather(*(epoch_led(pool) for pool in pools.values()))
    newest = max(epochs)
    return list(pools)[epochs.index(newest)] if newest >= 0 else None
