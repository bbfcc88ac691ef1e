"""The Redis commands that a node serves, with a row for each module of `retinue.server.resp.commands`."""

import sys
from collections import defaultdict

from docs.tools.markup import table
from retinue.server.resp.commands import COMMANDS, SUBCOMMANDS


def render() -> str:
    """The table. The first sentence of a module's docstring describes its row."""
    names: dict[str, list[str]] = defaultdict(list)
    for command in COMMANDS.values():
        subcommands = {word: known for word, known in SUBCOMMANDS.get(command.name, {}).items() if word != b"help"}
        # The function of a command with subcommands may be the shared HELP, so its first subcommand decides the row.
        module = next(iter(subcommands.values()), command).run.__module__
        listed = " ".join(f"`{word.decode().upper()}`" for word in subcommands)
        names[module].append(f"`{command.name.upper()}`" + (f" ({listed})" if listed else ""))
    return table(["group", "commands"], ([_group(module), " ".join(names[module])] for module in sorted(names)))


def _group(module: str) -> str:
    return (sys.modules[module].__doc__ or "").partition(".")[0]
