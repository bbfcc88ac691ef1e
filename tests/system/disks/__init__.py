"""Tests of the advice for damaged files. `campaign.py` has the commands, and says when a run fails.

Each run damages a random place in a random file of one node, and then follows only the printed advice. The damaged node
is either the only node of its cluster, or belongs to a cluster of three in which another node lags.
"""
