"""Manually run benchmarks: comparison with other systems (`peers.py`), delay accuracy, memory and scaling."""
