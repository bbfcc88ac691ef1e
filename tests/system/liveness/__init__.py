"""Tests that a healthy majority serves. `campaign.py` has the commands, and `conditions.py` the exact rule.

Each run injects lasting partial faults into nodes with host names, TLS and tokens, while clients with default settings
measure how long they wait. It then checks their history.
"""
