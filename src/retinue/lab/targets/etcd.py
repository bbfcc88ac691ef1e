"""etcd: a write is answered when a majority of the members has it. No other quorum can be chosen.

Requests go to the JSON gateway of a member, which carries those of version 3 of the API over HTTP.
"""

from __future__ import annotations

import asyncio
import base64
import re
from collections.abc import AsyncIterator, Mapping
from contextlib import ExitStack, asynccontextmanager, closing
from pathlib import Path
from typing import Any

from retinue.checking.replicas import Cell
from retinue.client.exchange import NotSent, Response, ResponseLost, parse_address
from retinue.client.pool import Pool
from retinue.cluster.ports import free_ports
from retinue.errors import ClusterError, QuorumTimeout, RetinueError, Unauthorized, Unreachable
from retinue.lab.options import ExperimentSettings
from retinue.lab.targets.programs import program
from retinue.lab.targets.proxies import HOST, DelayProxy
from retinue.lab.targets.servers import EngineTarget, Servers
from retinue.links.network import Network
from retinue.redaction import redact

PATIENCE_S = 5.0

FEWEST_ROUND_TRIPS = 40
"""A member notes its round trips to another one four times a minute. What it notes is too small at first."""

_ROUND_TRIPS = re.compile(
    r'^etcd_network_peer_round_trip_time_seconds_(sum|count)\{To="([0-9a-f]+)"\} (\S+)$', re.MULTILINE
)

_ACTIVE_PEERS = re.compile(r'^etcd_network_active_peers\{[^}]*Remote="([0-9a-f]+)"[^}]*\} 1$', re.MULTILINE)


def in_base64(text: str) -> str:
    """A key or a value as the gateway takes it."""
    return base64.b64encode(text.encode()).decode()


def _text(encoded: str) -> str:
    return base64.b64decode(encoded).decode(errors="replace")


