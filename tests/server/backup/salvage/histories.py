"""Seeded histories for the salvage: the commits of one node, and the keys that they leave."""

import random
from collections.abc import Sequence

from retinue.core.compaction import Compaction
from retinue.core.entries import Change, Configuration, HardState, Image, Kind, merge_changes
from retinue.core.events import Save, SaveEntries, SaveEpoch, SaveState
from retinue.core.keyspace.collection import HASH, LIST, SET, STREAM, ZSET, encode_patch
from retinue.core.keyspace.names import POP_RECEIPTS_NAME
from retinue.core.keyspace.stream_layout import LAST_ID, encode_words, id_field
from retinue.core.log import Log
from retinue.lab.simulator.collection_model import Value, value_of
from retinue.lab.simulator.disk import SimulatedDisk
from retinue.lab.simulator.simulation import Simulation
from retinue.server.backup.untrusted import taken_over

FAR_MS = 1 << 45

Commits = list[Sequence[Save]]


class SingleNode:
    """Random writes of all kinds, with the real compaction. The model of the keys is plain dictionaries."""

    def __init__(self, rng: random.Random) -> None:
        self.rng, self.key_count = rng, rng.choice((10, 100, 1000))
        self.keys: dict[str, Value] = {}
        self.written: set[tuple[str, object]] = set()
        """Each key with every string and element that it has had."""
        self.commits: Commits = []
        self._fields: dict[str, dict] = {}
        log = Log(Image(HardState("node"), {}, []))
        compaction = Compaction(log, 20, rng.choice((5000, 50_000, 1 << 30)), rng.choice((1000, 10_000)))
        epoch = 0
        for version in range(1, rng.choice((50, 300, 900))):
            saves: list[Save] = []
            if not epoch or rng.random() < 0.005:
                saves.append(SaveEpoch(epoch := epoch + 1, version))
            if (saves := saves + compaction.advance()) or rng.random() < 0.1:
                position = epoch, log.trusted, log.floor, log.chain
                saves.append(SaveState(HardState("node", "leader", 1, "c" * 32, *position, Configuration(0))))
            log.accept(entry := self._change(version).at(version, epoch))
            log.trust_next()
            self.commits.append([SaveEntries([entry], []), *saves])

    def _change(self, version: int) -> Change:
        if self.rng.random() < 0.002:
            self.keys.clear()
            return Change(Kind.FLUSH, "") if version % 2 else Change(Kind.SPARING_FLUSH, "", b"{}")
        numbers = self.rng.sample(range(self.key_count), self.rng.choice((1, 1, 5)))
        return merge_changes([self._write(f"key {number}", number % 10, version) for number in numbers])

    def _write(self, key: str, type_: int, version: int) -> Change:
        rng, expires_ms = self.rng, self.rng.choice((0, 0, FAR_MS + version))
        if rng.random() < 0.1:
            self.keys.pop(key, None)
            return Change(Kind.DELETE, key)
        if HASH <= type_ <= STREAM and rng.random() < 0.95:
            value, elements = self._patch(key, type_, version)
        else:
            value = rng.randbytes(rng.choice((0, 5, 5, 5, 50, 50, 300, 4000)))
            value = rng.choice((value, value.hex().encode()))
            type_, elements = 0, [value]
        self.keys[key] = Value(type_, tuple(elements), expires_ms)
        self.written.update((key, element) for element in elements)
        return Change(Kind.PUT, key, value, type_, expires_ms)

    def _patch(self, key: str, type_: int, version: int) -> tuple[bytes, list]:
        is_fresh = key not in self.keys or self.keys[key].type != type_
        fields = {} if is_fresh else self._fields[key]
        changes = {field: None for field in fields if self.rng.random() < 0.1}
        for number in range(version * 10, version * 10 + self.rng.randint(1, 9)):
            word = b"%d" % number
            changes |= {
                HASH: {word[-2:]: word},
                SET: {word: b""},
                ZSET: {word[-2:]: number / 3},
                LIST: {number: word},
                STREAM: {LAST_ID: id_field(number), id_field(number): encode_words([word, word])},
            }[type_]
        self._fields[key] = {field: value for field, value in (fields | changes).items() if value is not None}
        pairs = sorted(self._fields[key].items())
        return encode_patch((is_fresh, changes)), [value for _, value in pairs] if type_ == LIST else pairs


class _RecordingDisk(SimulatedDisk):
    commits: tuple[Sequence[Save], ...] = ()

    def commit(self, saves: Sequence[Save]) -> None:
        super().commit(saves)
        self.commits += (saves,)

    def load(self) -> Image:
        self.commits += ((),)
        return super().load()


def simulated_members(seed: int) -> list[Commits]:
    """The commits of each node of a simulated cluster, with take-overs, ghosts and snapshots. A start has no saves."""
    simulation = Simulation(seed, mutant=_RecordingDisk)
    simulation.run()
    return [list(node.disk.commits) for node in simulation.nodes.values()]


def keys_after(commits: Commits) -> dict[str, Value]:
    """The keys that a recovery would find on an intact disk."""
    disk = SimulatedDisk("node")
    for saves in commits:
        disk.commit(saves) if saves else disk.load()
    log = Log(disk.load())
    for entry in taken_over(disk.hard, disk.epochs, log.above.values(), log.requests):
        log.accept(entry)
        log.trust_next()
    return {key: value_of(row) for key, row in log.rows.items() if key != POP_RECEIPTS_NAME}
