"""Verdicts on what the replicas hold: lost sends, ordering, deletes, and writes at a follower."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from retinue.checking.diagnosis import counted
from retinue.checking.replicas import Settled
from retinue.lab.exercise import faults
from retinue.lab.exercise.delays import SingleWrites
from retinue.lab.exercise.findings import Grid, Tone, Verdict
from retinue.lab.exercise.replication import CONCURRENCY, FEWEST_KEYS, Kind, ReplicationProbe, copies
from retinue.lab.exercise.subject import WRITE_TIMEOUT_MS, Put, Subject
from retinue.lab.observed import Observed

KEYS = 12
UNTHROTTLED_KEYS = 5
"""A leader that does not wait for its followers takes any load at once, and its sends may queue for long."""
PHASE_MS = 2500.0
QUIET_MS = 5000.0
"""Replicas that still differ this long after the largest delay and the last change differ for good."""
SETTLE_LIMIT_MS = 25_000.0
STALL_LIMIT_MS = 1500.0
"""The load is chosen so that it keeps the leader from serving requests for at most this long."""
SHOWN_KEYS = 12

REPLICA_FAULTS = (faults.LOST_SENDS, faults.OLD_VALUE_WINS, faults.DELETE_NOT_SENT, faults.DELETE_COMES_BACK)


async def probe_replicas(
    subject: Subject, writes: SingleWrites, longest_ms: float, *, with_deletes: bool = True
) -> ReplicationProbe:
    """Run the replication probe after these single writes, and judge it. A send takes at most `longest_ms`."""
    concurrency = min(int(STALL_LIMIT_MS / max(writes.stall_ms, 1)), CONCURRENCY)
    keys = UNTHROTTLED_KEYS if writes.responds_first else KEYS
    observed = Observed(subject.target, subject.leader, WRITE_TIMEOUT_MS)
    probe = ReplicationProbe(subject.target, observed, subject.new_name(), keys, PHASE_MS, concurrency)
    await probe.write(
        lambda _, what: subject.progress(what),
        may_lose=bool(writes.losses or writes.stall_ms),
        with_deletes=with_deletes,
        loses=bool(writes.losses),
    )
    subject.progress("waiting for the replicas to settle")
    quiet_ms = longest_ms + QUIET_MS
    settled = await probe.settle(SETTLE_LIMIT_MS + longest_ms, quiet_ms)
    if settled.silent:
        subject.conclude(Verdict.UNDECIDED, next(iter(settled.silent.values())).rstrip("."), *REPLICA_FAULTS)
    elif not settled.equal and settled.quiet_ms < quiet_ms:
        why = f"the replicas still changed {settled.waited_ms / 1000:.0f} s after the last write"
        subject.conclude(Verdict.UNDECIDED, why, *REPLICA_FAULTS)
    else:
        _judge_sends(subject, probe, settled)
        _judge_order(subject, probe, settled)
        if with_deletes:
            _judge_deletes(subject, probe, settled)
    return probe


def _judge_sends(subject: Subject, probe: ReplicationProbe, settled: Settled) -> None:
    keys = [key for key in probe.acknowledged(Kind.ONCE) if key in settled.dumps[settled.leader]]
    followers = len(subject.followers)
    short = [key for key in keys if copies(settled, key) < followers]
    missing = sum(followers - copies(settled, key) for key in keys)
    evidence = (
        f"{subject.at_quorum}{len(keys)} keys written once: {missing} of {followers * len(keys)} copies never arrived"
    )
    # Followers that join late miss only the first keys.
    if len(short) >= max(FEWEST_KEYS, len(keys) / 4) and {*short} & {*keys[len(keys) // 2 :]}:
        caption = f"Keys that were written once, {settled.quiet_ms / 1000:.0f} s after the last change."
        lines = [subject.curl_write("a", "1"), "sleep 5", *subject.curl_read_all("a")]
        subject.found(faults.LOST_SENDS, evidence, _grid(settled, keys, caption), *lines)
    elif short or len(keys) < FEWEST_KEYS:
        subject.conclude(Verdict.UNDECIDED, f"{evidence}, too few to tell a fault from a timeout", faults.LOST_SENDS)
    else:
        subject.conclude(Verdict.OK, evidence, faults.LOST_SENDS)


def _judge_order(subject: Subject, probe: ReplicationProbe, settled: Settled) -> None:
    keys, differences = probe.keys[Kind.RACED], probe.differences(settled, Kind.RACED)
    facts = probe.facts(settled, subject.quorum or 0, differences)
    differing, proven = sum(map(len, differences.values())), sum(node.went_back for node in facts)
    evidence = (
        f"{subject.at_quorum}{probe.racers} writes at once on each of {len(keys)} keys: {differing} of "
        f"{len(keys) * len(subject.followers)} copies differ from the leader for good"
    )
    if proven >= 2:
        evidence += "" if proven == differing else f", at least {proven} of them not for a lost send"
        caption = "Each key got several writes at once. A letter stands for one value."
        race = f"for i in 1 2 3 4; do {subject.curl_write('a', 'v$i')} & done; wait; sleep 2"
        subject.found(faults.OLD_VALUE_WINS, evidence, _grid(settled, keys, caption), race, *subject.curl_read_all("a"))
    elif differing and subject.has(faults.LOST_SENDS):
        subject.conclude(Verdict.UNDECIDED, f"{evidence}, which lost sends may explain", faults.OLD_VALUE_WINS)
    elif differing or not probe.acknowledged(Kind.RACED):
        why = "too few to tell a fault from a timeout" if differing else "but some writes of every key failed"
        subject.conclude(Verdict.UNDECIDED, f"{evidence}, {why}", faults.OLD_VALUE_WINS)
    else:
        subject.conclude(Verdict.OK, evidence, faults.OLD_VALUE_WINS)


def _judge_deletes(subject: Subject, probe: ReplicationProbe, settled: Settled) -> None:
    both = (faults.DELETE_NOT_SENT, faults.DELETE_COMES_BACK)
    if not subject.target.deletes:
        return subject.conclude(Verdict.SKIPPED, "the server has no delete", *both)
    keys = [key for key in probe.acknowledged(Kind.LATE_DELETE) if key not in settled.dumps[settled.leader]]
    had = sum(any(probe.watch.changes[node].get(key, ())) for node in subject.followers for key in keys)
    left = sum(each.key in keys for found in probe.differences(settled, Kind.LATE_DELETE).values() for each in found)
    evidence = f"{subject.at_quorum}{len(keys)} deletes that race with nothing: {left} of {had} copies are still there"
    if len(keys) < FEWEST_KEYS or not had:
        return subject.conclude(Verdict.UNDECIDED, "too few deletes of replicated keys were acknowledged", *both)
    if left >= had or (left >= len(keys) and subject.verdict(faults.LOST_SENDS) is Verdict.OK):
        lines = [subject.curl_write("a", "1"), "sleep 2", subject.curl_delete("a"), "sleep 2"]
        picture = _grid(settled, keys, "Keys that were deleted long after their write.")
        subject.found(faults.DELETE_NOT_SENT, evidence, picture, *lines, *subject.curl_read_all("a"))
        return subject.conclude(Verdict.SKIPPED, "deletes are not sent", faults.DELETE_COMES_BACK)
    is_explained = not left or subject.has(faults.LOST_SENDS)
    subject.conclude(Verdict.OK if is_explained else Verdict.UNDECIDED, evidence, faults.DELETE_NOT_SENT)
    return _judge_resurrection(subject, probe, settled)


def _judge_resurrection(subject: Subject, probe: ReplicationProbe, settled: Settled) -> None:
    keys = [key for key in probe.acknowledged(Kind.RACED_DELETE) if key not in settled.dumps[settled.leader]]
    facts = probe.facts(settled, subject.quorum or 0, probe.differences(settled, Kind.RACED_DELETE))
    left, proven = sum(node.undeleted for node in facts), sum(node.came_back for node in facts)
    evidence = (
        f"{subject.at_quorum}{len(keys)} keys deleted right after a write: {left} of "
        f"{len(keys) * len(subject.followers)} copies are there for good"
    )
    if proven >= 2:
        lines = [f"{subject.curl_write('a', '1')} & sleep 0.05", subject.curl_delete("a"), "sleep 2"]
        picture = _grid(settled, keys, "Keys that were deleted while a write was on its way.")
        subject.found(faults.DELETE_COMES_BACK, evidence, picture, *lines, *subject.curl_read_all("a"))
    elif left or len(keys) < FEWEST_KEYS:
        subject.conclude(
            Verdict.UNDECIDED, f"{evidence}, too few that lost sends cannot explain", faults.DELETE_COMES_BACK
        )
    else:
        subject.conclude(Verdict.OK, evidence, faults.DELETE_COMES_BACK)


def _grid(settled: Settled, keys: Sequence[str], caption: str) -> Grid:
    """The values of these keys on each node, as letters."""
    keys, leading = keys[-SHOWN_KEYS:], settled.dumps[settled.leader]
    values = {key: [*dict.fromkeys(dump[key] for dump in settled.dumps.values() if key in dump)] for key in keys}
    rows = {}
    for node, dump in settled.dumps.items():
        row: list[tuple[str, Tone]] = []
        for key in keys:
            text = chr(ord("A") + values[key].index(dump[key]) % 26) if key in dump else "none"
            tone: Tone = "good" if dump.get(key) == leading.get(key) else "bad"
            row.append((text, "neutral" if node == settled.leader else tone))
        rows[node] = row
    return Grid(caption, [f"key {number}" for number in range(1, len(keys) + 1)], rows)


def doubt_losses_under_load(subject: Subject, probe: ReplicationProbe, single_losses: int, longest_ms: float) -> None:
    """Withdraw lost sends that single writes do not show: an overloaded leader loses them to its timeouts.

    A pool explains both the slow writes and the losses, since only sends that queue can be cancelled.
    """
    if single_losses < 2 and probe.slowest_once_ms > 2 * longest_ms and not subject.has(faults.POOL):
        why = "copies were lost only under a load that slowed the writes down, so timeouts may have lost them"
        subject.withdraw(faults.LOST_SENDS, Verdict.UNDECIDED, why)


async def probe_follower_writes(subject: Subject, longest_ms: float) -> None:
    """Send a client's write to a follower. One that reaches the leader was forwarded, which is fine."""
    follower, key, value = subject.followers[-1], subject.new_name(), subject.new_name()
    put = Put(key, value, await subject.target.write_at(follower, key, value, 2 + longest_ms / 1000))
    evidence = f"a write sent to {follower} got {put.response_text}"
    there = await subject.holds(follower, key, value)
    if there and not await subject.holds(subject.leader, key, value):
        await asyncio.sleep(1 + longest_ms / 1000)
    leading = await subject.holds(subject.leader, key, value)
    if there and leading is False:
        rows: dict[str, list[tuple[str, Tone]]] = {subject.leader: [("none", "neutral")], follower: [("A", "bad")]}
        picture = Grid("A key that a client wrote at a follower.", ["key"], rows)
        lines = [subject.curl_write("a", "1", "$FOLLOWER"), subject.curl_read("a", "$FOLLOWER"), subject.curl_read("a")]
        subject.found(
            faults.FOLLOWER_TAKES_WRITES, f"{evidence}; it has the value, the leader does not", picture, *lines
        )
    else:
        is_known = there is not None and leading is not None
        subject.conclude(Verdict.OK if is_known else Verdict.UNDECIDED, evidence, faults.FOLLOWER_TAKES_WRITES)


def judge_lasting_copies(subject: Subject, probe: ReplicationProbe) -> None:
    """Without control of the nodes: acknowledged writes that fewer followers than the quorum ever get."""
    quorum, settled = subject.quorum, probe.watch.settled(subject.leader, 0)
    if quorum is None or not subject.has(faults.LOST_SENDS):
        return
    keys = probe.acknowledged(Kind.ONCE)
    few = [key for key in keys if copies(settled, key) < quorum]
    if len(few) >= FEWEST_KEYS:
        fewest = min(copies(settled, key) for key in few)
        fault = faults.LEADER_COUNTED if 0 < fewest == quorum - 1 else faults.SUCCESS_WITHOUT_QUORUM
        evidence = f"quorum {quorum}: {len(few)} acknowledged writes are on as few as {counted(fewest, 'follower')}"
        lines = [subject.curl_write("a", "1"), "sleep 5", *subject.curl_read_all("a")]
        subject.found(fault, evidence, _grid(settled, few, "Acknowledged writes with too few copies."), *lines)
