"""The `quorum` experiment: write latency by the number of followers that must acknowledge.

At each write quorum a closed loop writes to a few keys. All replicas are compared when its last write is acknowledged,
and again when every entry must have arrived. Only then does the next quorum start, so quorums do not interfere.
"""

import asyncio
import itertools
from collections.abc import Sequence

from retinue.core.events import Outcome
from retinue.errors import ClusterError
from retinue.lab.experiments.catching_up import snapshots_after
from retinue.lab.experiments.contract import (
    Experiment,
    Report,
    Run,
    check_target,
    simulate_network,
)
from retinue.lab.experiments.quorum_report import report_of
from retinue.lab.experiments.quorum_samples import (
    AT_ONCE,
    PASSED_ON,
    READ,
    REPLICA,
    RESPONDED,
    SETTLED,
    WRITE,
    QuorumSample,
    QuorumSettings,
)
from retinue.lab.experiments.restarts import switch_quorum
from retinue.lab.histories.replicas import compare
from retinue.lab.loads import closed_loop, new_key_prefix
from retinue.lab.targets.contract import Target, Written

# After this many consecutive failures per client, the run checks that there is still a leader.
FAILURES_IN_A_ROW = 3


class Quorum(Experiment[QuorumSettings, QuorumSample]):
    """Write latency against write quorum."""

    name = "quorum"
    title = "What a write quorum costs"
    question = "How long does a write take when 1, 2, ... all followers must confirm it?"
    settings_type = QuorumSettings
    sample_type = QuorumSample

    async def measure(self, target: Target, settings: QuorumSettings, run: Run[QuorumSample]) -> None:
        """Measure each quorum in turn."""
        check_target(target, settings.chosen_quorums, "--quorums", compares=False)
        if target.chunks is not None:
            settings.theory(1, 0.0)  # rejects more followers than theory can compute
        await simulate_network(target, settings)
        run.expect(sum(settings.expected_ms(k) + settings.settled_ms for k in settings.chosen_quorums))
        for quorum in settings.chosen_quorums:
            run.begin(f"write quorum {quorum}", settings.expected_ms(quorum))
            await switch_quorum(target, settings, quorum, run)
            load = _Load(target, settings, quorum, run)
            await load.write()
            run.begin(f"write quorum {quorum}, settling", settings.settled_ms)
            await load.compare()

    def report(self, settings: QuorumSettings, samples: Sequence[QuorumSample]) -> Report:
        """Analyse the latencies and the replicas."""
        return report_of(settings, samples)


