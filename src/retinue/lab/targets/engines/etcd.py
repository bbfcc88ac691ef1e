"""etcd target: a write is acknowledged once a majority of members has it; no other quorum can be chosen.

Requests go to a member's JSON gateway, which serves the v3 API over HTTP.
"""

import asyncio
import base64
import re
from collections.abc import AsyncIterator, Mapping
from contextlib import ExitStack, asynccontextmanager, closing
from pathlib import Path
from typing import Any

from retinue.client.exchange import NotSent, Response, ResponseLost, parse_address
from retinue.client.pool import Pool
from retinue.errors import ClusterError, QuorumTimeout, RetinueError, Unauthorized, Unreachable
from retinue.lab.histories.replicas import Cell
from retinue.lab.options import ExperimentSettings
from retinue.lab.targets.engines.programs import program
from retinue.lab.targets.engines.proxies import HOST, DelayProxy
from retinue.lab.targets.engines.servers import EngineTarget, Servers
from retinue.node.links.network import Network
from retinue.plumbing.ports import free_ports
from retinue.plumbing.redaction import redact

TIMEOUT_S = 5.0

FEWEST_ROUND_TRIPS = 40
"""How many measurements an etcd member must have of the round-trip time to a peer before their mean is used.

A member takes four a minute, and its first ones are too low.
"""

_ROUND_TRIPS = re.compile(
    r'^etcd_network_peer_round_trip_time_seconds_(sum|count)\{To="([0-9a-f]+)"\} (\S+)$', re.MULTILINE
)

_ACTIVE_PEERS = re.compile(r'^etcd_network_active_peers\{[^}]*Remote="([0-9a-f]+)"[^}]*\} 1$', re.MULTILINE)


def in_base64(text: str) -> str:
    """Encode a key or value for the gateway."""
    return base64.b64encode(text.encode()).decode()


def _text(encoded: str) -> str:
    return base64.b64decode(encoded).decode(errors="replace")


class Gateway:
    """Client for one member's JSON gateway."""

    def __init__(self, url: str) -> None:
        self._pool = Pool(parse_address(url))
        self.url = self._pool.url
        self._secrets: list[str] = []

    async def log_in(self, user: str, password: str) -> None:
        """Authenticate all further requests as this user. Raises a `RetinueError` if that fails."""
        self._secrets.append(password)
        body = await self.request("/v3/auth/authenticate", {"name": user, "password": password})
        self._secrets.append(body["token"])
        self._pool.close()
        self._pool = Pool(self._pool.address, {"Authorization": body["token"]})

    async def request(self, path: str, body: Mapping[str, object], timeout_s: float = TIMEOUT_S) -> dict[str, Any]:
        """Send a request and return the response body.

        Raises `QuorumTimeout` on a timeout, `Unreachable`, `Unauthorized`, and `ClusterError` for an error response.
        """
        try:
            response = await self._pool.request("POST", path, body, timeout_s=timeout_s)
        except NotSent as error:
            raise Unreachable(f"No etcd responds at {self.url} ({error}): start it, or give another address.") from None
        except ResponseLost as error:
            raise QuorumTimeout(
                f"The etcd at {self.url} did not respond to {path} ({error}): check that a majority of its members is "
                "up."
            ) from None
        if response.status != 200:
            raise self._refusal(path, response)
        return response.json_object

    def _refusal(self, path: str, response: Response) -> RetinueError:
        """The error for a non-200 response. The gateway's own errors are plain text; etcd's are JSON."""
        if response.status == 404:
            return ClusterError(
                f"The etcd at {self.url} has no JSON gateway: it takes version 3.4 or newer, and --enable-grpc-gateway."
            )
        why = str(
            response.json_object.get("message")
            or response.json_object.get("error")
            or response.body.decode(errors="replace")
        )
        if "user name is empty" in why:
            return Unauthorized(f"The etcd at {self.url} needs a user: give it as http://USER:PASSWORD@HOST:PORT.")
        if "CommonName" in why:
            return Unauthorized(
                f"The JSON gateway of the etcd at {self.url} refuses client certificates that have a common name (CN) "
                "while authentication is on, although etcdctl works with them. Put a certificate without a CN into "
                "ETCDCTL_CERT, and give a user as https://USER:PASSWORD@HOST:PORT."
            )
        why = " ".join(redact(why, secrets=self._secrets).split())[:200] or f"status {response.status}"
        return ClusterError(f"The etcd at {self.url} refused {path}: {why}.")

    async def status(self) -> dict[str, Any]:
        """The member's status. Raises a `RetinueError` if the request fails."""
        return await self.request("/v3/maintenance/status", {})

    async def round_trips_ms(self) -> dict[str, float]:
        """The mean round-trip time to each other member, by member ID.

        The member measures it itself. Peers that it has known for less than ten minutes are omitted.
        """
        figures: dict[str, dict[str, float]] = {}
        for kind, member, figure in _ROUND_TRIPS.findall(await self._metrics()):
            figures.setdefault(str(int(member, 16)), {})[kind] = float(figure)
        return {
            member: 1000 * found["sum"] / found["count"]
            for member, found in figures.items()
            if found["count"] >= FEWEST_ROUND_TRIPS
        }

    async def active_peers(self) -> set[str] | None:
        """The IDs of the members to which this one is connected; `None` if it does not publish its metrics."""
        metrics = await self._metrics()
        if "etcd_server_has_leader" not in metrics:
            return None
        return {str(int(member, 16)) for member in _ACTIVE_PEERS.findall(metrics)}

    async def _metrics(self) -> str:
        try:
            return (await self._pool.request("GET", "/metrics", timeout_s=TIMEOUT_S)).body.decode(errors="replace")
        except NotSent, ResponseLost:
            return ""

    def close(self) -> None:
        """Close the connections."""
        self._pool.close()


