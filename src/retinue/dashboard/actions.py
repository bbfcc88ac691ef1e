"""The actions of the route `/nodes/NAME/ACTION`. `cluster/local/faults.py` performs them on the local nodes."""

import asyncio
from collections.abc import Mapping
from typing import Any

from retinue.cluster.local.cluster import Cluster
from retinue.cluster.local.faults import Action
from retinue.errors import ClusterError, Conflict, NotFound

ACTIONS = {
    "kill": (Action.KILL, "was killed"),
    "pause": (Action.PAUSE, "was paused"),
    "resume": (Action.RESUME, "goes on"),
    "start": (Action.START, "was started"),
    "wipe": (Action.WIPE, "was started without its data"),
    "cut": (Action.ISOLATE, "was cut off"),
    "heal": (Action.HEAL, "is connected again"),
    "promote": (Action.PROMOTE, "was promoted"),
}
"""For each value of ACTION in the route: the action, and the text of the note that the viewers get afterwards."""

ACTIONS["renew"] = ACTIONS["wipe"]  # the earlier name, which the page sends


async def perform(cluster: Cluster, name: str, action: str, body: Mapping[str, Any]) -> dict[str, Any]:
    """Perform an action on a node. For a promotion, return the fields of the node's response.

    Raises `NotFound`, `Conflict` if the state of the process does not allow the action, and the node's errors.
    """
    if action not in ACTIONS or name not in cluster.names:
        raise NotFound(
            f"There is no {name}/{action}: nodes are {', '.join(cluster.names)}; actions are {', '.join(ACTIONS)}."
        )
    chosen, _ = ACTIONS[action]
    try:
        if chosen is Action.PROMOTE:
            return await asyncio.to_thread(cluster.promote, name, accept_loss=body.get("accept_loss") is True)
        await asyncio.to_thread(cluster.perform, chosen, name)
    except ClusterError as error:
        raise Conflict(error.detail) from None
    return {}
