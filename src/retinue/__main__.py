"""The entry point of the `retinue` command, and of `python -m retinue`."""

import atexit
import gc
import sys

GC_THRESHOLD = 50_000


def run() -> int:
    """Run the `retinue` command, with less garbage collection than Python's default.

    By default, the collector would take a tenth of a short command's time, during imports and at exit.
    """
    gc.set_threshold(GC_THRESHOLD)
    atexit.register(gc.freeze)
    from retinue.cli import main

    return main()


if __name__ == "__main__":
    sys.exit(run())
