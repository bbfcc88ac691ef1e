"""Access tokens that are valid on every node. Their names, roles and hashes are in the replicated metadata.

A token is a random part, a dot, and the version from which it is valid. Only the random part is checked; the version
lets a node that is behind tell "not yet" from "not valid".
"""

import hashlib
import re
import secrets
import time
from collections.abc import Callable

import msgspec

from retinue.errors import NOT_WRITTEN, Conflict, NotFound, NotServing, QuorumTimeout
from retinue.node.admin.members import MemberRequests
from retinue.node.driver.driver import Driver
from retinue.node.reads import ReadWaits
from retinue.node.view import ClusterView
from retinue.plumbing.polling import Polls
from retinue.tokens import TOKEN_BYTES, TOKEN_LENGTH, Role

MAX_TOKENS = 1000
SPREAD_TIMEOUT_S = 3.0
"""How long the creation or revocation of a token waits, after its commit, for the other followers to apply it."""

POLL_S = 0.005

_PREFIX = "token/"
_VERSION_DIGITS = 19
_CANDIDATES = re.compile(rb"(?=(rt_[\w-]{%d}))" % TOKEN_LENGTH)
"""Matches any text that may be the part of a token before its dot. The matches can overlap."""


class StoredToken(msgspec.Struct, frozen=True):
    """The stored record of a token. It has only the hash of the token itself."""

    role: str
    sha256: str
    created_ms: int
    request_id: str = ""


def is_cluster_token(token: bytes) -> bool:
    """Whether a token has the form of a cluster-wide one."""
    return b"." in token


class ClusterTokens:
    """The cluster-wide tokens, as one node knows them."""

    def __init__(self, cluster: ClusterView, driver: Driver, reads: ReadWaits, requests: MemberRequests) -> None:
        self._cluster = cluster
        self._driver = driver
        self._reads = reads
        self._requests = requests
        self._indexed: object = None
        self._by_hash: dict[str, tuple[str, Role]] = {}

    def by_name(self) -> dict[str, StoredToken]:
        """All tokens, sorted by name."""
        return _stored(self._requests.metadata)

    def role_of(self, token: bytes) -> Role | None:
        """The role of a cluster-wide token; `None` for any other.

        Raises `NotServing` if it may be too new for this node.

        The lookup is by hash, so its duration tells nothing about a valid token.
        """
        if not is_cluster_token(token):
            return None
        replica = self._driver.replica
        version = token.partition(b".")[2]
        _, role = self._look_up(token)
        is_candidate = role is None and not replica.serving and version.isdigit() and len(version) <= _VERSION_DIGITS
        if is_candidate and self._driver.store.opened.damage:
            raise NotServing(
                "This node cannot check the token, as its store is damaged: use another node.", damaged=True
            )
        if is_candidate and int(version) > replica.log.trusted:
            raise NotServing(
                "This node does not know the token yet, or it is of another cluster: use another node, or try again."
            )
        return role

    def name_of(self, token: bytes) -> str:
        """The name of a cluster-wide token; empty for any other token."""
        return self._look_up(token)[0]

    def occur_in(self, text: bytes) -> bool:
        """Whether a short text contains any cluster-wide token, with or without the version after its dot."""
        return any(map(self.name_of, _CANDIDATES.findall(text)))

    def _look_up(self, token: bytes) -> tuple[str, Role | None]:
        if (configuration := self._driver.replica.log.configuration) is not self._indexed:
            self._indexed = configuration
            self._by_hash = {each.sha256: (name, Role[each.role.upper()]) for name, each in self.by_name().items()}
        return self._by_hash.get(hashlib.sha256(token.partition(b".")[0]).hexdigest(), ("", None))

    async def create(self, name: str, role: str, request_id: str = "") -> tuple[str, list[str]]:
        """Create a token. Returns it, and the members that do not know it yet.

        A repeat with the same `request_id` replaces the token, whose response was lost. Raises as `update_metadata`.
        """
        if not self._driver.settings.needs_token:
            raise Conflict("This node requires no token: set require_token=true on all nodes.", outcome=NOT_WRITTEN)
        random = f"rt_{secrets.token_urlsafe(TOKEN_BYTES)}"
        token = StoredToken(role, hashlib.sha256(random.encode()).hexdigest(), int(time.time() * 1000), request_id)

        def add(metadata: dict[str, str]) -> dict[str, str]:
            stored = _stored(metadata)
            if name in stored and not (request_id and stored[name].request_id == request_id):
                raise Conflict(
                    f"A token is called {name} already, and cannot be shown again: revoke it "
                    f"(`retinue token revoke {name}`), or choose another name.",
                    outcome=NOT_WRITTEN,
                )
            if name not in stored and len(stored) >= MAX_TOKENS:
                raise Conflict(f"The cluster has {MAX_TOKENS} tokens, the limit: revoke one.", outcome=NOT_WRITTEN)
            return metadata | {_PREFIX + name: msgspec.json.encode(token).decode()}

        version, behind = await self._change(add)
        return f"{random}.{version}", behind

    async def revoke(self, name: str) -> list[str]:
        """Revoke a token, and return the members that still accept it. Raises `NotFound`, and as `update_metadata`."""

        def remove(metadata: dict[str, str]) -> dict[str, str]:
            if metadata.pop(_PREFIX + name, None) is None:
                raise NotFound(f"No token is called {name[:64]!r}: see `retinue token list`.", outcome=NOT_WRITTEN)
            return metadata

        return (await self._change(remove))[1]

    async def _change(self, change: Callable[[dict[str, str]], dict[str, str]]) -> tuple[int, list[str]]:
        """Commit a change, and wait for the reachable followers. Returns its version, and the members that lack it."""
        cluster, replica = self._cluster, self._driver.replica
        if replica.leadership is not None:
            self._requests.refuse_without_quorum()
            await self._reads.confirm_leadership()  # A new or deposed leader would judge the name by old metadata.
        await self._requests.update_metadata(change)
        version = max((replica.log.configuration_version, *replica.log.configurations_above))
        await Polls(POLL_S, SPREAD_TIMEOUT_S).until(lambda: not any(self._behind(version).values()))
        if replica.log.trusted < version:
            raise QuorumTimeout("The change of the token is not in force yet: repeat it.")
        return version, [cluster.naming.name(name) for name in self._behind(version)]

    def _behind(self, version: int) -> dict[str, bool]:
        """The members that are not known to have applied `version`.

        Each maps to whether it is worth waiting for: this node is, and so is a follower that is active and responds.
        """
        cluster, leadership = self._cluster, self._cluster.leadership
        behind = {cluster.name: True} if self._driver.replica.log.trusted < version else {}
        for name in (member.name for member in cluster.members if member.name != cluster.name):
            progress = None if leadership is None else leadership.progress.get(name)
            if progress is None or progress.trusted < version:
                behind[name] = progress is not None and progress.is_active and not progress.silent
        return behind


def _stored(metadata: dict[str, str]) -> dict[str, StoredToken]:
    return {
        key.removeprefix(_PREFIX): msgspec.json.decode(text, type=StoredToken)
        for key, text in sorted(metadata.items())
        if key.startswith(_PREFIX)
    }
