"""An operator's requests: members, tokens, tickets, the peer secret and backups.

Begin with `control.py`, which changes settings and promotes a node. `members.py` changes the members and the replicated
metadata, on which tokens, tickets and the rotation of the secret build.
"""
