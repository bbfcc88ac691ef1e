"""Consistency checkers for client histories and replica states, used by the simulator, the laboratory and tests.

Begin with `history.py` and `checks.py`.

* `history`: the record of operations. `recording`: a client that writes one.
* `checks`: all checks of a history. `linearizability`: the checker for one key. `transactions`: across keys.
* `replicas`: divergence between nodes. `diagnosis`: its likely cause.
"""
