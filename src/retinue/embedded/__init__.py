"""`LocalCluster`: nodes that a Python program starts as its child processes, and breaks."""
