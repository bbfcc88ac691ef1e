"""TLS for the three ports of a node.

`certificates.py` derives the cluster's CA from the peer secret, `credentials.py` keeps a node's secrets and contexts
current, and `layer.py` encrypts a connection. `identity.py` has what clients need, without `cryptography`.
"""
