"""`retinue check`, which finds what is wrong with a student's solution of the leader-and-followers exercise.

Begin with `running.py`, which checks one solution: `compose/` runs it, and `probes/` examine it. `command.py` has the
options, and `batch.py` checks a whole class. `screen.py`, `page.py` and `graders.py` format the results.
"""
