"""Output of the command. Control characters in keys, values and responses never reach a terminal."""

import argparse
import json
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from retinue.errors import EXIT_DONE, RetinueError, SettingsError
from retinue.plumbing.escaping import escape_controls
from retinue.plumbing.platforms import json_for_stdout

if TYPE_CHECKING:
    from rich.table import Table


UNWRAPPED_WIDTH = 400
"""Width of a table written to a file or pipe, where wrapped lines would defeat `grep`."""


def prepare() -> None:
    """Escape characters that the encoding of the terminal lacks, and replace closed standard streams.

    Some schedulers start programs without standard streams. The null device then takes their descriptors, because
    otherwise the next connection would get them.
    """
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, Path(os.devnull).open(mode, encoding="utf-8"))  # noqa: SIM115 - for as long as it runs
    for stream in (sys.stdout, sys.stderr):
        if hasattr(stream, "reconfigure"):
            stream.reconfigure(errors="backslashreplace")


def safe(text: object, keep: str = "") -> str:
    """Escape the control characters of a text, except those in `keep`."""
    return escape_controls(str(text), keep)


def safe_json(value: object, indent: int | None = 2) -> str:
    """Encode JSON for a terminal: control characters are escaped, other non-ASCII characters are kept in UTF-8."""
    text = json_for_stdout(json.dumps(value, ensure_ascii=False, indent=indent))
    return escape_controls(text, "\n", lambda char: json.dumps(char)[1:-1])


def result(parsed: argparse.Namespace, document: object, show: Callable[[], None]) -> int:
    """Print the result of a subcommand: `document` with `--json`, else the human-readable output of `show`."""
    if parsed.json:
        show_json(document)
    else:
        show()
    return EXIT_DONE


def show_json(value: object) -> None:
    """Print JSON on standard output."""
    print(safe_json(value))


def show_value(content: bytes) -> None:
    """Print a value: its exact bytes to a file or pipe, escaped text to a terminal."""
    if not sys.stdout.isatty():
        sys.stdout.buffer.write(content)
        sys.stdout.flush()
        return
    print(safe(content.decode("utf-8", "backslashreplace"), keep="\n\t"))


def print_line(text: str) -> None:
    """Print a line on standard output, with control characters escaped."""
    print(safe(text, keep="\n\t"))


def note(message: str) -> None:
    """Print a note on standard error, so that standard output has only the result."""
    with suppress(OSError):  # a full disk here does not change the command's result
        print(safe(message), file=sys.stderr, flush=True)


def warn(message: str) -> None:
    """Print a warning or error on standard error, prefixed with the program name."""
    note(f"retinue: {message}")


def confirm(question: str, *, yes: bool) -> None:
    """Ask the operator for confirmation, unless `--yes` was given. Raises if they decline, or there is no terminal."""
    if yes:
        return
    if not sys.stdin.isatty():
        raise SettingsError(f"{question} There is no terminal to ask at, so nothing was changed: confirm with --yes.")
    print(f"{safe(question)} [y/N] ", end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise RetinueError("Nothing was changed.")


def discard_stdout() -> None:
    """Discard the buffered standard output once it can no longer be written."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def print_error(error: RetinueError, *, as_json: bool) -> None:
    """Print an error's detail on standard error, and with `as_json` all its fields on standard output."""
    warn(error.detail)
    if as_json:
        show_json(error.problem())


def show_mapping(document: Mapping[str, object], indent: str = "") -> None:
    """Print a JSON object as text: a line for each field, a table for a list of objects."""
    width = max((len(name) for name in document), default=0)
    for name, value in document.items():
        if isinstance(value, dict):
            print_line(f"{indent}{name}")
            show_mapping(value, indent + "  ")
        elif isinstance(value, list) and value and all(isinstance(row, dict) for row in value):
            print_line(f"{indent}{name}")
            show_rows(value)
        else:
            print_line(f"{indent}{name:<{width}}  {format_value(value)}")


def show_rows(rows: Sequence[Mapping[str, object]]) -> None:
    """Print objects as a table. The first one determines the columns; nested values are omitted."""
    columns = [name for name, value in rows[0].items() if not isinstance(value, dict | list)]
    show_table(columns, [[format_value(row.get(name)) for name in columns] for row in rows])


def show_table(columns: Sequence[str], body: Sequence[Sequence[str]]) -> None:
    """Print a table: at the terminal's width, or unwrapped to a file or pipe."""
    from rich.console import Console

    width = None if sys.stdout.isatty() else UNWRAPPED_WIDTH
    Console(highlight=False, width=width).print(table(columns, body))


def table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> Table:
    """Build a `rich` table, with every cell escaped."""
    from rich import box
    from rich.table import Table
    from rich.text import Text

    rendered = Table(box=box.SIMPLE_HEAD, pad_edge=False)
    for name in columns:
        rendered.add_column(name, overflow="fold")
    for row in rows:
        rendered.add_row(*(Text(safe(cell)) for cell in row))
    return rendered


def format_value(value: object) -> str:
    """Format a JSON value as text; "-" for null."""
    if value is None:
        return "-"
    if isinstance(value, str):
        return value
    if isinstance(value, bool):
        return "yes" if value else "no"
    return json.dumps(value, ensure_ascii=False)
