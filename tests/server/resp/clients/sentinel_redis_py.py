"""Writes through redis-py's Sentinel, and prints the number of each write that was acknowledged.

python tests/server/resp/clients/sentinel_redis_py.py PORT...     # the Redis ports of all nodes; keys followed:1 and up
"""

import itertools
import sys
import time
from typing import Any

import redis.sentinel
from redis.backoff import NoBackoff
from redis.retry import Retry

PAUSE_S = 0.02

brief = {"retry": Retry(NoBackoff(), 0), "socket_timeout": 1}  # as in docs/reference/redis.md
nodes = [("127.0.0.1", int(port)) for port in sys.argv[1:]]
Sentinel: Any = redis.sentinel.Sentinel
leader = Sentinel(nodes, sentinel_kwargs=brief, **brief).master_for("mymaster")
for number in itertools.count(1):
    try:
        leader.set(f"followed:{number}", number)
    except redis.RedisError as error:
        print(error, file=sys.stderr)
        time.sleep(PAUSE_S)
    else:
        print(number, flush=True)
