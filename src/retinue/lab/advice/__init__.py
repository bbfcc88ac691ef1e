"""`retinue lab advice`: what each write quorum would cost on a running cluster.

Begin with `advise` in `quorums.py`. `probes/` measures each kind of cluster, and `report.py` writes the report.
"""
