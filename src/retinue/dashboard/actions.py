"""What may be done to the nodes of this machine.

Acts take names of members. `Cluster` finds the process, and checks its start time before it sends a signal.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from retinue.client.exchange import Response
from retinue.cluster.local import Cluster
from retinue.errors import ClusterError, Conflict, NotFound

PROMOTE_MS = 3000


def _promote(cluster: Cluster, name: str, body: Mapping[str, Any]) -> Response:
    accept = {"accept_loss": body.get("accept_loss") is True}
    path = f"/promote?timeout_ms={PROMOTE_MS}"
    return cluster.request(name, "POST", path, accept, timeout_s=10 + PROMOTE_MS / 1000).checked()


ACTS: dict[str, Callable[[Cluster, str, Mapping[str, Any]], object]] = {
    "kill": lambda cluster, name, _: cluster.kill(name),
    "pause": lambda cluster, name, _: cluster.pause(name),
    "resume": lambda cluster, name, _: cluster.resume(name),
    # Not `Cluster.start`: a node in quarantine never becomes healthy.
    "start": lambda cluster, name, _: cluster.launch([name]),
    "renew": lambda cluster, name, _: cluster.renew(name),
    "cut": lambda cluster, name, _: cluster.cut_off(name),
    "heal": lambda cluster, name, _: cluster.heal(name),
    "promote": _promote,
}

DONE = {
    "kill": "was killed",
    "pause": "was paused",
    "resume": "goes on",
    "start": "was started",
    "renew": "was started without its data",
    "cut": "was cut off",
    "heal": "is connected again",
    "promote": "was promoted",
}
"""What is said of the node after each act."""


async def perform(cluster: Cluster, name: str, act: str, body: Mapping[str, Any]) -> dict[str, Any]:
    """Do it, and return what the node answered if it was asked.

    Raises `NotFound`, `Conflict` for an act that its process does not allow, and the errors of the node.
    """
    if act not in ACTS or name not in cluster.names:
        raise NotFound(f"There is no {name}/{act}: nodes are {', '.join(cluster.names)}, acts {', '.join(ACTS)}.")
    try:
        done = await asyncio.to_thread(ACTS[act], cluster, name, body)
    except ClusterError as error:
        raise Conflict(error.detail) from None
    return done.told if isinstance(done, Response) else {}
