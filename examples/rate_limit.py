"""A rate limit that all processes of an application share, with the library `limits`.

Its window slides. A fixed window needs no library, only `Client.incr`: see service.py.

./run.sh start
.venv/bin/pip install limits redis
.venv/bin/python examples/rate_limit.py alice    # run it twice: the count is in the cluster
"""

import os
import sys

from limits import parse
from limits.storage import storage_from_string
from limits.strategies import SlidingWindowCounterRateLimiter

# Every node is a Sentinel, so the limiter follows the leader. For one node: redis://127.0.0.1:6400
NODES = os.environ.get("REDIS_NODES", "127.0.0.1:6400,127.0.0.1:6401,127.0.0.1:6402")
LIMIT = parse("3/minute")

limiter = SlidingWindowCounterRateLimiter(storage_from_string(f"redis+sentinel://{NODES}/mymaster"))

user = sys.argv[1] if len(sys.argv) > 1 else "anonymous"
for _ in range(2):
    if limiter.hit(LIMIT, "login", user):
        print(f"allowed, {limiter.get_window_stats(LIMIT, 'login', user).remaining} left")
    else:
        print("refused")
