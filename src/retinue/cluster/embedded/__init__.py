"""`LocalCluster`: nodes that a Python program runs for its data or its tests. Begin with `cluster.py`."""
