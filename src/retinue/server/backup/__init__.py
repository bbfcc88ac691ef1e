"""Backups of a cluster's keys, and the ways to start a new cluster from existing keys.

Begin with `format.py`, the file format. `saving.py` downloads a backup, `reading.py` verifies one, and `restoring.py`
fills a data directory from one. `importing/` takes the keys from a running Redis instead, and `salvage/` makes a backup
from a damaged store.
"""
