"""Benchmarks. The modules at this level are the commands, and `README.md` is their index."""
