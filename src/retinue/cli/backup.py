"""Subcommands `backup` and `restore`."""

import argparse
import os
import re
import shlex
import sys
from collections.abc import Callable, Mapping
from contextlib import nullcontext, suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from retinue.cli import destination, home, local, local_options, output
from retinue.cli.changes import waiting_for
from retinue.cli.destination import names_local_cluster
from retinue.cli.options import Subparsers, add_home_option, add_subcommand, add_url_option, given_settings
from retinue.cli.progress import key_progress, spinner
from retinue.cluster.home.addresses import new_identity
from retinue.cluster.home.files import NEW_SETTINGS, default_home, named_home
from retinue.cluster.local.cluster import Cluster
from retinue.cluster.local.health import START_TIMEOUT_S
from retinue.cluster.local.state import Application
from retinue.errors import (
    BadRequest,
    ClusterError,
    NoLeader,
    NoQuorum,
    NotLeader,
    NotServing,
    SettingsError,
    Unreachable,
)
from retinue.plumbing.processes import interruptible
from retinue.plumbing.settings import Settings, collect
from retinue.server.backup import reading, saving
from retinue.server.backup.format import Header
from retinue.server.backup.importing.url import PASSWORD_VARIABLES, is_url, parse_url

if TYPE_CHECKING:
    from retinue.server.backup.restoring import Restored, Source

START_KEYS_PER_S = 5000
"""The start timeout of a restored cluster grows by one second for every this many keys or elements.

Its followers already listen while they receive the data, so they do not renew a `StartDeadline`.
"""
_DATA_LIMITS = ("max_data_bytes", "value_limit_bytes")
"""The settings that decide which data fits into a restored cluster.

A restore into a new home takes them as options, because it needs them before the home's retinue.toml can be edited.
"""
_READING = "the end of the backup"


def register(subcommands: Subparsers[argparse.ArgumentParser]) -> None:
    """Add the subcommands `backup` and `restore`."""
    backup = add_subcommand(subcommands, "backup", _backup, "save all keys to a file, and verify it")
    backup.add_argument(
        "file", metavar="FILE", help="JSON lines; compressed if the name ends in .gz; - is standard output"
    )
    mode = backup.add_mutually_exclusive_group()
    mode.add_argument("--check", action="store_true", help="only verify an existing backup; - is standard input")
    mode.add_argument(
        "--stale", action="store_true", help="take what the first node that responds has; needs no leader or quorum"
    )
    add_url_option(backup)
    restore = add_subcommand(
        subcommands, "restore", _restore, "start a new cluster with the data of a backup or a running Redis"
    )
    restore.add_argument(
        "file",
        metavar="FILE",
        help="a backup; - is standard input; redis://HOST or rediss://HOST imports all databases of a Redis or Valkey",
    )
    restore.add_argument(
        "--ignore-changes", action="store_true", help="import a Redis even if its keys change meanwhile"
    )
    restore.add_argument(
        "--skip-unsupported", action="store_true", help="import a Redis without the data that the cluster cannot take"
    )
    restore.add_argument(
        "--for-serve",
        action="store_true",
        help="start nothing: fill the data directory of the leader that `serve` runs with these settings",
    )
    restore.set_defaults(needs_posix=True, node=None)
    add_home_option(restore, may_be_bare=True)
    home.add_node_options(restore)
    local_options.add_cluster_options(restore)


def _file(parsed: argparse.Namespace) -> Path:
    if not parsed.file:
        raise BadRequest("FILE is empty: give a name such as data.jsonl.gz.")
    if re.match(r"\w{2,}:/", parsed.file):  # Any other error message would quote the URL's password.
        raise BadRequest(
            "FILE is a URL: give a name such as data.jsonl.gz. "
            "Give a cluster as --url, and import a Redis with `retinue restore`."
        )
    return Path(parsed.file)


def _backup(parsed: argparse.Namespace) -> int:
    file = _file(parsed)
    is_piped = file == reading.STDIN and not parsed.check
    if is_piped and (parsed.json or sys.stdout.isatty()):
        raise BadRequest("With -, standard output is the backup: send it to a pipe or file, and leave out --json.")
    kept: list[Path] = []
    summary = _check(file) if parsed.check else _save(parsed, file, kept.append)
    header = summary.header
    document = {"file": str(file), "keys": summary.keys, **_header_fields(header)}
    if kept:
        output.warn(f"{file} was a backup of another cluster, and is kept as {kept[0]}.")
        document["kept"] = str(kept[0])
    verdict = "The file is intact." if parsed.check else "Verified." if is_piped else "Read back and verified."
    source = header.label or header.node
    message = f"{_keys(summary.keys)} at version {header.version}, from {source}, as of {_taken(header)}. {verdict}"
    return output.result(parsed, document, lambda: (output.note if is_piped else output.print_line)(message))


def _check(file: Path) -> reading.BackupSummary:
    with key_progress() as stage:
        return reading.check(file, stage("verifying"))


