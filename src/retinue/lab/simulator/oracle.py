"""The oracle: invariants of a simulated run, checked continuously by an observer that sees all disks.

* A node never retracts a promise or its trusted prefix, as long as it keeps its disk.
* Whatever is trusted, acknowledged or read as committed has been durable on `W` nodes in one epoch.
* No version has two different committed entries.
* A version is acknowledged only for the requests of its entry, and a request for one version only.
* Every conditional write that was committed met its condition.
* Every node keeps the chosen request id of each write that it trusts.

Violations are collected, not raised, so that the run continues and the history is checked too. A run ends early only
if an assertion in the core fails, or a node's memory breaks one of the `invariants`.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from retinue.core.entries import Configuration, Entry, HardState, Kind, Row
from retinue.core.events import Install, Outcome, Result, Save, SaveEntries
from retinue.core.keyspace.collection import HASH
from retinue.core.log import Log, decode_configuration
from retinue.core.membership import lacks
from retinue.core.quorum import replicas_needed
from retinue.core.request_ids import is_automatic
from retinue.core.standing import ExclusionReason
from retinue.lab.histories.checks import Violation
from retinue.lab.histories.history import PRESENT
from retinue.lab.simulator.disk import SimulatedDisk

_MOST_VIOLATIONS = 20


class BrokenPromise(Exception):
    """The error for a broken invariant of the core, after which the simulated run cannot continue."""

    def __init__(self, check: str, detail: str) -> None:
        super().__init__(f"{check}: {detail}")
        self.violation = Violation(check, detail)


class Oracle:
    """The invariant checker of one run."""

    def __init__(self, members: Sequence[str], write_quorum: int) -> None:
        self.ambiguous = False
        """Whether the oracle may count replicas of an entry that the nodes did not count.

        That is so if the write quorum changes in this run, or disks are replaced. Several entries of a version may then
        seem to have enough replicas.
        """
        self.bits = {name: 1 << index for index, name in enumerate(members)}
        self.replicas = replicas_needed(write_quorum)
        """How many nodes must hold an entry, by the smallest write quorum of the run."""
        self.violations: list[Violation] = []
        self.conditions: dict[str, tuple[tuple[str, int], ...]] = {}
        """By request id, the keys on which a write depends and their required versions. Clients fill this in.

        `PRESENT` and `ABSENT` mean the same as in `Operation.expected`.
        """
        self.decided: dict[int, Entry] = {}
        self.acknowledged: dict[int, str] = {}
        self.version_of: dict[str, int] = {}
        self.verdicts: dict[str, ExclusionReason] = {}
        """For each node that has shut itself out of the cluster, its last reason."""
        self._accepts: dict[int, dict[int, tuple[int, Entry]]] = defaultdict(dict)
        self._hard: dict[str, HardState] = {}
        self._leaders: dict[int, str] = {}

    def report(self, check: str, detail: str) -> None:
        """Record a violation."""
        if len(self.violations) < _MOST_VIOLATIONS:
            self.violations.append(Violation(check, detail))

    # --- node events ---

    def leads(self, name: str, epoch: int) -> None:
        """Record that a node leads in an epoch, and check that no other does."""
        leader = self._leaders.get(epoch)
        if leader is None:
            self._leaders[epoch] = name
        elif leader != name:
            self.report("one leader per epoch", f"{name} and {leader} in epoch {epoch}")

    @property
    def last_epoch(self) -> int:
        """The highest epoch that has had a leader."""
        return max(self._leaders, default=0)

    @property
    def take_overs(self) -> int:
        """The number of completed take-overs."""
        return len(self._leaders)

    def committed(self, name: str, saves: Sequence[Save], disk: SimulatedDisk) -> None:
        """Check a transaction that has become durable on a node."""
        bit = self.bits[name]
        for save in saves:
            if isinstance(save, SaveEntries):
                for entry in save.entries:
                    if not entry.epoch:
                        continue  # a provisional entry
                    accepts = self._accepts[entry.version]
                    held, _ = accepts.get(entry.epoch, (0, entry))
                    accepts[entry.epoch] = (held | bit, entry)
            elif isinstance(save, Install):
                for part in save.slices:
                    for key, state in part.rows.items():
                        if state.encoding < HASH:  # `collection_checks.py` checks the others.
                            self.shown(name, key, state, "snapshot")
        before = self._hard[name]
        if disk.hard is not before:
            self.holds(name, disk.hard)
            for version in range(before.trusted + 1, disk.hard.trusted + 1):
                row = disk.log.get(version)
                if row is not None and version > disk.hard.floor:
                    self._decide(version, f"{name} trusts", partial(_same_content, row))
                    self._compare(row, f"{name} trusts")

    def shut_out(self, name: str, verdict: ExclusionReason, *, is_astray: bool) -> None:
        """Check that a node was right to shut itself out of the cluster, for the reason `verdict`."""
        self.verdicts[name] = verdict
        if verdict is ExclusionReason.REMOVED:
            entries = [entry for accepts in self._accepts.values() for _, entry in accepts.values()]
            is_right = any(lacks(decode_configuration(entry), name) for entry in entries if entry.kind == Kind.CONFIG)
        else:
            is_right = verdict is ExclusionReason.SECOND_CLUSTER and is_astray
        if not is_right:
            self.report("no member is shut out", f"{name}: {verdict}")

    def forget(self, name: str) -> None:
        """Forget a node's last hard state, so that the next one may be older: its disk is set back to a snapshot."""
        del self._hard[name]

    def holds(self, name: str, hard: HardState) -> None:
        """Check a node's hard state, at its start or after a transaction."""
        before = self._hard.get(name)
        if before is not None and before.node_id == hard.node_id:
            if hard.promised < before.promised:
                self.report("a promise is kept", f"{name} went from epoch {before.promised} to {hard.promised}")
            if hard.trusted < before.trusted:
                self.report("trust is final", f"{name} went from version {before.trusted} to {hard.trusted}")
        self._hard[name] = hard

    # --- decided entries ---

    def _decide(self, version: int, who: str, fits: Callable[[Entry], bool]) -> Entry | None:
        """The committed entry of a version. The oracle fixes it when a node first treats the version as committed.

        The entry must have been on enough nodes in one epoch. If that seems true of several entries, the first one is
        chosen that `fits` what this node takes to be committed.
        """
        decided = self.decided.get(version)
        if decided is not None:
            return decided
        enough = [entry for held, entry in self._accepts[version].values() if held.bit_count() >= self.replicas]
        if self.ambiguous and len(enough) > 1:
            enough = [entry for entry in enough if fits(entry)] or enough
            # Two attempts of one request may get the same version in two epochs, and differ only in their stamps.
            enough = [entry for entry in enough if not any(_is_stamped_anew(entry, other) for other in enough)]
        if not enough:
            self.report("enough copies", f"{who} version {version}, never on {self.replicas} nodes in one epoch")
            return None
        self.decided[version] = enough[0]
        for other in enough[1:]:
            self._compare(other, "another epoch committed")
        return enough[0]

    def history(self, log: Mapping[int, Entry], trusted: int) -> list[Entry]:
        """The entries up to `trusted`: those in a leader's final log, and those that it has compacted."""
        versions = range(1, trusted + 1)
        found = (log.get(each) or self._decide(each, "the leader trusts", lambda _: True) for each in versions)
        return [entry for entry in found if entry is not None]

    def _compare(self, entry: Entry, who: str) -> None:
        decided = self.decided.get(entry.version)
        if decided is None or decided is entry or _same_content(decided, entry):
            return
        self.report("one entry per version", f"{who} {entry}, decided was {decided}")

    # --- results returned to clients ---

    def on_result(self, name: str, request_id: str, result: Result) -> None:
        """Check the result that a node returned for a write."""
        if len(dict(result.acked_by)) < len(result.acked_by):
            self.report("each follower counts once", f"{name}: {request_id} by {result.acked_by}")
        if result.outcome is not Outcome.COMMITTED:
            return
        version = result.version
        decided = self._decide(version, f"{name} acknowledges", lambda entry: request_id in entry.request_ids())
        if decided is None:
            return
        if request_id not in decided.request_ids():
            self.report("acknowledged what is decided", f"{name}: {request_id} at {version}, which is {decided}")
        if self.acknowledged.setdefault(version, request_id) not in {request_id, *decided.request_ids()}:
            self.report("one request per version", f"{version}: {self.acknowledged[version]} and {request_id}")
        if self.version_of.setdefault(request_id, version) != version:
            self.report("one version per request", f"{request_id}: {self.version_of[request_id]} and {version}")

    def shown(self, name: str, key: str, row: Row | None, level: str) -> None:
        """Check a row that a node returned as committed."""
        if row is None:
            return
        decided = self._decide(row.version, f"{name} shows by a {level} read", lambda entry: _shows(entry, key, row))
        if decided is not None and not _shows(decided, key, row):
            self.report(
                "reads show what is decided", f"{name}: {level} read of {key} gave {row}, decided was {decided}"
            )

    def replay(self) -> None:
        """At the end, check that no request is decided twice, and that every conditional write met its conditions.

        The second check stops at the first version whose entry is unknown.
        """
        first_versions: dict[str, int] = {}
        for version, decided in sorted(self.decided.items()):
            for request_id in filter(str.isascii, decided.request_ids()):
                if (first := first_versions.setdefault(request_id, version)) != version:
                    self.report("one version per request", f"{request_id}: {first} and {version}")
        state: dict[str, int] = {}
        for version in range(1, max(self.decided, default=0) + 1):
            entry = self.decided.get(version)
            if entry is None:
                return
            for key, expected in self.conditions.get(next(iter(entry.request_ids()), ""), ()):
                current = state.get(key, 0)
                if expected != (PRESENT if expected == PRESENT and current else current):
                    detail = f"version {version} ({entry.request_id}) wanted {key} at {expected}, it was at {current}"
                    self.report("conditions hold", detail)
            for key, row in entry.rows().items():
                state[key] = 0 if row.deleted else version

    def check_kept(self, name: str, log: Log) -> None:
        """At the end, check that a node keeps each chosen request id that it trusts, with the version of its write."""
        for version, entry in self.decided.items():
            for request_id in filter(str.isascii, entry.request_ids() if version <= log.trusted else ()):
                kept = log.kept.find(request_id)
                if not is_automatic(request_id) and (kept is None or kept.version != version):
                    self.report("chosen ids are kept", f"{name} has {kept} for {request_id} of version {version}")

    def check_rosters(self, configuration: Configuration, founders: Sequence[str]) -> None:
        """At the end of a run, check that `W` members accepted each committed version in one epoch.

        Only the members of the roster that was in force before that version count.
        """
        for version in range(1, len(self.decided) + 1 if len(founders) < len(self.bits) else 0):
            if (entry := self.decided.get(version)) is None:
                return
            members = sum(self.bits[name] for name in configuration.roster or founders)
            counts = [(held & members).bit_count() for held, _ in self._accepts[version].values()]
            if max(counts) < replicas_needed(configuration.write_quorum):
                self.report("enough members", f"version {version} was on {max(counts)} members of {configuration}")
            if entry.kind == Kind.CONFIG:
                configuration = decode_configuration(entry)


def _shows(entry: Entry, key: str, row: Row) -> bool:
    new = entry.rows().get(key)
    return new is not None and (row.deleted or new.value == row.value)


def _is_stamped_anew(entry: Entry, other: Entry) -> bool:
    """Whether `other` is of a later epoch, and is the same write, whose request ids have another time."""
    is_later = other.epoch > entry.epoch and other.request_id != entry.request_id
    is_same_write = (other.kind, other.key, other.value) == (entry.kind, entry.key, entry.value)
    return is_later and is_same_write and other.request_ids() == entry.request_ids()


def _same_content(one: Entry, other: Entry) -> bool:
    if (one.kind, one.key, one.request_id) != (other.kind, other.key, other.request_id):
        return False
    return (one.value, one.encoding, one.expires_ms) == (other.value, other.encoding, other.expires_ms)
