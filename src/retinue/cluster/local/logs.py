"""Reading the log of a process."""

import os
from pathlib import Path

_LOG_BLOCK_BYTES = 1 << 12


def read_end(file: Path, count: int) -> tuple[list[str], int]:
    """Return the last `count` non-blank lines of a log, and its size in bytes. Raises `OSError`.

    A log may have gigabytes, so only its tail is read.
    """
    with file.open("rb") as opened:
        size = opened.seek(0, os.SEEK_END)
        wanted, content = _LOG_BLOCK_BYTES, b""
        while True:
            opened.seek(max(0, size - wanted))
            content = opened.read(wanted)
            lines = [line for line in content.decode("utf-8", "backslashreplace").splitlines() if line.strip()]
            if len(lines) > count or wanted >= size:
                return lines[max(0, len(lines) - count) :], size
            wanted *= 2
