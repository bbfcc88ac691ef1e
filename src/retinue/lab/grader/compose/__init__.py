"""Running a student's Docker Compose project safely, as a *project copy* that cannot collide with anything.

Begin with `stack.py`, which builds, starts and removes the copy. `project.py` reads the compose file, `safety.py`
refuses what is unsafe, `layout.py` finds the leader and followers, and `rewriting.py` makes the copy.
"""
