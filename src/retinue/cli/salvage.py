"""`retinue salvage`: find the damaged store, report what was saved, and print the steps to a running node."""

import argparse
import itertools
import os
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from retinue.cli import destination, output
from retinue.cli.options import Subparsers, add_home_option, add_subcommand, option_value
from retinue.cli.progress import spinner
from retinue.cluster.home.files import Home
from retinue.cluster.local.cluster import Cluster
from retinue.cluster.local.lookup import data_dir_from
from retinue.errors import BadRequest, DataDirError, RetinueError
from retinue.plumbing.parsing import path
from retinue.plumbing.ports import free_ports
from retinue.plumbing.processes import interruptible

if TYPE_CHECKING:
    from retinue.server.backup.salvage.saving import Salvaged

SHOWN_ITEMS = 20
_STORE_FILES = "retinue.db*"


def register(subcommands: Subparsers[argparse.ArgumentParser]) -> None:
    """Add the subcommand `salvage`."""
    parser = add_subcommand(subcommands, "salvage", _salvage, "save what can be read of a damaged store as a backup")
    parser.set_defaults(needs_posix=True)
    parser.add_argument("file", metavar="FILE", help="a new file; compressed if the name ends in .gz")
    parser.add_argument(
        "--data-dir",
        metavar="DIR",
        help="the directory with retinue.db (default: DATA_DIR, else that of this machine's node, else .retinue)",
    )
    parser.add_argument(
        "--guess", action="store_true", help="also save rows that have one wrong byte, corrected by their checksums"
    )
    add_home_option(parser)


def _salvage(parsed: argparse.Namespace) -> int:
    from retinue.server.backup.salvage.saving import salvage  # not at the top: Windows has no store

    if parsed.file in ("", "-"):
        raise BadRequest("FILE must name a new file, such as salvaged.jsonl.gz.")
    store, file = _store(parsed), Path(parsed.file).absolute()
    owner, steps = _next_steps(store, file)
    for directory in (store, owner):
        if Path(os.path.realpath(file)).is_relative_to(os.path.realpath(directory)):
            raise BadRequest(f"{file} is within {directory}, which must stay as it is: choose a place outside it.")
    with spinner(f"reading {store}"), interruptible():
        report = salvage(store, file, with_guesses=parsed.guess)
    lines = [
        f"Saved {report.keys} key{'' if report.keys == 1 else 's'} at version {report.version} in {file}.",
        f"Nothing in {store} was changed.",
        *_findings(report),
        *_alternatives(report, store, has_guessed=parsed.guess),
        "To go on with this backup, as a new cluster:",
        *(f"  {number}. {step}" for number, step in enumerate(steps, 1)),
    ]
    document = {"file": str(file), "data_dir": str(store), **msgspec.to_builtins(report), "next_steps": steps}
    return output.result(parsed, document, lambda: output.print_line("\n".join(lines)))


def _store(parsed: argparse.Namespace) -> Path:
    """The directory of the store to salvage: the given directory, or its only subdirectory that has a store."""
    from retinue.server.backup.restoring import has_data  # not at the top: Windows has no store

    home = None if parsed.data_dir else destination.chosen_home(parsed, has_local_cluster=False)
    given = str(home.data_dir if home else parsed.data_dir or data_dir_from(os.environ))
    directory = Path(os.path.normpath(option_value("--data-dir", given, path).absolute()))
    if not os.access(directory, os.R_OK | os.X_OK):
        raise DataDirError(
            f"{directory} is no directory that this user can read: give --data-dir, or run as its owner."
        )
    stores = [directory] if has_data(directory) else _stores_below(directory)
    if len(stores) > 1:
        raise BadRequest(f"{directory} has several stores: give one of {_listed(stores)} as --data-dir.")
    if stores and stores[0] != directory and _is_copy(stores[0]):
        raise DataDirError(
            f"The store in {directory} is gone, and only the files of an earlier damage are left: restore a backup, "
            f"or if that is older, give --data-dir {shlex.quote(str(stores[0]))}."
        )
    return stores[0] if stores else directory


def _is_copy(store: Path) -> bool:
    """Whether `store` is the subdirectory of a data directory in which a node has set damaged files aside."""
    from retinue.node.storage.directory import COPY_NAME, LOCK_NAME  # not at the top: Windows has no store

    return store.name == COPY_NAME and (store.parent / LOCK_NAME).exists()


def _stores_below(directory: Path) -> list[Path]:
    return sorted({file.parent for file in directory.glob(f"*/{_STORE_FILES}")})


