"""Commands as the executor runs them: writes of strings, work on a draft, transactions and blocking commands.

Begin with `writes.py`, which has the simplest ones. `draft.py` and `atomic.py` are the base of all the others.
"""
