"""Importing a running Redis or Valkey, for `retinue restore redis://HOST`.

That server is the *source*. Begin with `source.py`, which reads it twice and verifies the copy. `server.py` finds its
databases, and `keys.py` reads their contents. `obstacles.py` collects the data that a cluster cannot take, and
`missing.py` warns of the features of Redis that the application will lack.
"""
