"""Writing the backup of a damaged store, and the report of what is in doubt."""

import gzip
import os
import shlex
from collections.abc import Iterator
from contextlib import nullcontext
from itertools import islice
from pathlib import Path

import msgspec

from retinue.core.entries import CollectionRow, Kind, Row
from retinue.core.keyspace.collection import STREAM
from retinue.core.keyspace.datatypes import Stream
from retinue.core.keyspace.names import DATABASES_FLAG, Names, likely_mark, new_mark
from retinue.core.keyspace.stream_layout import Cursor, id_text
from retinue.core.log import decode_configuration
from retinue.core.origin import supersedes
from retinue.errors import DataDirError
from retinue.node.storage.directory import COPY_NAME
from retinue.node.storage.rows import NEWEST_FORMAT
from retinue.node.storage.watermark import member_count
from retinue.plumbing.clock import wall_ms
from retinue.plumbing.files import replacing
from retinue.server.backup.format import BackupError, Encoder
from retinue.server.backup.reading import check
from retinue.server.backup.salvage.history import ReplayPlan
from retinue.server.backup.salvage.remains import Remains
from retinue.server.backup.salvage.replay import Replay
from retinue.server.backup.saving import GZIP_LEVEL

_CHUNK_ROWS = 4096

DATABASES_FORMAT = 7
"""The number of the store format to which releases up to 0.26 switched when the databases flag was set.

That flag of the configuration allows keys in databases other than 0.
"""


class RewoundGroup(msgspec.Struct, frozen=True):
    """A consumer group that was set back to the start of its stream, and the id at which it was."""

    key: str
    group: str
    last_delivered_id: str


class Salvaged(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a salvage; docs/reference/backup.md explains the fields."""

    keys: int
    cluster_id: str
    nodes: int
    version: int
    lost_versions: list[tuple[int, int]]
    is_end_known: bool
    guessed_rows: int
    keys_in_doubt: list[str]
    keys_in_doubt_at_version: list[str]
    may_lack_keys: bool
    rewound_groups: list[RewoundGroup]


def salvage(data_dir: Path, file: Path, *, with_guesses: bool = False) -> Salvaged:
    """Save what can be read in `data_dir` as the new backup `file`. Raises `DataDirError` and `BackupError`."""
    if os.path.lexists(file):
        raise BackupError(f"{file} exists, and may be a better backup than this one: choose another name.")
    try:
        with replacing(file) as opened:
            remains = _read(data_dir)
            history = ReplayPlan(remains)
            replay = Replay(history, with_guesses=with_guesses)
            names = Names(_mark(remains, history, replay) or new_mark(os.urandom))
            report = _report(history, replay, names)
            is_compressed = file.suffix.lower() == ".gz"
            with gzip.GzipFile("", "wb", GZIP_LEVEL, opened) if is_compressed else nullcontext(opened) as sink:
                sink.writelines(_encoded(report, history.hard.name, replay.rows, names))
            opened.flush()
            check(Path(opened.name))
    except OSError as error:
        raise BackupError(f"{file} cannot be written ({error.strerror}): choose another place.") from None
    return report


def _read(data_dir: Path) -> Remains:
    try:
        remains = Remains(data_dir)
    except OSError as error:
        raise DataDirError(
            f"{error.filename or data_dir} cannot be read ({error.strerror}): run this as its owner, or on a copy of "
            "the files that can be read."
        ) from None
    if remains.format > NEWEST_FORMAT:
        raise DataDirError(f"{data_dir} has store format {remains.format}: use the release that wrote it.")
    if not (remains.entries or remains.slices or remains.damaged_slices):
        advice = "check --data-dir, or restore an earlier backup"
        if (copy := data_dir / COPY_NAME).is_dir():
            advice = f"to read the damaged files that the node has set aside, give --data-dir {shlex.quote(str(copy))}"
        raise DataDirError(f"No row of a store is left in {data_dir}: {advice}.")
    ids = {hard.cluster_id for hard in remains.states if hard.cluster_id}
    if len([each for each in ids if not any(supersedes(other, each) for other in ids)]) > 1:
        raise DataDirError(
            f"The files in {data_dir} belong to different clusters: copy those of one to an empty directory, and "
            "salvage that."
        )
    return remains


def _mark(remains: Remains, history: ReplayPlan, replay: Replay) -> str | None:
    """The cluster's mark: the random prefix of the stored names of keys outside database 0; `None` if it has none.

    The mark is the value of the configuration's databases flag. If that flag may be lost, the mark is inferred from the
    names.
    """
    saved = history.hard.configuration
    entries = [each for each in history.entries if each.kind == Kind.CONFIG and each.version not in history.guessed]
    for configuration in filter(None, [saved, *map(decode_configuration, entries)]):
        if DATABASES_FLAG in configuration.metadata:
            return configuration.metadata[DATABASES_FLAG]
    if remains.format > DATABASES_FORMAT:  # A store can reach a later format without the flag.
        may_be_lost = saved is None or bool(history.lost or history.guessed)
    else:
        may_be_lost = remains.format == DATABASES_FORMAT or (not remains.format and saved is None)
    return likely_mark(replay.rows) if may_be_lost else None


def _report(history: ReplayPlan, replay: Replay, names: Names) -> Salvaged:
    may_lack_end = not history.is_end_known or any(last > history.version for _, last in history.lost)
    return Salvaged(
        keys=len(replay.rows),
        cluster_id=history.hard.cluster_id,
        nodes=member_count(history.hard),
        version=history.version,
        lost_versions=history.lost,
        is_end_known=history.is_end_known,
        guessed_rows=len(history.guessed) + sum(len(each.guessed) for each in history.checkpoints),
        keys_in_doubt=sorted(map(names.describe, replay.in_doubt.union(replay.rows if may_lack_end else ()))),
        keys_in_doubt_at_version=sorted(map(names.describe, replay.in_doubt)),
        may_lack_keys=replay.may_lack_keys or may_lack_end,
        rewound_groups=[_rewound_group(names.describe(key), cursor) for key, cursor in replay.rewound],
    )


def _rewound_group(key: str, cursor: Cursor) -> RewoundGroup:
    return RewoundGroup(key, cursor.group.decode(errors="backslashreplace"), id_text(cursor.last_delivered_id).decode())


def _encoded(report: Salvaged, node: str, rows: dict[str, Row], names: Names) -> Iterator[bytes]:
    encoder, items, now_ms = Encoder(names), iter(rows.items()), wall_ms()
    collections = [row.collection for row in rows.values() if isinstance(row, CollectionRow)]
    yield encoder.header(
        report.cluster_id,
        report.version,
        now_ms,
        node,
        has_collections=bool(collections),
        has_databases=names.needs_databases(rows),
        has_counters=any(each.type == STREAM and Stream(each).has_counters for each in collections),
        nodes=report.nodes,
    )
    while chunk := list(islice(items, _CHUNK_ROWS)):
        yield from encoder.parts(chunk)
    yield encoder.trailer()
