"""The Redis-protocol door of a node: Redis clients talk to it as they talk to a Redis server.

`commands` has every command: begin there. `parser` turns bytes into requests, `connection` keeps their order and sends
the replies. `changes`, `counters` and `transactions` make write commands for the executor, `keys` finds keys, `info`
describes the node, and `outside` lets servers of Redis and Valkey copy it. `server` listens, and holds what all clients
together may take.
"""

from retinue.resp.server import RespServer

__all__ = ["RespServer"]