# --- servers for one measurement ---

OPTIONS = {"heartbeat-interval": "200", "election-timeout": "2000", "log-level": "error"}

SHORTEST_ENTRY_BYTES = 58
"""The size of a chunk with the smallest write: a one-letter key, no value. Shorter chunks only announce commits."""


class EntriesProxy(DelayProxy):
    """Proxy from the leader to all followers. They connect to the same address and identify themselves.

    Entries are delayed, as between retinue nodes. Heartbeats use a separate connection.
    """

    def __init__(self, network: Network, to_port: int, followers: Mapping[int, str]) -> None:
        super().__init__(network, "", to_port)
        self._followers = followers

    async def recognise(self, connected: asyncio.StreamReader) -> tuple[str | None, bytes]:
        """Identify the follower by the port in the request headers."""
        head = await connected.readuntil(b"\r\n\r\n")
        port = re.search(rb"(?i)\r\nX-PeerURLs: [^\r,]*:(\d+)", head)
        if port is None or b" /raft/stream/msgapp" not in head.split(b"\r\n", 1)[0]:
            return None, head
        return self._followers.get(int(port[1])), head

    def is_data(self, chunk: bytes) -> bool:
        """Whether the chunk contains entries."""
        return len(chunk) >= SHORTEST_ENTRY_BYTES


class EtcdServers(Servers):
    """The members of one cluster, led by the first. `options`: for all members, in addition to `OPTIONS`."""

    def __init__(
        self,
        replicas: int,
        *,
        options: Mapping[str, str] | None = None,
        network: Network | None = None,
        parent: Path | None = None,
    ) -> None:
        super().__init__(replicas, network=network, parent=parent)
        self._options = OPTIONS | dict(options or {})

    async def start(self) -> None:
        """Start all members, and wait until the first one leads."""
        path = await program("etcd")
        peers = dict(zip(self.names, free_ports(len(self.names)), strict=True))
        known = peers | {self.names[0]: await self._leader_port(peers)}
        cluster = ",".join(f"{name}=http://{HOST}:{port}" for name, port in known.items())

        def start(name: str) -> None:
            options = self._options | {
                "name": name,
                "data-dir": str(self.folder / name),
                "listen-client-urls": self.url(name),
                "advertise-client-urls": self.url(name),
                "listen-peer-urls": f"http://{HOST}:{peers[name]}",
                "initial-advertise-peer-urls": f"http://{HOST}:{known[name]}",
                "initial-cluster": cluster,
            }
            self.launch(name, [path, *(f"--{option}={value}" for option, value in options.items())])

        # A new member checks with the others, in address order, whether it is new, and waits 5 s for one that has only
        # just started listening.
        first_started = min(known, key=lambda name: str(known[name]))
        start(first_started)
        await self.until(lambda: _serves(peers[first_started]), "The start of the first member")
        for name in peers.keys() - {first_started}:
            start(name)
        await self.until(self.first_leads, "The election")

    def url(self, name: str) -> str:
        """The address of a member."""
        return f"http://{HOST}:{self.ports[self.names.index(name)]}"

    async def _leader_port(self, peers: Mapping[str, int]) -> int:
        """The port at which the followers reach the first member."""
        first, *others = peers
        if self.network is None:
            return peers[first]
        proxy = EntriesProxy(self.network, peers[first], {peers[name]: name for name in others})
        await proxy.open()
        self.proxies.append(proxy)
        return proxy.port

    async def first_leads(self) -> bool:
        """Whether the first member leads. If another one does, request a leadership transfer."""
        with ExitStack() as connections:
            members = [connections.enter_context(closing(Gateway(self.url(name)))) for name in self.names]
            try:
                states = [await member.status() for member in members]
                first = states[0]["header"]["member_id"]
                self._term = states[0]["raftTerm"]
                for member, state in zip(members, states, strict=True):
                    if state.get("leader") == state["header"]["member_id"] != first:
                        await member.request("/v3/maintenance/transfer-leadership", {"targetID": first})
                return all(state.get("leader") == first for state in states)
            except RetinueError:
                return False

    async def version(self) -> str:
        """The version of the first member."""
        with closing(Gateway(self.url(self.names[0]))) as first:
            return str((await first.status())["version"])

    async def led(self) -> bool:
        """Whether the first member has led since the start. Only what it sends is delayed."""
        with closing(Gateway(self.url(self.names[0]))) as first:
            try:
                status = await first.status()
            except RetinueError:
                return False
        return bool(status["leader"] == status["header"]["member_id"] and status["raftTerm"] == self._term)


