"""The `retinue` command. Each verb is a function from parsed arguments to an exit code, in the module of its group.

What goes wrong is told in one sentence on standard error, with `--json` also as JSON on standard output; the exit code
says what kind of failure it was (see `retinue.errors`). A traceback never reaches a user.
"""

from __future__ import annotations

import argparse
import errno
import importlib
import sys
import traceback
from collections.abc import Collection, Sequence

from retinue import __version__
from retinue.cli import dashboard, info, keys, local, output, up
from retinue.cluster.processes import heed_signals
from retinue.errors import EXIT_DONE, EXIT_FAILED, RetinueError
from retinue.redaction import RedactingParser

EXIT_INTERRUPTED = 130
SHELLS = ("bash", "zsh", "fish")

_OUTPUT_TAKES_NO_MORE = (errno.EPIPE, errno.ENOSPC, errno.EDQUOT, errno.EFBIG)

LABORATORY = {
    "simulate": ("retinue.simulator.command", "run whole clusters on virtual time and check every promise"),
    "verify": ("retinue.lab.verify", "compare every node of a running cluster with its leader"),
    "lab": ("retinue.lab.command", "experiments: what a write quorum costs, and what it saves"),
    "bench": ("retinue.cli.bench", "measure latency and throughput of a cluster; see also `lab throughput`"),
}
"""The verbs of the laboratory: their modules have `add_arguments(parser)` and `run(parsed) -> int`."""


def build_parser(laboratory: Collection[str] = ()) -> argparse.ArgumentParser:
    """All verbs; those of the laboratory with their options only if they are in `laboratory`: loading takes time."""
    parser = RedactingParser(
        prog="retinue",
        description="A replicated key-value store with a write quorum you choose.",
        epilog="Exit codes: 0 done, 1 failed, 2 bad usage or settings, 3 not found, 4 no leader or no quorum (nothing "
        "written), 6 outcome unknown, 7 a check found a violation.",
    )
    parser.add_argument("--version", action="version", version=f"retinue {__version__}")
    parser.add_argument("--completion", choices=SHELLS, help="print the completion script of a shell")
    verbs = parser.add_subparsers(title="verbs", metavar="VERB", dest="verb")
    for group in (local, up, dashboard, keys, info):
        group.register(verbs)
    for verb, (module_name, help_text) in LABORATORY.items():
        laboratory_verb = verbs.add_parser(verb, help=help_text, description=help_text)
        if verb in laboratory:
            module = importlib.import_module(module_name)
            module.add_arguments(laboratory_verb)
            laboratory_verb.set_defaults(run=module.run)
    return parser


def _completion(shell: str) -> str:
    """The script that lets a shell complete every verb and option."""
    import shtab

    parser = build_parser(laboratory=LABORATORY)
    _complete_files(parser)
    return shtab.complete(parser, shell)


def _complete_files(parser: argparse.ArgumentParser) -> None:
    import shtab

    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for verb in action.choices.values():
                _complete_files(verb)
        elif action.metavar in ("FILE", "PATH", "DIR"):
            action.complete = shtab.FILE  # type: ignore[attr-defined]


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command and return its exit code. Wrong usage ends the program with `SystemExit`, as argparse does it."""
    heed_signals()
    output.prepare()
    words = list(sys.argv[1:] if arguments is None else arguments)
    try:
        code = _run(words)
        sys.stdout.flush()
    except BrokenPipeError:
        output.give_up()
        return EXIT_FAILED
    except OSError as error:
        output.give_up()
        output.complain(f"The output cannot be written ({error.strerror}). What the command does was done.")
        return EXIT_FAILED
    return code


def _run(words: list[str]) -> int:
    parsed = argparse.Namespace()
    try:
        parser = build_parser(laboratory=words)
        parsed = parser.parse_args(words)
        if parsed.completion:
            print(_completion(parsed.completion))
            return EXIT_DONE
        if parsed.verb is None:
            parser.print_help()
            return EXIT_DONE
        return int(parsed.run(parsed))
    except RetinueError as error:
        output.tell_error(error, as_json=bool(getattr(parsed, "json", False)))
        return error.exit_code
    except KeyboardInterrupt:
        output.complain("Interrupted.")
        return EXIT_INTERRUPTED
    except Exception as error:
        if isinstance(error, OSError) and error.errno in _OUTPUT_TAKES_NO_MORE:
            raise
        place = traceback.extract_tb(error.__traceback__)[-1]
        output.complain(f"This is a bug in {place.filename}, line {place.lineno}: {error!r}. Please report it.")
        return EXIT_FAILED
