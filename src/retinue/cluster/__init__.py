"""The three ways to run a cluster of real nodes.

It may import `server` and the packages below it. Begin with `local/cluster.py`.

* `local/`: all nodes as processes of this machine, for `retinue start` and the laboratory.
* `embedded/`: `LocalCluster`, a local cluster that a Python program or its tests hold open.
* `home/`: one node on a machine of its own, with its directory and its systemd unit.

Do not rename this package. The processes of a running store look for its folder to tell whether the code of another
process is still installed.
"""
