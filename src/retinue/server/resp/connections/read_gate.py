"""When a Redis port may show keys: on a leader under its read lease, and on a follower that is not stale.

A read that finds no lease waits for one round. That round serves all requests that the connection has parsed by then,
so a pipeline does not pay for each read on a link whose round trips outlast the lease.
"""

import asyncio
from typing import TYPE_CHECKING

from retinue.errors import NotServing
from retinue.server.resp.protocol.replies import CommandError

if TYPE_CHECKING:
    from retinue.node.node import Node
    from retinue.server.resp.connections.connection import RespConnection


class ReadWait:
    """One wait of a connection's parsed requests until the node may serve reads, for example under a new lease."""

    def __init__(self, connection: RespConnection) -> None:
        self.last_request = connection.requests.backlog[-1]
        """The last request that was parsed when the wait began.

        A later one may have arrived too late for the wait to cover it, and needs another wait.
        """
        self.is_over = False
        self.refusal = ""
        self._task = asyncio.create_task(self._wait(connection))

    async def _wait(self, connection: RespConnection) -> None:
        try:
            await connection.node.wait_until_readable(unless_stale=True)
        except NotServing as error:
            self.refusal = error.detail
        self.is_over = True
        connection.schedule_flush()


def pass_gate(connection: RespConnection) -> bool:
    """Whether a connection's next read may be served although `Node.may_read` is false, because it has waited.

    If not, the connection gets another turn later. Raises `CommandError` if the read is refused. The link of a circuit
    is cut instead, so that the proxy tries the next leader.
    """
    node, backlog, wait = connection.node, connection.requests.backlog, connection.read_wait
    if node.exclusion.verdict or node.is_loading:
        return True  # The read itself reports that the node is shut out or loading.
    if not backlog:
        return False  # A lone request, which now goes to the backlog.
    if wait is None or wait.last_request is not backlog[-1] or (wait.is_over and _is_outdated(wait, node)):
        connection.read_wait = ReadWait(connection)
        return False
    if not wait.refusal:
        return wait.is_over
    if connection.proxied is None:
        raise CommandError(f"MASTERDOWN {wait.refusal}")
    connection.proxied.circuit.cut()
    return False


def _is_outdated(wait: ReadWait, node: Node) -> bool:
    """Whether the node was deposed, or has become stale, after a successful wait."""
    return not wait.refusal and not node.cluster.leads