def _save(parsed: argparse.Namespace, file: Path, on_kept: Callable[[Path], None]) -> reading.BackupSummary:
    sink = sys.stdout.buffer  # The progress bar replaces sys.stdout.
    with destination.resolve(parsed).client() as client, key_progress() as stage, interruptible():
        try:
            if file == reading.STDIN:
                return saving.stream(client, sink, stale=parsed.stale, progress=stage("sending"))
            return saving.save(
                client,
                file,
                stale=parsed.stale,
                on_received=stage("receiving"),
                on_verified=stage("verifying"),
                on_kept=on_kept,
            )
        except (NoLeader, NoQuorum, NotLeader, NotServing, Unreachable) as error:
            if parsed.stale or "kept_version" in error.fields:
                raise
            hint = "A backup needs a leader with a quorum. With --stale any node will do, but writes may be missing."
            raise type(error)(f"{error.detail} {hint}", **error.fields) from None


def _restore(parsed: argparse.Namespace) -> int:
    has_node_option = parsed.address or parsed.name or parsed.background or parsed.foreground
    if parsed.for_serve:
        if parsed.home is not None or has_node_option or parsed.follower_count or parsed.unset:
            raise SettingsError("--for-serve takes only the settings of `retinue serve`: leave out the other options.")
        return _restore_for_serve(parsed)
    if parsed.home is not None or has_node_option or (named_home() and not names_local_cluster(parsed)):
        return _restore_home(parsed)
    options = local_options.read_options(parsed, os.environ)
    cluster = _cluster_to_restore(options)
    if is_url(parsed.file):
        restored, document = _import(parsed, cluster.leader_settings, len(cluster.names), cluster.restore)
    else:
        with (
            key_progress() as stage,
            interruptible(),
            waiting_for(f"{_READING}, or for another command in {cluster.data_dir}"),
            reading.open_backup(_file(parsed)) as reader,
        ):
            if options.followers is None and reader.header.nodes == 1:
                with suppress(SettingsError):  # The settings need followers.
                    cluster = _cluster_to_restore(replace(options, followers=0))
            restored, document = cluster.restore(reader, stage("restoring")), {}
    options.note_kept(cluster)
    if default_home().exists():
        place = shlex.quote(str(cluster.data_dir))
        output.note(
            f"This is a local cluster beside this machine's node: `retinue stop --data-dir {place}` ends it. Until "
            "you have deleted that directory, give --home to subcommands that are meant for the node."
        )
    document = _announce(parsed, restored, document)
    timeout_s = START_TIMEOUT_S + (restored.keys + restored.elements) / START_KEYS_PER_S
    with spinner(f"starting {len(cluster.names)} nodes"):
        started = _start(cluster, restored.version, timeout_s)
    return local.show_started(parsed, cluster, started, document)


def _cluster_to_restore(options: local_options.ClusterOptions) -> Cluster:
    """The local cluster into which to restore.

    Unless a port was given, an application that opens the directory later gets ports of its own, because web servers
    often listen on the default port.
    """
    cluster = options.cluster_after(Cluster.load(options.data_dir))
    if options.port is None and cluster.new_application is None:
        cluster.new_application = Application(ports={})
    return cluster


def _import(
    parsed: argparse.Namespace,
    settings: Settings,
    nodes: int,
    restore: Callable[[Source, reading.OnProgress | None], Restored],
) -> tuple[Restored, dict[str, object]]:
    """Restore from a running Redis. Also returns the JSON fields that only an import has."""
    from retinue.server.backup.importing.connection import connect
    from retinue.server.backup.importing.missing import missing_features
    from retinue.server.backup.importing.source import RedisSource  # not at the top: Windows has no store
    from retinue.server.resp.commands import COMMANDS, SUBCOMMANDS

    # The nodes must not inherit the password.
    url = parse_url(parsed.file, {name: os.environ.pop(name, "") for name in PASSWORD_VARIABLES})
    if url.names_database:
        output.note("The URL names a database, but all databases are imported, each under its number.")
    # A terminal shows the progress bar instead.
    reminders = nullcontext() if sys.stderr.isatty() else waiting_for(f"the keys of {url}")
    with key_progress() as stage, interruptible(), reminders, connect(url) as connection:
        source = RedisSource(
            connection,
            settings,
            nodes,
            stage,
            ignores_changes=parsed.ignore_changes,
            skips_unsupported=parsed.skip_unsupported,
        )
        restored = restore(source, stage("copying"))
    commands = {known.full_name for table in (COMMANDS, *SUBCOMMANDS.values()) for known in table.values()}
    warnings = missing_features(source.server, source.hyperloglogs, commands) + source.warnings
    for warning in warnings:
        output.warn(warning)
    return restored, {
        "source": str(url),
        "changed": source.changed,
        "unsupported": source.obstacles.described(),
        "warnings": warnings,
    }