class Gateway:
    """The gateway of one member."""

    def __init__(self, url: str) -> None:
        self._pool = Pool(parse_address(url))
        self.url = self._pool.url
        self._secrets: list[str] = []

    async def log_in(self, user: str, password: str) -> None:
        """Present a user with all further requests. Raises what `ask` raises."""
        self._secrets.append(password)
        told = await self.ask("/v3/auth/authenticate", {"name": user, "password": password})
        self._secrets.append(told["token"])
        self._pool.close()
        self._pool = Pool(self._pool.address, {"Authorization": told["token"]})

    async def ask(self, path: str, body: Mapping[str, object], timeout_s: float = PATIENCE_S) -> dict[str, Any]:
        """The answer to a request.

        Raises `QuorumTimeout` when none came in time, `Unreachable`, `Unauthorized`, and `ClusterError` for a refusal.
        """
        try:
            answer = await self._pool.ask("POST", path, body, timeout_s=timeout_s)
        except NotSent as error:
            raise Unreachable(f"No etcd answers at {self.url} ({error}): start it, or give another address.") from None
        except ResponseLost as error:
            raise QuorumTimeout(
                f"The etcd at {self.url} did not answer {path} ({error}): look whether a majority of its members runs."
            ) from None
        if answer.status != 200:
            raise self._refusal(path, answer)
        return answer.told

    def _refusal(self, path: str, response: Response) -> RetinueError:
        """The error for a response that is not 200. The gateway's own are plain text, those of etcd are JSON."""
        if response.status == 404:
            return ClusterError(
                f"The etcd at {self.url} has no JSON gateway: it takes version 3.4 or newer, and --enable-grpc-gateway."
            )
        why = str(response.told.get("message") or response.told.get("error") or response.body.decode(errors="replace"))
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
        """What the member tells of itself. Raises what `ask` raises."""
        return await self.ask("/v3/maintenance/status", {})

    async def round_trips_ms(self) -> dict[str, float]:
        """How long a message to each other member and back has taken on average, by the ID of the member.

        The member measures it itself. Those are missing that it has not known for ten minutes.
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
            return (await self._pool.ask("GET", "/metrics", timeout_s=PATIENCE_S)).body.decode(errors="replace")
        except (NotSent, ResponseLost):
            return ""

    def close(self) -> None:
        """Hang up."""
        self._pool.close()


# --- servers for one measurement ---

OPTIONS = {"heartbeat-interval": "200", "election-timeout": "2000", "log-level": "error"}

SHORTEST_ENTRY_BYTES = 58
"""A piece with a write: an empty value under a key of one letter. Shorter ones only tell what is committed."""


class EntriesProxy(DelayProxy):
    """The way from the leader to all followers. They call the same address, and tell theirs.

    Entries are delayed, as between nodes of retinue. What keeps the leader in office has a connection of its own.
    """

    def __init__(self, network: Network, to_port: int, followers: Mapping[int, str]) -> None:
        super().__init__(network, "", to_port)
        self._followers = followers

    async def recognise(self, connected: asyncio.StreamReader) -> tuple[str | None, bytes]:
        """Whose connection this is, by the port in the head of the request."""
        head = await connected.readuntil(b"\r\n\r\n")
        port = re.search(rb"(?i)\r\nX-PeerURLs: [^\r,]*:(\d+)", head)
        if port is None or b" /raft/stream/msgapp" not in head.split(b"\r\n", 1)[0]:
            return None, head
        return self._followers.get(int(port[1])), head

    def is_data(self, piece: bytes) -> bool:
        """Whether it has entries."""
        return len(piece) >= SHORTEST_ENTRY_BYTES


class EtcdServers(Servers):
    """Members of one cluster, the first of which leads. `options`: of all members, beside `OPTIONS`."""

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
        known = peers | {self.names[0]: await self._near(peers)}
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

        # A new member asks the others whether it is new, by their addresses in order, and waits 5 s for one that has
        # just begun to listen.
        asked = min(known, key=lambda name: str(known[name]))
        start(asked)
        await self.until(lambda: _serves(peers[asked]), "The start of the first member")
        for name in peers.keys() - {asked}:
            start(name)
        await self.until(self.first_leads, "The election")

    def url(self, name: str) -> str:
        """The address of a member."""
        return f"http://{HOST}:{self.ports[self.names.index(name)]}"

    async def _near(self, peers: Mapping[str, int]) -> int:
        """The port at which the followers reach the first member."""
        first, *others = peers
        if self.network is None:
            return peers[first]
        proxy = EntriesProxy(self.network, peers[first], {peers[name]: name for name in others})
        await proxy.open()
        self.proxies.append(proxy)
        return proxy.port

    async def first_leads(self) -> bool:
        """Whether the first member leads. Another leader is asked to hand over."""
        with ExitStack() as connections:
            members = [connections.enter_context(closing(Gateway(self.url(name)))) for name in self.names]
            try:
                states = [await member.status() for member in members]
                first = states[0]["header"]["member_id"]
                self._term = states[0]["raftTerm"]
                for member, state in zip(members, states, strict=True):
                    if state.get("leader") == state["header"]["member_id"] != first:
                        await member.ask("/v3/maintenance/transfer-leadership", {"targetID": first})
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
    """Whether a member answers the others."""
    with closing(Pool(parse_address(f"{HOST}:{port}"))) as member:
        try:
            return (await member.ask("GET", "/version")).status == 200
        except (NotSent, ResponseLost):
            return False


class EtcdTarget(EngineTarget):
    """Puts go to the leader, reads to any member, which answers with what it has."""

    hides_undecided = True
    _servers: EtcdServers

    def __init__(self, servers: EtcdServers, engine: str) -> None:
        super().__init__(servers, engine)
        self.quorums = (len(servers.names) // 2,)
        self._members = {name: Gateway(servers.url(name)) for name in servers.names}

    @property
    def pieces(self) -> int | None:
        """How many pieces of the log a follower has got, on average."""
        proxies = self._servers.proxies
        return proxies[0].pieces // (len(self.nodes) - 1) if proxies else None

    def close(self) -> None:
        """Hang up."""
        for member in self._members.values():
            member.close()

    async def leader(self) -> str | None:
        """The first member, while it leads."""
        return self.nodes[0] if await self._servers.led() else None

    async def send_write(self, key: str, value: str | None, quorum: int, timeout_ms: float) -> None:
        """Put or delete at the leader, which waits for its majority."""
        leader, name = self._members[self.nodes[0]], {"key": in_base64(key)}
        if value is None:
            await leader.ask("/v3/kv/deleterange", name, timeout_ms / 1000)
        else:
            await leader.ask("/v3/kv/put", name | {"value": in_base64(value)}, timeout_ms / 1000)

    async def value_of(self, node: str, key: str) -> str | None:
        """Read at one member, which asks no other."""
        found = await self._read(node, {"key": in_base64(key)})
        return _text(found[0].get("value", "")) if found else None

    async def dump(self, node: str) -> dict[str, Cell]:
        """Everything one member has."""
        everything = {"key": in_base64("\0"), "range_end": in_base64("\0")}
        return {
            _text(found["key"]): Cell(_text(found.get("value", "")), 0) for found in await self._read(node, everything)
        }

    async def _read(self, node: str, keys: Mapping[str, str]) -> list[dict[str, str]]:
        told = await self._members[node].ask("/v3/kv/range", {**keys, "serializable": True})
        found = told.get("kvs", [])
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
