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

In a checkout, type `./run.sh retinue` for `retinue`. `retinue SUBCOMMAND --help` explains each option. For an
[experiment](lab.md#lab-experiments) of the lab, the help also lists options that this page leaves out.
`retinue --completion SHELL` prints a completion script for `bash`, `zsh` or `fish`.

`--url` names the nodes to contact, separated by commas. [Run a cluster](../operate.md#choose-how-to-run-it) explains
which cluster a subcommand picks without `--url`. `check`, `lab`, `bench` and `dashboard` have their own defaults, which
their help describes. If the default node on port 8000 is down and no token is set, `verify` and the subcommands for
keys use the members of its cluster on the next five ports.

If `DATA_DIR` is set, a subcommand looks only for nodes that run in that directory, and fails if there are none. It
finds a local cluster, a `retinue serve` without TLS, or the node of a [home](deployment.md#the-home). Only if `DATA_DIR`
holds no node's data does the subcommand fall back on `RETINUE_HOME`. It falls back on the default home only if, in
addition, the directory `DATA_DIR` exists.

In the JSON output of `nodes`, `start` and `up`, the `pid` of a stopped node is null. The `role` of the node named
`leader` is `none` while that node is stopped, and `unknown` while it does not respond. Any other node that is stopped
or does not respond has the role `follower`. `start`, `restart` and `nodes` also give the
[summary](http.md#the-summary) of these nodes. If none of them runs, `nodes` reports in `other_cluster` a cluster that
serves `PORT` and was started elsewhere, such as in containers.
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
