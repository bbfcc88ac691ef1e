"""Durable storage: a node's log, checkpoints and hard state in one SQLite file.

Begin with `store.py`, then read `rows.py` for the schema and `tables.py` for the statements of a commit. Most other
modules detect lost commits and damage (`losses.py`), or repair a store (`damaged.py`).
"""
