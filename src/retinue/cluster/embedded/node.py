"""`LocalNode`: one node of a `LocalCluster`."""

from __future__ import annotations  # `inspect.signature` would fail on the names that are imported only for typing.

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NoReturn
from urllib.parse import urlencode, urlsplit

from retinue.client.arguments import ReadLevel
from retinue.client.blocking import Client
from retinue.errors import ClusterError
from retinue.plumbing.parsing import join_address

if TYPE_CHECKING:
    from retinue.cluster.embedded.control import ControlledCluster


class LocalNode:
    """One node of a `LocalCluster`. It keeps its name, ports and data, whatever its role and however often it starts.

    Each fault has taken effect when its method returns. A method that undoes a fault returns when the nodes have caught
    up, or at once if no leader has a quorum yet.
    """

    def __init__(self, name: str, running: Callable[[], ControlledCluster]) -> None:
        self.name = name
        """The node's name: `leader` for the first node, also when it follows; then `follower1` and so on."""
        self._running = running

    def __repr__(self) -> str:
        return f"<LocalNode {self.name}>"

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            f"The LocalNode {self.name} cannot be pickled or copied. To use it in another process, pass its client(), "
            "or its redis_url for a Redis library."
        )

    @property
    def url(self) -> str:
        """The node's HTTP address."""
        return self._running().nodes.url(self.name)

    @property
    def redis_address(self) -> tuple[str, int]:
        """The host and port of the node's Redis server, which is also its Sentinel."""
        port = self._running().nodes.redis_port(self.name)
        if not port:
            raise ClusterError("These nodes do not serve the Redis protocol: pass resp=True to LocalCluster.")
        return urlsplit(self.url).hostname or "", port

    @property
    def redis_url(self) -> str:
        """A URL for `redis.from_url`, with the token and the CA if they are needed."""
        cluster = self._running().nodes
        password = f":{cluster.admin_token}@" if cluster.admin_token else ""
        place = f"{password}{join_address(*self.redis_address)}/0"
        # Celery refuses a URL without `ssl_cert_reqs`.
        options = urlencode({"ssl_ca_certs": cluster.ca_file, "ssl_cert_reqs": "required"})
        return f"rediss://{place}?{options}" if cluster.ca_file else f"redis://{place}"

    @property
    def pid(self) -> int | None:
        """The node's process id; `None` while it is stopped."""
        return self._running().nodes.pid(self.name)

    @property
    def is_running(self) -> bool:
        """Whether the node's process exists, even if paused."""
        return self.pid is not None

    def client(self, *, read: ReadLevel = "session", **options: Any) -> Client:
        """A client that reads this node's own copy. It takes the options of `Client`, and closes with the cluster."""
        return self._running().client([self.name], {"read": read, **options})

    def log(self, lines: int = 1000) -> str:
        """The end of the node's log, with at most `lines` lines."""
        return self._running().log(self.name, lines)

    def kill(self) -> None:
        """Crash the node with SIGKILL. It stays down until `start`."""
        if self.is_running:
            self._running().nodes.kill(self.name)
        else:
            self.stop()  # Otherwise the supervisor of a directory would restart a node that has crashed.

    def stop(self) -> None:
        """Stop the node with SIGTERM, as for maintenance: a leader first transfers the leadership."""
        self._running().nodes.stop([self.name])

    def start(self) -> None:
        """Start the node again with its data, unless it runs."""
        self._running().start(self.name)

    def pause(self) -> None:
        """Freeze the node with SIGSTOP: its connections stay open, and nothing responds."""
        self._running().nodes.pause(self.name)

    def resume(self) -> None:
        """Let a paused node continue."""
        self._running().resume(self.name)

    def hold_back(self) -> None:
        """Let this follower serve reads of all that is committed now, and of nothing newer, until `release`.

        It stays healthy and Sentinel lists it, but it acknowledges no write. A restart ends this too. It can still
        win an election, and then fetches the writes that it lacks.
        """
        self._running().hold_back(self.name)

    def release(self) -> None:
        """Let a follower that is held back receive writes again."""
        self._running().release(self.name)
