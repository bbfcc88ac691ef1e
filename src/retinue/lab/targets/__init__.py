"""Targets of experiments: a real cluster behind its public API, or a simulated one."""
