"""Feature flags: each process keeps them in memory, and a watch keeps them up to date.

./run.sh start
.venv/bin/python examples/feature_flags.py
./run.sh retinue put flags/new-checkout true --json-value --ttl 30    # in another terminal: on for 30 s
"""

import os
import threading
import time
from contextlib import suppress

from retinue import Client

NODES = os.environ.get("RETINUE_URL", "127.0.0.1:8000,127.0.0.1:8001,127.0.0.1:8002")
PREFIX = "flags/"
START_S = 15


class Flags:
    """Reading a flag sends no request. While the cluster is unavailable, the last values stay."""

    def __init__(self, client: Client) -> None:
        self._values: dict[str, object] = {}
        self._is_listed = threading.Event()
        threading.Thread(target=self._follow, args=(client,), daemon=True).start()
        if not self._is_listed.wait(START_S):
            raise TimeoutError("The flags could not be read: check that the cluster is running.")

    def is_on(self, name: str) -> bool:
        """Whether the flag is `true`. An unknown flag is off."""
        return self._values.get(PREFIX + name) is True

    def _follow(self, client: Client) -> None:
        for change in client.watch(PREFIX, on_listed=lambda _version: self._is_listed.set()):
            self._values[change.key] = change.value  # `None` if it was deleted or has expired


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
