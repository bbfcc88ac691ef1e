"""Redis's own view of replication: `WAIT`, Sentinel, and PSYNC for Redis and Valkey replicas.

The three are independent: `waits.py`, `sentinel.py` and `psync.py`. Begin with the one that you need. `rdb.py`,
`translation.py` and `streams.py` encode what PSYNC sends.
"""
