"""The servers: what a node's clients talk to.

It may import `node`, `client` and the packages below them. It uses a node through `Node`, and never through the node's
driver or executor. Begin with `process.py`, which runs a node and its servers as one process.

* `http/`: the HTTP server.
* `resp/`: the server of the Redis protocol, with every Redis command in `resp/commands/`.
* `proxy/`: `retinue proxy`, which hides failovers from Redis clients.
* `feed/`: the live page, and the events that it shows.
* `backup/`: saving and restoring backups, salvaging a damaged store, and importing from Redis.
"""
