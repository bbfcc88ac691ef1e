"""The Redis commands that a node serves."""

from docs.tools.markup import paragraph
from retinue.server.resp.commands import COMMANDS, SUBCOMMANDS


def render() -> str:
    """The commands in alphabetical order, each with its subcommands."""
    return paragraph(" ".join(map(_with_subcommands, sorted(command.name for command in COMMANDS.values()))))


def _with_subcommands(name: str) -> str:
    listed = " ".join(f"`{word.decode().upper()}`" for word in SUBCOMMANDS.get(name, {}) if word != b"help")
    return f"`{name.upper()}`" + (f" ({listed})" if listed else "")
