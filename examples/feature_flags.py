"""Feature flags: each process keeps them in memory, and a watch keeps them up to date.

./run.sh start
.venv/bin/python examples/feature_flags.py
./run.sh retinue put flags/new-checkout true --json-value --ttl 30    # in another terminal: on for 30 s
"""

import os
import threading
import time
from concurrent.futures import Future
from contextlib import suppress

from retinue import Client
from retinue.errors import RetinueError

NODES = os.environ.get("RETINUE_URL", "127.0.0.1:8000,127.0.0.1:8001,127.0.0.1:8002")
PREFIX = "flags/"


class Flags:
    """Reading a flag sends no request. While the cluster is unavailable, the last values stay."""

    def __init__(self, client: Client) -> None:
        self._values: dict[str, object] = {}
        self._listed: Future[None] = Future()
        threading.Thread(target=self._follow, args=(client,), daemon=True).start()
        self._listed.result()  # The program has its flags, or the watch's error, before it goes on.

    def is_on(self, name: str) -> bool:
        """Whether the flag is `true`. An unknown flag is off."""
        return self._values.get(PREFIX + name) is True

    def _follow(self, client: Client) -> None:
        try:
            for change in client.watch(PREFIX, on_listed=self._note_listing):
                self._values[change.key] = change.value  # `None` if it was deleted or has expired
        except RetinueError as error:
            if self._listed.done():
                raise
            self._listed.set_exception(error)

    def _note_listing(self, _version: int) -> None:
        if not self._listed.done():
            self._listed.set_result(None)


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
