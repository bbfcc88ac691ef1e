"""Targets of experiments: a real cluster behind its public API, or a simulated one.

Begin with `Target` in `contract.py`. `opening.py` chooses the implementation: `retinue.py`, `simulated.py`, `engines/`
for Valkey, PostgreSQL and etcd, or `foreign/` for any other HTTP server.
"""
