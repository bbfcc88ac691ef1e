"""Probes for solutions of the leader-and-followers exercise. A *probe* tests a running solution for one defect.

Begin with `defects.py`, which lists the defects, and `procedure.py`, which runs the probes in order. They record their
verdicts in a `Subject`. A *send* is the leader's message that replicates one write to one follower, and a *copy* is
that write once the follower has it. *Noise* is the delay that a busy machine adds to a request.

A false accusation is the worst result. So a probe counts rather than times where it can, and uses the clock only in the
direction that a busy machine cannot fake. Where the evidence is not enough, it ends as undecided.
"""
