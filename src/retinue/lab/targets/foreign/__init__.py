"""Servers that others wrote, whose HTTP API the laboratory must discover.

Begin with `discovery.py`. It tries the routes of `candidates.py`, and learns where responses have their values
(`schemas.py`) and how they report a failed write (`receipts.py`). `target.py` then measures through that API.
"""
