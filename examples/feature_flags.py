"""Feature flags: each process keeps them in memory, and a watch keeps them up to date.

./run.sh start
.venv/bin/python examples/feature_flags.py
./run.sh retinue put flags/new-checkout true --json-value --ttl 30    # in another terminal: on for 30 s
"""

import logging
import os
import threading
import time
from contextlib import suppress

from retinue import Client
from retinue.errors import RetinueError

NODES = os.environ.get("RETINUE_URL", "127.0.0.1:8000,127.0.0.1:8001,127.0.0.1:8002")
PREFIX = "flags/"


class Flags:
    """Reading a flag sends no request. While the cluster is unavailable, the last values stay."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._values = {item.key: item.value for item in client.scan(PREFIX)}
        threading.Thread(target=self._follow, daemon=True).start()

    def is_on(self, name: str) -> bool:
        """Whether the flag is `true`. An unknown flag is off."""
        return self._values.get(PREFIX + name) is True

    def _follow(self) -> None:
        while True:
            try:
                # Take the version first, so that no change falls between the list and the watch.
                version = self._client.scan(PREFIX, limit=1).version
                self._values = {item.key: item.value for item in self._client.scan(PREFIX)}
                for change in self._client.watch(PREFIX, since=version):
                    self._values[change.key] = change.value  # `None` if it was deleted or has expired
            except RetinueError as error:
                logging.getLogger(__name__).warning("Flags may be out of date: %s", error)
                time.sleep(1)
            else:
                return  # The client was closed.


def main() -> None:
    """Print the flag `new-checkout` whenever it changes."""
    with Client(NODES) as client, suppress(KeyboardInterrupt):
        flags, shown = Flags(client), None
        while True:
            if (is_on := flags.is_on("new-checkout")) != shown:
                print("new checkout" if is_on else "old checkout", flush=True)
                shown = is_on
            time.sleep(0.05)


if __name__ == "__main__":
    main()
