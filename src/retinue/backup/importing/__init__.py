"""Importing a running Redis or Valkey, for `retinue restore redis://HOST`.

`source.py` has the passes. `server.py` finds the databases, and `keys.py` reads their contents.
"""
