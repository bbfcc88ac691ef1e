"""Keepalives for the clients that wait behind a long step.

By default, redis-py 8 gives up after five seconds of silence and sends its request again, which then runs twice. It
skips a RESP3 push message, and its timeout starts anew. Other clients might take a push for the reply, so they get
none.

A client gets a keepalive only if a reply follows soon: redis-py recurses for each push before a reply, and an unread
one hides from its pool that a connection is closed.
"""

import re
import select
from typing import TYPE_CHECKING

from retinue.plumbing import clock
from retinue.server.resp.execution.transactions import ExecCommand

if TYPE_CHECKING:
    from retinue.server.resp.connections.connection import RespConnection

INTERVAL_S = 0.5

FIRST_AFTER_S = 1.1
"""The wait before the first keepalive. A client that has chosen a shorter timeout wants none."""

_KEEPALIVE = b">2\r\n$10\r\ninvalidate\r\n*0\r\n"
"""The usual keepalive: a push that invalidates no key.

A client whose first `SUBSCRIBE` waits would take any other push for a message.
"""

_END_OF_MAINTENANCE = b">2\r\n$8\r\nMIGRATED\r\n:0\r\n"
"""The keepalive for redis-py's asyncio client, which restarts its timeout only for a maintenance notification.

That notification also undoes a timeout that was set after the pool was made, as RQ's workers do. The blocking and the
asyncio client introduce themselves alike. So without the setting `asyncio_keepalives`, only transactions of scripts get
it, which BullMQ sends and RQ does not.
"""

_LIBRARY = re.compile(r"redis-py\S* ([89]|\d\d+)\.")


class Keepalives:
    """Sends keepalives on the connections of one server."""

    def __init__(self, connections: dict[int, RespConnection]) -> None:
        self._connections = connections
        self._due_s = 0.0
        self._waiting_since_s: dict[int, float] = {}
        """Since when each client has waited for a reply, by client id, as of the last check."""

    def send(self, late_s: float) -> None:
        """Send keepalives to the clients that have waited long enough. This may be called in the middle of a step.

        A request that is found now may have waited unseen for `late_s`.
        """
        if (now_s := clock.node_s()) < self._due_s:
            return
        self._due_s = now_s + INTERVAL_S
        waiting = [each for each in self._connections.values() if _skips_pushes(each) and _expects_reply(each, now_s)]
        self._waiting_since_s = {each.id: self._waiting_since_s.get(each.id, now_s - late_s) for each in waiting}
        for connection in waiting:
            if now_s >= self._waiting_since_s[connection.id] + FIRST_AFTER_S:
                slot = connection.slots[0] if connection.slots else None
                has_only_scripts = isinstance(slot, ExecCommand) and slot.transaction.has_only_scripts
                is_for_asyncio = has_only_scripts or connection.server.settings.asyncio_keepalives
                connection.send_push(_END_OF_MAINTENANCE if is_for_asyncio else _KEEPALIVE)


def _skips_pushes(connection: RespConnection) -> bool:
    library = f"{connection.library['LIB-NAME']} {connection.library['LIB-VER']}"
    return connection.negotiated_protocol == 3 and connection.type_flag == "N" and _LIBRARY.match(library) is not None


def _expects_reply(connection: RespConnection, now_s: float) -> bool:
    """Whether a client is due a reply, which only a long step of the node may be holding up.

    Such a client would have its reply by now if the node were not in that step.
    """
    if connection.transport.is_closing() or connection.write_paused:
        return False
    if connection.follower_wait is not None:
        return connection.follower_wait.is_due(now_s + INTERVAL_S)
    if connection.blocked is not None:
        return connection.blocked.ends_s <= now_s + INTERVAL_S
    if connection.has_request or connection.out:
        return True
    unread_input = select.poll()
    unread_input.register(connection.transport.get_extra_info("socket"), select.POLLIN)
    return bool(unread_input.poll(0))
