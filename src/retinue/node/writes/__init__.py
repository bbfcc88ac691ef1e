"""The write path of a node: the executor that orders writes, their batches, and their admission.

Begin with `executor.py`, which lists the rules. `commands.py` defines commands and lanes, and `passes.py` runs them.
"""
