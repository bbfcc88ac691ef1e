"""Probes for solutions of the leader-and-followers exercise. `procedure.py` runs them; `defects.py` lists the defects.

A false accusation is the worst result. So a probe counts rather than times where it can, and uses the clock only in
the direction that a busy machine cannot fake. Where the evidence is not enough, it ends as undecided.
"""
