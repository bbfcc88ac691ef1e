"""Options that several verbs share."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Container, Mapping

from retinue.cli import output
from retinue.cluster.local import DEFAULT_URL
from retinue.settings import DEFINITIONS, unknown_variables

Verbs = argparse._SubParsersAction
Run = Callable[[argparse.Namespace], int]


def add_subcommand(
    verbs: Verbs[argparse.ArgumentParser], name: str, run: Run, help_text: str, *, with_json: bool = True
) -> argparse.ArgumentParser:
    """Add a verb and what every verb has."""
    parser = verbs.add_parser(name, help=help_text, description=f"{help_text[0].upper()}{help_text[1:]}.")
    parser.set_defaults(run=run)
    if with_json:
        parser.add_argument("--json", action="store_true", help="print JSON")
    return parser


def add_url_option(parser: argparse.ArgumentParser) -> None:
    """Add the address of the node to talk to."""
    parser.add_argument(
        "--url",
        metavar="URL[,URL...]",
        help="address of a node, or of several: the first that answers is asked, and the token in RETINUE_TOKEN goes "
        f"only to these (default: RETINUE_URL, else the local cluster that runs, else {DEFAULT_URL})",
    )


def add_setting_options(parser: argparse.ArgumentParser, leave_out: Container[str] = ()) -> None:
    """Add an option for each setting; an option that is not given is `None`."""
    group = parser.add_argument_group("settings", "each may also come from the environment; see `retinue settings`")
    for definition in DEFINITIONS:
        if definition.name in leave_out:
            continue
        help_text = definition.help.replace("%", "%%")
        if definition.is_switch:
            group.add_argument(definition.flag, action=argparse.BooleanOptionalAction, default=None, help=help_text)
        else:
            metavar = definition.unit.upper() or "VALUE"
            group.add_argument(definition.flag, default=None, metavar=metavar, help=help_text)


def given_settings(parsed: argparse.Namespace) -> dict[str, object]:
    """The settings that were given as options, by name."""
    names = (definition.name for definition in DEFINITIONS)
    return {name: value for name in names if (value := getattr(parsed, name, None)) is not None}


def warn_of_unknown_variables(environ: Mapping[str, str]) -> None:
    """Tell the user of each variable that is meant for retinue and is no setting."""
    for sentence in unknown_variables(environ):
        output.complain(sentence)
