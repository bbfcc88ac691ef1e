"""Peer transport: TCP links between nodes, and the simulated network on them.

Begin with `peers.py`, which has all links of a node. `link.py` is one connection, `handshake.py` opens it, and
`frames.py` is its wire format. `network.py` and `delays.py` simulate delays and loss. `cluster_time.py`
derives the time of TTLs from the clocks that the links carry.
"""
