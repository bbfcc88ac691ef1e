"""Advisory locks on open files and directories, which the system releases when their process ends.

A lock belongs to the open file, so it also excludes other threads, and a forked child shares it.
"""

from typing import Literal


def flock(descriptor: int, mode: Literal["exclusive", "shared", "unlock"] = "exclusive", *, wait: bool = False) -> bool:
    """Lock or unlock an open file. Without `wait`, returns false if another has it. Raises `OSError`."""
    import fcntl  # not at the top: Windows lacks it

    operation = {"exclusive": fcntl.LOCK_EX, "shared": fcntl.LOCK_SH, "unlock": fcntl.LOCK_UN}[mode]
    try:
        fcntl.flock(descriptor, operation if wait else operation | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
