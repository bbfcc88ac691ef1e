"""The soak benchmark, which shows whether a process grows under a steady load. `__main__.py` describes it."""
