"""Replicating scripts: the leader keeps the internal strings of scripts equal to its cache (`resp/execution/`).

A script that a writer loads or runs is saved before its reply. All else follows within a second: the scripts of
readers, evictions, and what a flush has deleted.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from retinue.core.entries import Content
from retinue.core.events import Outcome, Result
from retinue.core.names import SCRIPTS_PREFIX
from retinue.links.handshake import CIRCUITS_PROTOCOL
from retinue.node.writes.batch import PIPELINE_BYTES, State, internal_content
from retinue.node.writes.commands import Lane, Writes
from retinue.node.writes.queue import WriteQueue

SCRIPT_BYTES = 16 << 20
"""A larger script is not replicated."""


class SaveScripts:
    """A command that makes these writes. No limit on data refuses it."""

    reads = needs_confirmation = False
    keys = ()
    commit_reply = None

    def __init__(self, writes: Callable[[], Writes], finish: Callable[[Result], None]) -> None:
        self._writes, self.finish = writes, finish

    def run(self, state: State) -> Writes:
        """Add the writes to the entry."""
        state.internal_writes = self._writes()
        return ()


class SavedScripts:
    """The scripts in the state of one node."""

    def __init__(self, queue: WriteQueue) -> None:
        self.is_outdated = False
        """The cache has lost scripts since the last comparison."""
        self._queue, self._replica, self._log = queue, queue.replica, queue.replica.log
        self._epoch = 0
        self._is_submitted = False

    @property
    def can_save(self) -> bool:
        """Whether this node can commit a script now."""
        leadership = self._replica.leadership
        is_able = leadership is not None and leadership.recovered and leadership.able
        return is_able and self._queue.host.members_speak(CIRCUITS_PROTOCOL) is not False

    def find(self, sha: bytes) -> bytes | None:
        """A script that the cache lacks. Once a leader has inherited them, only its cache counts."""
        if self._replica.serving and self._epoch == self._replica.epoch:
            return None
        row = self._log.rows.find(SCRIPTS_PREFIX + sha.decode("latin-1"))
        return None if row is None else row.value

    def inherit(self) -> dict[bytes, bytes]:
        """All saved scripts by SHA-1, if this node has become the leader since the last call."""
        if not self._replica.serving or self._epoch == self._replica.epoch:
            return {}
        self._epoch = self._replica.epoch
        rows = self._log.rows.internal_rows(SCRIPTS_PREFIX)
        return {name.removeprefix(SCRIPTS_PREFIX).encode(): row.value for name, row in rows.items()}

    def writes_for(self, sha: bytes, source: bytes) -> Writes:
        """The write that saves a script, if it needs one."""
        name = SCRIPTS_PREFIX + sha.decode()
        if name in self._log.rows.internal_strings or len(source) > SCRIPT_BYTES or not self.can_save:
            return ()
        return [(name, internal_content(source))]

    def follow(self, sources: Mapping[bytes, bytes]) -> None:
        """Begin to save what the state lacks of the cache, and to delete what it has beyond."""
        if self._is_submitted or not (sources or self.is_outdated) or not self.can_save:
            return
        if self.is_outdated or self._log.rows.prefix_counts.get(SCRIPTS_PREFIX, 0) != len(sources):
            self._is_submitted = True
            command = SaveScripts(lambda: self._difference(sources), self._finish)
            self._queue.submit(Lane(is_internal=True), command, is_limited=False)

    def _difference(self, sources: Mapping[bytes, bytes]) -> Writes:
        saved, self.is_outdated, size_bytes = self._log.rows.internal_rows(SCRIPTS_PREFIX), False, 0
        writes: list[tuple[str, Content]] = [
            (name, None) for name in saved if name.removeprefix(SCRIPTS_PREFIX).encode() not in sources
        ]
        for sha, source in sources.items():
            if size_bytes < PIPELINE_BYTES and (missing := self.writes_for(sha, source)):
                writes += missing
                size_bytes += len(source)
        return writes

    def _finish(self, result: Result) -> None:
        self._is_submitted = False
        self.is_outdated |= result.outcome is not Outcome.COMMITTED
