"""A job that only one worker runs. Start several: when the active one dies, another takes over.

./run.sh start
.venv/bin/python examples/single_worker.py    # in two terminals; then stop or kill the one that prints
"""

import os
import sys
import time
from contextlib import suppress

from retinue import Client
from retinue.errors import RetinueError

NODES = os.environ.get("RETINUE_URL", "127.0.0.1:8000,127.0.0.1:8001,127.0.0.1:8002")
TTL_S = float(os.environ.get("LOCK_TTL_S", "5"))


def run_job(fencing_token: int) -> None:
    """One round of work. Send the token with each write, so that a database can refuse those of an earlier worker."""
    print(f"working with token {fencing_token}", flush=True)
    time.sleep(TTL_S / 5)


def main() -> None:
    """Wait for the lock, work while it lasts, and wait again."""
    with Client(NODES) as client, suppress(KeyboardInterrupt):
        while True:
            try:
                with client.lock("locks/job", ttl=TTL_S) as lock:
                    while not lock.lost:
                        run_job(lock.fencing_token)
            except RetinueError as error:  # The lock was lost, or the cluster is unavailable.
                print(error, file=sys.stderr)
                time.sleep(1)


if __name__ == "__main__":
    main()
