"""The ports of a private cluster admit only the users who may use its directory, `RETINUE_PRIVATE_DIRECTORY`.

Linux's sock_diag reports who owns the other end of a connection. On a system without it, every user is admitted. Begin
with `gate.py`, which accepts the connections. `sockets.py` queries the kernel, and `users.py` decides who is admitted.
"""
