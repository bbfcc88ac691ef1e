"""Salvage: saving what can be read of a damaged store as a backup.

`pages.py` finds records in the files, `remains.py` keeps those with a right checksum, `history.py` finds out which
versions are lost, `replay.py` builds the keys and their doubt, and `saving.py` writes the backup.
"""
