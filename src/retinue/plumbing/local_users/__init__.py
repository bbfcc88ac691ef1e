"""The ports of a private cluster admit only the users who may use its directory, `RETINUE_PRIVATE_DIRECTORY`.

Linux's sock_diag reports who owns the other end of a connection. On a system without it, every user is admitted.
"""
