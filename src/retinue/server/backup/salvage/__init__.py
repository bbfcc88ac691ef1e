"""Salvage: saving what can be read of a damaged store as a backup.

Begin with `salvage` in `saving.py`, which runs these stages and writes the backup. `pages.py` finds records in the
files, `remains.py` keeps those with a right checksum, `history.py` finds out which versions are lost, and `replay.py`
rebuilds the keys and notes which are *in doubt*, that is, may be wrong.
"""
