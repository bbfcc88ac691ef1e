"""Redis protocol (RESP) server of a node, for unmodified Redis clients.

Start at `commands`, which has every command; they see a client as `client_state`. `parser` turns bytes into requests;
`connection` keeps their order, sends the replies and has the fast path of SET. `writes`, `counters` and `transactions`
build write commands for the executor, `keys` finds keys, `info` describes the node, `sentinel` names the leader, and
`psync` replicates to Redis and Valkey servers. `server` listens, and enforces the limits across all clients.
"""

from retinue.resp.server import RespServer

__all__ = ["RespServer"]
