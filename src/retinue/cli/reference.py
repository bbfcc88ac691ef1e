"""The generator of docs/reference/subcommands.md: `python -m retinue.cli.reference > docs/reference/subcommands.md`.

It reads the parsers' actions and formats them itself, because argparse's own text varies with the Python version and
the width of the terminal. The `retinue` command does not import this module.
"""

from __future__ import annotations

import argparse
import textwrap
from collections.abc import Iterator

from retinue.cli import HEADINGS, LABORATORY, build_parser

_COLUMNS = 120

_INTRODUCTION = """\
# Subcommands

<!-- Generated: .venv/bin/python -m retinue.cli.reference > docs/reference/subcommands.md -->

In a checkout, `retinue` is `./run.sh retinue`. `retinue SUBCOMMAND --help` explains each option, and lists the further
ones of an [experiment](lab-experiments.md). `retinue --completion bash` prints a completion script, also for `zsh` and
`fish`.

`--url` names the nodes to contact, separated by commas. The default is `RETINUE_URL`, else the running local cluster,
else the node in this machine's [home](../operate.md#the-home). For `check`, `lab`, `bench` and `dashboard`, see their
help.

With `DATA_DIR`, the default is only what runs in that directory: a local cluster, a `retinue serve` without TLS, or a
home's node. If nothing does, the subcommand fails. Only for a directory without a store does `RETINUE_HOME` apply, or
the default home if that directory exists.

In the JSON of `nodes`, `start` and `up`, a stopped node has the `pid` null. The node named `leader` has the `role`
`none` while it is stopped, and `unknown` while it does not respond. The other nodes then have the role `follower`.
"""


def reference_page() -> str:
    """The documentation of all subcommands, as Markdown."""
    parser = build_parser(laboratory=LABORATORY)
    subcommands = _subcommands(parser)
    lines = [_INTRODUCTION, textwrap.fill(parser.epilog or "", _COLUMNS)]
    for heading, names in HEADINGS.items():
        lines += ["", f"## {heading}", "", "| subcommand | purpose | options |", "|---|---|---|"]
        lines += [row for name in names for row in _rows(name, *subcommands[name])]
    return "\n".join([*lines, ""])


def _subcommands(parser: argparse.ArgumentParser) -> dict[str, tuple[str, argparse.ArgumentParser]]:
    """The line of help and the parser of each direct subcommand, by name."""
    return {
        line.dest: (line.help or "", action.choices[line.dest])
        for action in parser._actions
        if isinstance(action, argparse._SubParsersAction)
        for line in action._choices_actions
    }


def _rows(name: str, purpose: str, parser: argparse.ArgumentParser) -> Iterator[str]:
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
    yield f"| `{' '.join([name, *arguments, *required])}` | {purpose} | {' '.join(options)} |"


def _argument(action: argparse.Action) -> str:
    """The placeholder of a value: in brackets if it is optional, with dots if it may repeat."""
    name = str(action.metavar or action.dest.upper())
    return {"?": f"[{name}]", "*": f"[{name} ...]", "+": f"{name} ..."}.get(str(action.nargs), name)


if __name__ == "__main__":
    print(reference_page(), end="")
