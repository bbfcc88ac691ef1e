"""A local cluster: all nodes as processes of this machine, in one directory. Begin with `Cluster` in `cluster.py`.

`Cluster` builds on `Supervisor`, which starts and stops the processes, and on `FaultInjection` in `faults.py`.
"""
