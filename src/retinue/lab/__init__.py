"""The lab: experiments on clusters, with measurements compared against theory.

An experiment (`experiments`) puts load (`loads`) on a target (`targets`) and turns its samples into a report
(`reports`). `measuring` runs it. `command` is `retinue lab`, and `verify` is `retinue verify`.
"""
