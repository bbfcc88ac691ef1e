"""One node: the core, with the disk, the network and the clocks that it needs, behind the class `Node`.

It may import `core`, `errors`, `plumbing` and `tokens`, and knows nothing of HTTP or Redis connections. Begin with
`node.py`, which is what the servers call.

* `writes/`: the executor, which puts all writes into one order and joins them into batches.
* `driver/`: feeds the core its events, and performs its effects.
* `storage/`: the log and the checkpoints in one SQLite file.
* `links/`: the connections to the other nodes, and their simulated delays.
* `admin/`: what operators change, such as members, tokens and secrets.
* `status/`: what the node reports about itself.
"""
