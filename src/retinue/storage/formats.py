"""Which store format some content needs. The layout is the same in all: the number makes older releases refuse it."""

from __future__ import annotations

import re
from collections.abc import Iterable

from retinue.core.collection import HASH
from retinue.core.entries import Configuration, Entry, Kind
from retinue.core.log import decode_configuration
from retinue.core.names import DATABASES_FLAG
from retinue.storage.rows import EXTENDED_FORMAT, FORMAT

COLLECTIONS_FORMAT = 6
"""From the collections flag on, or from a patch that arrives before it."""

DATABASES_FORMAT = 7
"""From the databases flag on."""

SPARING_FLUSH_FORMAT = 8
"""From the first `Kind.SPARING_FLUSH` on. An older release could not replay it."""

GROUPS_FORMAT = NEWEST_FORMAT = 9
"""From the groups flag on."""

ENCODING_FIELD = b'"encoding":'
"""A batch without these bytes has no patch."""

# Exact without decoding the batch: quotes within strings are escaped, and the content of a key is never a number.
_find_patch = re.compile(ENCODING_FIELD + rb"[2-9]").search
_BATCH, _CONFIG, _FLUSH, _SPARING_FLUSH = map(int, (Kind.BATCH, Kind.CONFIG, Kind.FLUSH, Kind.SPARING_FLUSH))


def format_of_configuration(configuration: Configuration) -> int:
    """The oldest format that can hold a configuration."""
    if configuration.allows_groups:
        return GROUPS_FORMAT
    if DATABASES_FLAG in configuration.metadata:
        return DATABASES_FORMAT
    if configuration.allows_collections:
        return COLLECTIONS_FORMAT
    return EXTENDED_FORMAT if configuration.is_extended else FORMAT


def format_of_entries(entries: Iterable[Entry], needed: int = FORMAT) -> int:
    """The oldest format from `needed` on that can hold these entries."""
    for entry in entries:
        if needed < COLLECTIONS_FORMAT and (
            entry.encoding >= HASH or (entry.kind == _BATCH and _find_patch(entry.value))
        ):
            needed = COLLECTIONS_FORMAT
        elif entry.kind == _CONFIG:
            needed = max(needed, format_of_configuration(decode_configuration(entry)))
        elif entry.kind == _FLUSH:
            needed = max(needed, EXTENDED_FORMAT)
        elif entry.kind == _SPARING_FLUSH:
            needed = max(needed, SPARING_FLUSH_FORMAT)
    return needed
