"""Loading a large snapshot in slices. The old table is freed first, so reads are refused meanwhile."""

from collections.abc import Generator
from typing import Any, NoReturn

import msgspec

from retinue.core.events import LoadSnapshot, Received
from retinue.core.keyspace.table import Table
from retinue.core.log import LoadedState, Log
from retinue.core.request_ids import KeptIds
from retinue.errors import NotServing


class LoadingTable(Table):
    """Stands in for the table while a snapshot is loaded. It raises `NotServing` instead of appearing empty."""

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        raise NotServing("This node is loading a snapshot: use another node, or retry shortly.")

    find = key_pages = page = sort = snapshot = apply = _refuse


def load_snapshot(log: Log, effect: LoadSnapshot) -> Generator[None, None, Received]:
    """The task that loads a snapshot. The core must get no other event before the one that this returns."""
    old, log.rows, log.kept = log.rows, LoadingTable(), KeptIds()
    yield from old.release()
    del old
    state = LoadedState(effect.snapshot.slices, log.garbage)
    yield from state.load()
    return Received(effect.sender, msgspec.structs.replace(effect.snapshot, slices=state))