def _findings(report: Salvaged) -> Iterator[str]:
    if report.lost_versions:
        runs = [str(first) if first == last else f"{first} to {last}" for first, last in report.lost_versions]
        yield f"These versions are lost, wholly or in part, and may have written any key: {_listed(runs)}."
    if not report.is_end_known:
        yield f"No file shows that version {report.version} was the last, and a later one may have written any key."
    keys = _listed([repr(key) for key in report.keys_in_doubt_at_version])
    if report.keys_in_doubt != report.keys_in_doubt_at_version:
        exceptions = f", except perhaps {keys}" if keys else ""
        yield f"So all keys are in doubt. They have the values that they had at version {report.version}{exceptions}."
    elif keys:
        yield f"These keys are in doubt, and may be outdated, incomplete or missing: {keys}."
        yield "Any other key in the backup has its right value."
    else:
        yield "No key in the backup is in doubt."
    if report.may_lack_keys:
        yield "Keys whose names are lost may be missing."
    if report.rewound_groups:
        groups = [
            f"{each.group!r} of {each.key!r} (it was at {each.last_delivered_id})" for each in report.rewound_groups
        ]
        yield f"So that no job is skipped, these consumer groups will read their whole stream again: {_listed(groups)}."


def _alternatives(report: Salvaged, store: Path, *, has_guessed: bool) -> Iterator[str]:
    if report.keys_in_doubt and report.guessed_rows and not has_guessed:
        yield "A row with one wrong byte was left out. With --guess it is corrected by its checksum, and saved too."
    if _is_copy(store):
        yield "The node set these files aside when it found damage, so they lack any write that it has taken since."
    for other in _stores_below(store):
        yield (
            "The files that were set aside at an earlier damage lack every write since then, but may have more of the "
            f"writes before it: try --data-dir {shlex.quote(str(other))}."
        )
    if report.nodes > 1:
        yield (
            f"This is what one of {report.nodes} members had. Prefer a cure of `retinue doctor` that loses nothing, "
            f"or a member whose `retinue status` shows version {report.version} or later. Otherwise stop them all."
        )


def _next_steps(store: Path, file: Path) -> tuple[Path, list[str]]:
    """Return the directory of the home, local cluster or node that has this store, and the steps to replace it."""
    for directory in store.parents[:2]:  # The store may be a copy within a data directory.
        with suppress(RetinueError):
            identity = Home(directory).identity()
            options = "--name", identity.name, "--address", identity.address, "--port", identity.port
            stop = f"Stop the node and set its home aside: {_command('leave', '--force', '--home', directory)}"
            start = f"Start the new node: {_command('restore', file, '--home', directory, *options)}"
            # A new node in a home that was set aside could be mistaken for a leftover, and deleted.
            if ".aside-" in directory.name:
                stop = "This home was set aside. If a new one has taken its place, back that up and let it leave."
                start = f"Start the new node, adding your --home if any: {_command('restore', file, *options)}"
            return directory, [
                stop,
                start,
                "Repeat your changes to retinue.toml, give the clients new tokens, and let other machines join anew.",
            ]
        with suppress(RetinueError):
            if (cluster := Cluster.load(directory)) is not None:
                size = "--follower-count", len(cluster.names) - 1, "--port", cluster.ports[0]
                return directory, [
                    f"Stop the cluster: {_command('stop', '--data-dir', directory)}",
                    f"Set it aside: {_command(directory, _unused(directory, 'damaged'), program='mv')}",
                    f"Start anew, adding your settings: {_command('restore', file, '--data-dir', directory, *size)}",
                ]
    data_dir = store.parent if _is_copy(store) or any(store.parent.glob(_STORE_FILES)) else store
    new = _unused(data_dir if os.access(data_dir.parent, os.W_OK) else file.parent / "data", "restored")
    restore = _command("restore", file, "--data-dir", new, "--follower-count", 0, "--port", free_ports(1)[0])
    return data_dir, [
        "Stop the damaged node, if it runs.",
        f"Restore the backup, on a spare port: {restore}",
        f"Stop that node: {_command('stop', '--data-dir', new)}",
        f"Start it as a single node, with your other settings: {_command('serve', '--data-dir', new / 'leader')}",
    ]


def _unused(directory: Path, suffix: str) -> Path:
    numbers = itertools.chain([""], (f"-{number}" for number in itertools.count(2)))
    return next(each for number in numbers if not os.path.lexists(each := Path(f"{directory}.{suffix}{number}")))


def _command(*words: object, program: str = "retinue") -> str:
    return f"`{shlex.join([program, *map(str, words)])}`"


def _listed(items: Sequence[object]) -> str:
    more = f" and {len(items) - SHOWN_ITEMS} more, which --json lists" if len(items) > SHOWN_ITEMS else ""
    return ", ".join(map(str, items[:SHOWN_ITEMS])) + more
