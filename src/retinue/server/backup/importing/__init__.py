"""Importing a running Redis or Valkey, for `retinue restore redis://HOST`.

`source.py` has the passes. `server.py` finds the databases, and `keys.py` reads their contents.
`obstacles.py` has what fails an import, and `missing.py` has the warnings about the application.
"""
