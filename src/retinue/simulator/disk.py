"""A disk in memory: what is durable on one node, in the simulator and in the tests of the core.

`commit` is one atomic transaction. The node that uses the disk decides how long a transaction takes, and whether it is
lost in a crash: it calls `commit` at the moment from which the transaction is durable.
"""

from __future__ import annotations

import copy

import msgspec

from retinue.core.entries import Image, Slice
from retinue.core.events import Install, SaveSlice, SendRange
from retinue.core.messages import Append, Fetched
from retinue.storage.memory import MemoryStore


class SimulatedDisk(MemoryStore):
    """The durable state of one node. A wiped disk is a new one, with a new node id.

    `slices`: the last complete checkpoint, which has the state at version `covered`, and all that was saved of later
    ones. `_unfinished` counts the slices of the checkpoint that is being written.
    """

    def __init__(self, node_id: str) -> None:
        super().__init__(node_id)
        self.slices: list[Slice] = []
        self.covered = 0
        self._unfinished = 0

    def load(self) -> Image:
        """The state to start a replica from."""
        self._unfinished = 0
        return msgspec.structs.replace(super().load(), slices=[*self.slices], covered=self.covered)

    def save_slice(self, save: SaveSlice) -> None:
        """Keep a slice; the last one of a checkpoint replaces all before the checkpoint."""
        self.slices.append(save.slice)
        self._unfinished += 1
        if save.is_last:
            self.slices, self.covered = self.slices[-self._unfinished :], save.version
            self._unfinished = 0

    def install(self, save: Install) -> None:
        """Replace everything up to the snapshot."""
        super().install(save)
        self.slices, self.covered, self._unfinished = [*save.slices], save.trusted, 0

    def as_of_now(self) -> SimulatedDisk:
        """A copy, for a disk that will lose what is committed from now on."""
        now = copy.copy(self)
        now.epochs, now.log, now.slices = dict(self.epochs), dict(self.log), [*self.slices]
        return now

    def notice_loss(self, node_id: str) -> None:
        """Durable commits are gone. The node that starts on this disk notices it, and takes a new id."""
        self.hard = self.hard.after_lost_commits(node_id)

    def range_response(self, effect: SendRange, max_bytes: int) -> Append | Fetched:
        """The message that `effect` asks for: its versions without a gap, up to `max_bytes` but at least one."""
        found = self.read_range(effect.after, effect.upto, max_bytes)
        if effect.fetched:
            return Fetched(effect.epoch, effect.after, found)
        return Append(effect.epoch, effect.start, effect.commit, found)
