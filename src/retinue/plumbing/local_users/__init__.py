"""A program that listens without a given host and without tokens is private: its ports refuse the other users.

Linux's sock_diag reports who owns the other end of a connection. On a system without it, every user is admitted. Begin
with `gate.py`, which accepts the connections. `sockets.py` queries the kernel, and `users.py` decides who is admitted.
"""
