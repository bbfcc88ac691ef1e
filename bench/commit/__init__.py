"""The systems, workloads and timeline of `bench/one_commit.py`."""
