"""A local cluster: all nodes as processes of this machine, in one directory. Begin with `Cluster` in `cluster.py`."""