class _Load:
    """The part of a `quorum` run at one write quorum: its writes and reads, then the comparisons of the replicas."""

    def __init__(self, target: Target, settings: QuorumSettings, quorum: int, run: Run[QuorumSample]) -> None:
        self._target = target
        self._settings = settings
        self._quorum = quorum
        self._run = run
        # Another server gets new keys. Values from an earlier quorum or run would hide lost sends, or outrank the
        # writes of a restarted leader.
        self._prefix = new_key_prefix(target) if settings.other_server else target.key_prefix
        self._keys = [self._prefix + key for key in settings.written_keys()]
        self._origin_ms = target.now_ms()
        self._writes: list[Written] = []
        self._failed_in_a_row = 0

    async def write(self) -> None:
        """Warm up connections and caches, then write while the readers run."""
        numbered, warm_up = [*enumerate(self._keys)], self._settings.warm_up
        await closed_loop(numbered[:warm_up], self._settings.concurrency, self._put)
        self._origin_ms, forwarded = self._target.now_ms(), self._target.chunks
        readers = [asyncio.ensure_future(self._read(number)) for number in range(self._settings.readers)]
        try:
            await closed_loop(numbered[warm_up:], self._settings.concurrency, self._measure)
        finally:
            for reader in readers:
                reader.cancel()
            await asyncio.gather(*readers, return_exceptions=True)
        if forwarded is not None and self._target.chunks is not None:
            self._run.samples.append(self._chunk_sample(self._target.chunks - forwarded))

    def _chunk_sample(self, chunks: int) -> QuorumSample:
        took_ms = round(self._target.now_ms() - self._origin_ms, 4)
        return QuorumSample(kind=PASSED_ON, quorum=self._quorum, begun_ms=0.0, latency_ms=took_ms, pieces=chunks)

    async def _put(self, numbered: tuple[int, str]) -> Written:
        number, key = numbered
        value = f"value{number}".ljust(self._settings.value_bytes, ".")
        return await self._target.write(key, value, self._quorum)

    async def _measure(self, numbered: tuple[int, str]) -> None:
        written = await self._put(numbered)
        self._writes.append(written)
        self._run.samples.append(self._sample(numbered[1], written))
        self._run.at(len(self._writes) / self._settings.writes)
        await self._check_alive(written)

    async def compare(self) -> None:
        """Compare the replicas now, and again when every entry must have arrived."""
        if len(self._target.nodes) == 1 or self._target.unreadable:
            return
        offsets_ms = (0.0, self._settings.settled_ms)
        snapshots = snapshots_after(self._target, self._settings, self._prefix, {*self._keys}, self._writes, offsets_ms)
        async for snapshot in snapshots:
            for node, (dump, responded_ms) in snapshot.followers.items():
                self._run.samples.append(
                    QuorumSample(
                        kind=REPLICA,
                        quorum=self._quorum,
                        node=node,
                        moment=SETTLED if snapshot.offset_ms else AT_ONCE,
                        begun_ms=round(snapshot.requested_ms - self._origin_ms, 4),
                        latency_ms=round(responded_ms - snapshot.requested_ms, 4),
                        cells=len(snapshot.leading),
                        differing=len(compare(snapshot.leading, dump)),
                    )
                )

    def _sample(self, key: str, written: Written) -> QuorumSample:
        drawn_ms = sorted((written.delays_ms or {}).values())[self._quorum - 1 : self._quorum]
        return QuorumSample(
            kind=WRITE,
            quorum=self._quorum,
            key=key,
            begun_ms=round(written.begun_ms - self._origin_ms, 4),
            latency_ms=round(written.latency_ms, 4),
            outcome=written.outcome.value,
            drawn_ms=round(drawn_ms[0], 4) if drawn_ms else None,
            version=written.version,
            acked_by=[ack.node for ack in written.acked_by],
            acked_ms=[round(ack.ms, 4) for ack in written.acked_by],
            detail=written.detail,
            delays_ms=[round(ms, 4) for _, ms in sorted((written.delays_ms or {}).items())],
        )

    async def _check_alive(self, written: Written) -> None:
        """Abort the run if the cluster is gone, instead of recording failure after failure."""
        self._failed_in_a_row = 0 if written.outcome is Outcome.COMMITTED else self._failed_in_a_row + 1
        if self._failed_in_a_row < FAILURES_IN_A_ROW * self._settings.concurrency:
            return
        self._failed_in_a_row = 0
        if await self._target.leader() is None:
            detail = f": {written.detail}" if written.detail else "."
            raise ClusterError(f"The cluster stopped responding at write quorum {self._quorum}{detail}")

    async def _read(self, number: int) -> None:
        """Read keys and nodes round-robin until cancelled."""
        keys, nodes = sorted({*self._keys}), self._target.nodes
        for turn in itertools.count(number):
            key, node = keys[turn % len(keys)], nodes[turn % len(nodes)]
            seen = await self._target.read(node, key)
            self._run.samples.append(
                QuorumSample(
                    kind=READ,
                    quorum=self._quorum,
                    key=key,
                    node=node,
                    begun_ms=round(seen.begun_ms - self._origin_ms, 4),
                    latency_ms=round(seen.ended_ms - seen.begun_ms, 4),
                    outcome=RESPONDED if seen.responded else Outcome.UNKNOWN.value,
                    version=seen.cell.version if seen.cell else 0,
                    detail=seen.detail,
                )
            )
            if seen.ended_ms <= seen.begun_ms:
                await asyncio.sleep(0.001)  # a read may take no virtual time, and the clock must advance
