"""Redis protocol (RESP) server of a node, for unmodified Redis clients.

Begin with `server.py`, which listens, and enforces the limits across all clients. A request is parsed by `protocol/`,
started by `connections/`, and defined in `commands/`. A command sees its client through `client_state.py`, and the data
through `keys.py`. `execution/` has writes as the executor runs them, `lua/` has the sandbox of scripts, and
`replication/` has `WAIT`, Sentinel and PSYNC.
"""

from retinue.server.resp.server import RespServer

__all__ = ["RespServer"]
