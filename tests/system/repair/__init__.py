"""Tests of the advice for failed machines. `campaign.py` has the commands.

Each run injects faults into nodes in network namespaces, and repairs the cluster only with the cures that
`retinue doctor --json` prints. It then checks that the history of requests is linearizable, and that no write and no
job of a queue is lost unless the operator was warned of a loss.
"""
