"""The driver: it feeds the core its events, and performs the effects with the store, the links and the clock.

Begin with `driver.py`, then read `commits.py` for group commit and `ticker.py` for time. The other modules each have
one job that the driver starts, most of them at each tick.
"""
