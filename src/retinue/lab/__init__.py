"""The laboratory: what measures and judges a cluster, be it retinue's, another server's or a student's.

It may import `cluster` and the packages below it. Begin with `experiments/quorum.py`, the experiment of the exercise.

An experiment (`experiments/`) puts a load (`loads.py`) on a target (`targets/`), and turns its samples into a report
with plots (`reports/`). `measuring.py` runs it. `command.py` is `retinue lab`, and `verify.py` is `retinue verify`.

* `advice/`: `retinue lab advice`, which says what each quorum would cost on a running server.
* `grader/`: `retinue check`, which finds the defects in a solution of the exercise.
* `simulator/`: `retinue simulate`, which runs whole clusters on virtual time.
* `histories/`: the checkers of clients' histories and of replicas, which the others share.
"""
