"""Clusters of other engines that the laboratory starts itself: Valkey, PostgreSQL and etcd.

Begin with `servers.py`, which has the base classes. Each engine has a module whose `cluster` starts it. `programs.py`
finds or downloads the executables, and `proxies.py` delays the replication.
"""
