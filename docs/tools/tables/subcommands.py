"""The subcommands of `retinue` and its exit codes, from the parsers.

This reads the parsers' actions, because argparse's own text varies with the Python version and the terminal's width.
"""

import argparse
import textwrap
from collections.abc import Iterator

from docs.tools.markup import table
from retinue.cli import HEADINGS, LABORATORY, build_parser

_COLUMNS = 120


def render() -> str:
    """A section for each heading of `retinue --help`, and one for the exit codes."""
    parser = build_parser(laboratory=LABORATORY)
    subcommands = _subcommands(parser)
    parts = []
    for heading, names in HEADINGS.items():
        rows = [row for name in names for row in _rows(name, *subcommands[name])]
        parts += [f"## {heading}", table(["subcommand", "purpose", "options"], rows)]
    return "\n\n".join([*parts, "## Exit codes", textwrap.fill(parser.epilog or "", _COLUMNS)])


def _subcommands(parser: argparse.ArgumentParser) -> dict[str, tuple[str, argparse.ArgumentParser]]:
    """The line of help and the parser of each direct subcommand, by name."""
    return {
        line.dest: (line.help or "", action.choices[line.dest])
        for action in parser._actions
        if isinstance(action, argparse._SubParsersAction)
        for line in action._choices_actions
    }


def _rows(name: str, purpose: str, parser: argparse.ArgumentParser) -> Iterator[list[str]]:
    """The table row of a subcommand, or else those of its own subcommands."""
    if nested := _subcommands(parser):
        for word, described in nested.items():
            yield from _rows(f"{name} {word}", *described)
        return
    settings = [
        action for group in parser._action_groups if group.title == "settings" for action in group._group_actions
    ]
    own = [action for action in parser._actions if action.dest != "help" and action not in settings]
    arguments = [_argument(action) for action in own if not action.option_strings]
    required = [f"{each.option_strings[-1]} {_argument(each)}" for each in own if each.option_strings and each.required]
    options = [f"`{action.option_strings[-1]}`" for action in own if action.option_strings and not action.required]
    if settings:
        options.append("[settings](settings.md)")
    yield [f"`{' '.join([name, *arguments, *required])}`", purpose, " ".join(options)]


def _argument(action: argparse.Action) -> str:
    """The placeholder of a value: in brackets if it is optional, with dots if it may repeat."""
    name = str(action.metavar or action.dest.upper())
    return {"?": f"[{name}]", "*": f"[{name} ...]", "+": f"{name} ..."}.get(str(action.nargs), name)