async def _serves(port: int) -> bool:
    """Whether a member responds to its peers."""
    with closing(Pool(parse_address(f"{HOST}:{port}"))) as member:
        try:
            return (await member.request("GET", "/version")).status == 200
        except NotSent, ResponseLost:
            return False


class EtcdTarget(EngineTarget):
    """The target for etcd. Puts go to the leader; reads go to any member and are served locally."""

    hides_undecided = True
    _servers: EtcdServers

    def __init__(self, servers: EtcdServers, engine: str) -> None:
        super().__init__(servers, engine)
        self.quorums = (len(servers.names) // 2,)
        self._members = {name: Gateway(servers.url(name)) for name in servers.names}

    @property
    def chunks(self) -> int | None:
        """The mean number of log chunks forwarded to a follower."""
        proxies = self._servers.proxies
        return proxies[0].chunks // (len(self.nodes) - 1) if proxies else None

    def close(self) -> None:
        """Close the connections."""
        for member in self._members.values():
            member.close()

    async def leader(self) -> str | None:
        """The name of the first member, if it has led since the start; else `None`."""
        return self.nodes[0] if await self._servers.led() else None

    async def send_write(self, key: str, value: str | None, quorum: int, timeout_ms: float) -> None:
        """Put or delete at the leader, which waits for its majority."""
        leader, name = self._members[self.nodes[0]], {"key": in_base64(key)}
        if value is None:
            await leader.request("/v3/kv/deleterange", name, timeout_ms / 1000)
        else:
            await leader.request("/v3/kv/put", name | {"value": in_base64(value)}, timeout_ms / 1000)

    async def value_of(self, node: str, key: str) -> str | None:
        """A key's value on one member, by a serializable read; `None` if the key is absent."""
        found = await self._read(node, {"key": in_base64(key)})
        return _text(found[0].get("value", "")) if found else None

    async def dump(self, node: str) -> dict[str, Cell]:
        """All keys of one member."""
        everything = {"key": in_base64("\0"), "range_end": in_base64("\0")}
        return {
            _text(found["key"]): Cell(_text(found.get("value", "")), 0) for found in await self._read(node, everything)
        }

    async def _read(self, node: str, keys: Mapping[str, str]) -> list[dict[str, str]]:
        body = await self._members[node].request("/v3/kv/range", {**keys, "serializable": True})
        found = body.get("kvs", [])
        assert isinstance(found, list)
        return found


@asynccontextmanager
async def cluster(settings: ExperimentSettings, parent: Path) -> AsyncIterator[EtcdTarget]:
    """A leader and `settings.followers` followers, until the block ends."""
    network = Network(seed=settings.seed) if settings.conditions.delayed else None
    options = {"unsafe-no-fsync": "true"} if settings.memory else {}
    async with EtcdServers(settings.followers, options=options, network=network, parent=parent) as servers:
        with closing(EtcdTarget(servers, f"etcd {await servers.version()}")) as target:
            yield target
        if not await servers.led():
            raise ClusterError(
                "The first member, whose messages are delayed, did not lead all the time: measure again."
            )