def _announce(parsed: argparse.Namespace, restored: Restored, imported: dict[str, object]) -> dict[str, object]:
    """Print what was restored, and return it as JSON fields."""
    if not parsed.json:
        expired = f" Left out {_keys(restored.expired)} whose TTL has passed." if restored.expired else ""
        verified = f" Verified against {imported['source']}." if imported and not imported["changed"] else ""
        output.print_line(
            f"A new cluster with {_keys(restored.keys)}, as of {_taken(restored.header)}.{expired}{verified}"
        )
    document = {name: getattr(restored, name) for name in ("keys", "expired", "cluster_id", "version")}
    return document | (imported or {"backup": _header_fields(restored.header)})


def _restore_for_serve(parsed: argparse.Namespace) -> int:
    from retinue.cli.role import load_with_role  # not at the top: Windows has no store

    settings = load_with_role(given_settings(parsed), os.environ)
    if settings.role != "leader" or settings.memory:
        raise SettingsError(
            "--for-serve needs the settings of a leader with a data directory: restore there, and start its followers "
            "empty."
        )
    with interruptible():
        document = _announce(parsed, *_fill(parsed, settings, {}))
    message = f"The data is in {settings.data_dir}. Start this node, and its followers with empty data directories."
    return output.result(parsed, document, lambda: output.print_line(message))


def _restore_home(parsed: argparse.Namespace) -> int:
    from retinue.cluster.home import founding  # not at the top: Windows has no store

    others = [
        *given_settings(parsed).keys() - {"port", *_DATA_LIMITS},
        *(name for name in ("follower_count", "unset") if getattr(parsed, name)),
    ]
    if others:
        raise SettingsError(f"{min(others)} is for the local cluster: a home has its settings in retinue.toml.")
    limits, _ = collect({name: getattr(parsed, name) for name in _DATA_LIMITS}, {})
    settings = NEW_SETTINGS | {name: value for name, value in limits.items() if value is not None}
    target = home.home_of(parsed)
    if target.exists() and is_url(parsed.file):
        raise SettingsError(
            f"{target.path} has a node, which an import never overwrites: run `retinue leave` first, or choose another "
            "--home. If an interrupted import has made it, it has all the keys: continue with "
            f"`retinue init --home {shlex.quote(str(target.path))}`."
        )
    if target.exists():
        with waiting_for(_READING), reading.open_backup(file := _file(parsed)) as reader:
            if _origin(reader.header) != target.identity().backup:
                raise SettingsError(
                    f"{target.path} has a node, which a restore never overwrites: run `retinue leave` first, or "
                    "choose another --home."
                )
            if file == reading.STDIN:
                reader.verify()  # Read all input, so that the program that writes to the pipe does not fail.
        output.note("This backup was restored here before. The data stays as it is now, and so does retinue.toml.")
        return home.start(parsed, target, lambda: home.initialized(target))
    identity = new_identity(parsed.name, parsed.address, parsed.port)
    fill = partial(_fill, parsed)
    restored, document = founding.create_home(target, identity, fill, lambda done: _origin(done[0].header), settings)
    document = _announce(parsed, restored, document)

    def invite() -> home.Report:
        fields, lines = home.first_ticket(target)
        return document | fields, lines

    return home.start(parsed, target, invite)


def _fill(
    parsed: argparse.Namespace, settings: Settings, meta: Mapping[str, str]
) -> tuple[Restored, dict[str, object]]:
    from retinue.server.backup.restoring import restore_into  # not at the top: Windows has no store

    nodes, quorum = len(settings.members), settings.write_quorum

    def restore(source: Path | Source, progress: reading.OnProgress | None) -> Restored:
        return restore_into(settings.data_dir, source, nodes=nodes, write_quorum=quorum, progress=progress, meta=meta)

    if is_url(parsed.file):
        return _import(parsed, settings, nodes, restore)
    with key_progress() as stage, waiting_for(_READING):
        return restore(_file(parsed), stage("restoring")), {}


def _origin(header: Header) -> str:
    return f"{header.cluster_id}/{header.version}/{header.taken_ms}"


def _start(cluster: Cluster, version: int, timeout_s: float) -> list[str]:
    """Start the restored cluster, and wait until every node has the data."""
    try:
        started = cluster.start(timeout_s=timeout_s)
        cluster.wait_replicated(version, timeout_s)
    except ClusterError as error:
        start = f"retinue start --data-dir {shlex.quote(str(cluster.data_dir))}"
        raise ClusterError(f"{error.detail} The data is restored: continue with `{start}`.") from None
    return started


def _header_fields(header: Header) -> dict[str, object]:
    return {name: getattr(header, name) for name in ("cluster_id", "version", "taken_ms", "node")}


def _keys(count: int) -> str:
    return f"{count} key{'' if count == 1 else 's'}"


def _taken(header: Header) -> str:
    return f"{datetime.fromtimestamp(header.taken_ms / 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"
