"""The words with which the user starts retinue, so that the commands in a report work as pasted."""

import os

PROGRAM = "retinue"


def as_typed(command: str) -> str:
    """Replace the leading `retinue` of a command by `RETINUE_COMMAND`, which run.sh and docker-compose.yml set."""
    return (os.environ.get("RETINUE_COMMAND") or PROGRAM) + command.removeprefix(PROGRAM)
