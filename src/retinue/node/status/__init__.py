"""What a running node reports of itself and its cluster.

Begin with `reports.py`, which has the health check and `GET /status`. `previews.py`, `contents.py` and `keyspace.py`
show keys and values on the live page.
"""
