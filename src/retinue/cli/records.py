"""`retinue export` and `retinue load`: keys as JSON Lines, out of and into a running cluster."""

import argparse
import json
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import IO

from retinue.cli import output
from retinue.cli.exporting import Export, exported
from retinue.cli.keys import add_db_option, retrying_client
from retinue.cli.loading import Loader, count_checked
from retinue.cli.options import Subparsers, add_subcommand, add_url_option
from retinue.cli.progress import key_progress
from retinue.cli.record_files import FAILED_EXPORT, PARTIAL_EXPORT, error_line, open_records
from retinue.client.records import TIMEOUT_S, RecordsClient
from retinue.errors import EXIT_DONE, RetinueError
from retinue.plumbing.processes import interruptible


def register(subcommands: Subparsers[argparse.ArgumentParser]) -> None:
    """Add the subcommands `export` and `load`."""
    export = add_subcommand(
        subcommands, "export", _export, "print keys with their values and TTLs as JSON Lines", with_json=False
    )
    export.add_argument("prefix", metavar="PREFIX", nargs="?", default="", help="only keys with this prefix")
    load = add_subcommand(subcommands, "load", _load, "write the keys of a file in JSON Lines, as export prints them")
    load.add_argument(
        "file",
        metavar="FILE",
        help='lines such as {"key": "color", "value": "blue", "ttl": 60}; - is standard input',
    )
    for parser in (export, load):
        add_db_option(parser)
        add_url_option(parser)


@contextmanager
def _records_client(parsed: argparse.Namespace) -> Iterator[RecordsClient]:
    with retrying_client(parsed, TIMEOUT_S) as client:
        yield RecordsClient(client)


def _export(parsed: argparse.Namespace) -> int:
    sink = sys.stdout.buffer
    try:
        with interruptible(), _records_client(parsed) as client, ExitStack() as kept:
            with key_progress() as stage:
                export = kept.enter_context(exported(client, parsed.prefix, stage("exporting")))
            _print_records(export, sink)
    except BaseException:
        _mark_incomplete(sink, FAILED_EXPORT)
        raise
    for sentence in export.left_out.values():
        output.warn(sentence)
    if export.version is not None:
        output.note(f"The export shows version {export.version}.")
    if export.other_databases:
        output.warn(_other_databases(export.other_databases, parsed.db))
    if export.left_out:
        _mark_incomplete(sink, PARTIAL_EXPORT)
        raise RetinueError("The export lacks the keys above, and has all others. `retinue backup` saves every key.")
    return EXIT_DONE


def _other_databases(numbers: list[int], db: int) -> str:
    """The sentence on the databases that an export of database `db` has left out."""
    *first, last = map(str, numbers)
    others = f"databases {', '.join(first)} and {last}" if first else f"database {last}"
    return (
        f"The export has only database {db}, and leaves out the keys of {others}: export and load each database with "
        "its own --db, or save all of them with `retinue backup`."
    )


def _mark_incomplete(sink: IO[bytes], reason: str) -> None:
    """End an export with an error line, so that `retinue load` does not mistake the export for a complete one."""
    if not sink.isatty():
        with suppress(OSError):
            sink.write(error_line(reason))


def _print_records(export: Export, sink: IO[bytes]) -> None:
    if not sink.isatty():
        sink.writelines(chunk + b"\n" for chunk in export.chunks())
        return
    for chunk in export.chunks():
        for line in chunk.splitlines():
            print(output.safe_json(json.loads(line), indent=None))


def _load(parsed: argparse.Namespace) -> int:
    # The progress bar appears only after a pipe has been read, because an export that feeds the pipe shows a bar too.
    with interruptible(), open_records(parsed.file) as file, _records_client(parsed) as client:
        loader = Loader(client)
        try:
            with key_progress() as stage:
                limits = client.load([])
                total = count_checked(file, limits, stage("checking"))
                loader.send(file, limits, total, stage("loading"))
        except KeyboardInterrupt:
            output.warn(_extent(loader))
            raise
        except RetinueError as error:
            raise _stopped(error, loader) from None
    message = f"Loaded {loader.records:,} record{'' if loader.records == 1 else 's'}."
    if loader.expired:
        message += f" {loader.expired:,} of them had expired, and left no key."
    document = {"records": loader.records, "expired": loader.expired}
    return output.result(parsed, document, lambda: output.print_line(message))


def _stopped(error: RetinueError, loader: Loader) -> RetinueError:
    """The error to raise for a failed load, with a description of how far the load got.

    The error of one batch may claim that nothing was written, so its type is kept only if no batch was sent.
    """
    if not loader.sent_line:
        return type(error)(f"{error.detail} {_extent(loader)}", **error.fields)
    return RetinueError(f"A batch has failed. {error.detail} {_extent(loader)}", loaded_line=loader.loaded_line)


def _extent(loader: Loader) -> str:
    """Sentences on how far a load got."""
    if not loader.sent_line:
        return "Nothing was loaded."
    if loader.loaded_line:
        extent = f"Lines 1 to {loader.loaded_line:,} are loaded, and later ones up to {loader.sent_line:,} may be."
    else:
        extent = f"Some of lines 1 to {loader.sent_line:,} may be loaded."
    return f"{extent} It is safe to repeat the whole load."
