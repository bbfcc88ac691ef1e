"""A worker process of test_locks.py: under the lock, it increments a counter that checks fencing tokens."""

import logging
import os
import random
import signal
import time

from retinue.errors import LockLost, RetinueError

TTL_S = 1.5


def work(client, resource):
    """Run until killed. `resource` is a pipe to the counter."""
    logging.disable()
    while True:
        try:
            with client.lock("counter", ttl=TTL_S) as lock:
                increment(lock, resource)
        except LockLost:
            resource.send(("lost", lock.fencing_token))
        except RetinueError as error:
            resource.send(("error", repr(error)))
        time.sleep(0.02)


def increment(lock, resource):
    token = lock.fencing_token
    resource.send(("read", token))
    value, order = resource.recv()
    if order == "pause":
        os.kill(os.getpid(), signal.SIGSTOP)
        resource.send(("resumed", token, lock.lost))
    else:
        time.sleep(TTL_S if order == "linger" else random.uniform(0, 0.01))
    # It writes even if it knows of a loss, as a holder does that pauses just after its check.
    resource.send(("write", token, value + 1))
    if not resource.recv() and not lock.lost:
        resource.send(("error", f"token {token} was superseded while its holder believed in it"))
