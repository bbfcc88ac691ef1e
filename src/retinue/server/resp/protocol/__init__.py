"""The wire format: parsing requests, and encoding replies and numbers.

Begin with `parser.py` and `replies.py`. `frames.py` has the frames between `retinue proxy` and the leader.
"""
