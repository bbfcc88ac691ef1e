"""Redis protocol (RESP) server of a node, for unmodified Redis clients.

`server` listens, and enforces the limits across all clients. A request is parsed by `protocol/`, started by
`connections/`, and defined in `commands/`, which see their client as `client_state` and the data through `keys`.
`execution/` has writes as the executor runs them, and `replication/` has `WAIT`, Sentinel and PSYNC.
"""

from retinue.server.resp.server import RespServer

__all__ = ["RespServer"]
