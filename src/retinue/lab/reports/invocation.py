"""The words with which the user starts retinue, so that the commands in a report work as pasted."""

import os

PROGRAM = "retinue"


def as_typed(command: str) -> str:
    """A command that begins with `retinue`, as this user types it. run.sh and docker-compose.yml name themselves."""
    return (os.environ.get("RETINUE_COMMAND") or PROGRAM) + command.removeprefix(PROGRAM)
