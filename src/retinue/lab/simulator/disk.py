"""An in-memory disk: one node's durable state, for the simulator and the tests of the core.

`commit` is one atomic transaction. The node that uses the disk decides how long a transaction takes, and whether a
crash loses it: it calls `commit` at the time when the transaction becomes durable.
"""

import copy

import msgspec

from retinue.core.entries import Image, Slice
from retinue.core.events import Install, SaveSlice
from retinue.node.storage.memory import MemoryStore


class SimulatedDisk(MemoryStore):
    """The durable state of one node. A wiped disk is a new one, with a new node id."""

    def __init__(self, node_id: str) -> None:
        super().__init__(node_id)
        self.slices: list[Slice] = []
        """The last complete checkpoint, and whatever was saved of later ones."""
        self.covered = 0
        """The version of the last complete checkpoint."""
        self._unfinished = 0
        """The number of slices of the checkpoint in progress."""

    def load(self) -> Image:
        """The state to start a replica from."""
        self._unfinished = 0
        return msgspec.structs.replace(super().load(), slices=[*self.slices], covered=self.covered)

    def save_slice(self, save: SaveSlice) -> None:
        """Store a slice. The last slice of a checkpoint deletes those of earlier checkpoints."""
        self.slices.append(save.slice)
        self._unfinished += 1
        if save.is_last:
            self.slices, self.covered = self.slices[-self._unfinished :], save.version
            self._unfinished = 0

    def install(self, save: Install) -> None:
        """Install a snapshot: it replaces the slices, and the log up to its version."""
        super().install(save)
        self.slices, self.covered, self._unfinished = [*save.slices], save.trusted, 0

    def as_of_now(self) -> SimulatedDisk:
        """A point-in-time copy, for a disk that will lose everything committed from now on."""
        now = copy.copy(self)
        now.epochs, now.log, now.slices = dict(self.epochs), dict(self.log), [*self.slices]
        return now

    def notice_loss(self, node_id: str) -> None:
        """Record in the hard state that this disk has lost durable commits.

        A node that starts on such a disk detects the loss and takes a new id, which is `node_id` here.
        """
        self.hard = self.hard.after_lost_commits(node_id)
