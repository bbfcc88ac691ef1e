"""Heuristics that recognize the workers of job libraries, so that a full store does not lose their jobs.

Other code uses them only through `workers.py`. Begin with `reserve.py`, which has the rules.
"""
