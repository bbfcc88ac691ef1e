"""Peer transport: TCP links between nodes, and the simulated network on them."""
