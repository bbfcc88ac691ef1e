"""Verdicts on what the replicas hold: lost sends, ordering, deletes, and writes at a follower."""

import asyncio
import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from retinue.lab.grader.probes import defects, recipes
from retinue.lab.grader.probes.delays import SingleWrites
from retinue.lab.grader.probes.findings import CURE_LOST_SENDS, RUN_AGAIN, Grid, ProbeOutcome, Tone
from retinue.lab.grader.probes.subject import WRITE_TIMEOUT_MS, Put, Subject
from retinue.lab.histories.replicas import Difference, Settled
from retinue.lab.observed import Observed
from retinue.lab.replication import CONCURRENCY, FEWEST_KEYS, KeyKind, ReplicationProbe, copies

Differences = Mapping[str, Sequence[Difference]]

KEYS = 12
UNTHROTTLED_KEYS = 5
"""How many keys of each `KeyKind` the replication probe writes if the leader does not wait for its followers.

Such a leader takes any load at once, and its sends may queue for long.
"""
PHASE_MS = 2500.0
QUIET_MS = 5000.0
"""Replicas that still differ this long after the largest delay and the last change differ for good."""
SETTLE_LIMIT_MS = 45_000.0
STALL_LIMIT_MS = 1500.0
"""The longest time for which the replication probe's writes may keep the leader from serving requests.

The number of writes in flight is chosen to fit.
"""
SHOWN_KEYS = 12
THOROUGH_CONCURRENCY, THOROUGH_RACERS = 4, 2
"""The writes in flight, and the concurrent writes per key, when the replication probe is run again.

That load is too light to cause timeouts, and the rerun covers all keys however long that takes.
"""
PLAIN_KEYS, PLAIN_SHARE = 4, 0.25
"""How many differences between replicas prove a defect in a single run of the replication probe.

They must be on `PLAIN_KEYS` keys, and on `PLAIN_SHARE` of all pairs of key and follower. Fewer must show in two runs.
"""
IN_TURN_SHARE = 0.8
"""The threshold at which the leader counts as taking the concurrent writes of a key one after another.

That is so if n such writes together took more than this share of n times the latency of the first.
"""

ORDER_DEFECTS = (defects.OLD_VALUE_WINS, defects.DELETE_COMES_BACK)
REPLICA_DEFECTS = (defects.LOST_SENDS, defects.DELETE_NOT_SENT, *ORDER_DEFECTS)
_DELETE_DEFECTS = (defects.DELETE_NOT_SENT, defects.DELETE_COMES_BACK)
_TIMEOUTS = f"look for failed sends in the leader's log and raise its timeouts, or {RUN_AGAIN}"
_NO_OVERTAKING = "give each send a random delay, so that sends can overtake each other, and check again"
_NO_REMAINING_SENDS = (
    "let the leader wait for fewer than all followers, such as 3 of 5, delay each send at random by 0 to 1000 ms, "
    "and check again"
)


async def probe_replicas(
    subject: Subject, writes: SingleWrites, longest_ms: float, *, is_thorough: bool = False
) -> ReplicationProbe:
    """Run the workload of a `ReplicationProbe`, and judge what the replicas hold afterwards.

    `writes` are those that were sent one at a time before. A send to a follower takes at most `longest_ms`.
    """
    concurrency = min(int(STALL_LIMIT_MS / max(writes.stall_ms, 1)), CONCURRENCY)
    keys = UNTHROTTLED_KEYS if writes.responds_first and not is_thorough else KEYS
    observed = Observed(subject.target, subject.leader, WRITE_TIMEOUT_MS + longest_ms)
    if is_thorough:
        concurrency = min(concurrency, THOROUGH_CONCURRENCY)
    probe = ReplicationProbe(subject.target, observed, subject.new_name(), keys, PHASE_MS, concurrency)
    if is_thorough:
        probe.racers, probe.fewest_raced = THOROUGH_RACERS, KEYS
    deletes = not is_thorough or ProbeOutcome.UNDECIDED in map(subject.verdict, _DELETE_DEFECTS)
    await probe.write(
        lambda _, what: subject.progress(what),
        may_lose=bool(writes.losses or writes.stall_ms),
        with_deletes=deletes,
        loses=bool(writes.losses),
    )
    subject.progress("waiting for the replicas to settle")
    quiet_ms = longest_ms + QUIET_MS
    settled = await probe.settle(SETTLE_LIMIT_MS + longest_ms, quiet_ms)
    if settled.silent:
        why = next(iter(settled.silent.values())).rstrip(".")
        subject.conclude(ProbeOutcome.UNDECIDED, why, *REPLICA_DEFECTS, advice=f"read that node's log, or {RUN_AGAIN}")
    elif not settled.equal and settled.quiet_ms < quiet_ms:
        why = f"the replicas still changed {settled.waited_ms / 1000:.0f} s after the last write"
        subject.conclude(
            ProbeOutcome.UNDECIDED, why, *REPLICA_DEFECTS, advice=f"cure any queue of sends, or {RUN_AGAIN}"
        )
    else:
        single_losses = await _judge_single_losses(subject, writes, quiet_ms)
        doubt = _doubt_of_sends(writes, single_losses, is_thorough=is_thorough)
        is_lossless = _judge_sends(subject, probe, settled, doubt) and not single_losses
        doubt = _doubt_of_order(probe, writes, longest_ms, is_thorough=is_thorough)
        _judge_order(subject, probe, settled, doubt)
        if deletes:
            _judge_deletes(subject, probe, settled, doubt, is_lossless=is_lossless)
    return probe


class Doubt(NamedTuple):
    """Why replicas that agree do not rule a defect out, and what to do."""

    why: str
    advice: str


def _doubt_of_sends(writes: SingleWrites, single_losses: int, *, is_thorough: bool) -> Doubt | None:
    if not writes.has_remaining_sends:
        return Doubt("but no send was still waiting at a response, so none could be dropped", _NO_REMAINING_SENDS)
    if single_losses or (writes.is_noisy and not is_thorough):
        return Doubt("but the leader may have been too slow to cancel a send", _TIMEOUTS)
    return None


def _doubt_of_order(
    probe: ReplicationProbe, writes: SingleWrites, longest_ms: float, *, is_thorough: bool
) -> Doubt | None:
    if not writes.can_overtake:
        return Doubt("but no send could overtake another", _NO_OVERTAKING)
    if not writes.has_remaining_sends and probe.race_ms > IN_TURN_SHARE * probe.racers * probe.first_racer_ms:
        return Doubt("but each write reached all followers before the next began", _NO_REMAINING_SENDS)
    if not is_thorough and (writes.is_noisy or probe.race_ms > 1.5 * longest_ms):
        return Doubt("but the leader took the writes in turn, so few sends could overtake another", RUN_AGAIN)
    return None


def _advice_on_differences(subject: Subject) -> str:
    """The advice for replicas that differ in a way that does not identify the defect."""
    return CURE_LOST_SENDS if subject.has(defects.LOST_SENDS) else _TIMEOUTS


def _is_confirmed(subject: Subject, defect: defects.Defect, differences: Differences, keys: int) -> bool:
    """Whether these differences between replicas, among `keys` keys, prove `defect`: timeouts do not explain them.

    In any case the defect is marked as suspected.
    """
    differing = [each.key for found in differences.values() for each in found]
    is_plain = len({*differing}) >= PLAIN_KEYS and len(differing) >= PLAIN_SHARE * keys * len(differences)
    is_repeated = defect in subject.suspected
    subject.suspected.add(defect)
    # With lost sends, each difference has its own proof.
    return is_plain or is_repeated or subject.has(defects.LOST_SENDS)


async def _judge_single_losses(subject: Subject, writes: SingleWrites, quiet_ms: float) -> int:
    """Judge and count the writes, sent one at a time, that a follower still lacks after `quiet_ms`.

    These writes are needed because, under load, a slow leader cancels its sends too late for any to be lost.
    """
    lossy = [write for write in writes.writes if write.acknowledged_ms < math.inf and not write.is_complete]
    if not lossy:
        return 0
    await asyncio.sleep(max(lossy[-1].acknowledged_ms + quiet_ms - subject.target.now_ms(), 0) / 1000)
    held = {node: [await subject.holds(node, write.key, write.value) for write in lossy] for node in subject.followers}
    short = sum(False in column for column in zip(*held.values(), strict=True))
    if short >= max(FEWEST_KEYS, len(writes.writes) / 2):
        missing = sum(row.count(False) for row in held.values())
        evidence = (
            f"{subject.at_quorum}{len(writes.writes)} writes, one at a time: {missing} of "
            f"{len(held) * len(writes.writes)} copies never arrived"
        )
        rows: dict[str, list[tuple[str, Tone]]] = {
            node: [("none", "bad") if has is False else ("A", "good") for has in row] for node, row in held.items()
        }
        caption = _caption_of_losses(len(writes.writes) - len(lossy))
        picture = Grid(caption, [f"key {n}" for n in range(1, len(lossy) + 1)], rows)
        subject.found(defects.LOST_SENDS, evidence, picture, recipes.LOST_SENDS)
    elif short:
        subject.doubt(defects.LOST_SENDS, f"{short} of {len(writes.writes)} single writes lack a copy", _TIMEOUTS)
    return short


def _caption_of_losses(others: int) -> str:
    """The caption of a grid of single writes that leaves out so many `others`."""
    notes = {0: "", 1: " The other key is not shown: it is not known to lack a copy."}
    note = notes.get(others, f" The other {others} keys are not shown: none is known to lack a copy.")
    return f"Keys that were written once.{note}"


def _judge_sends(subject: Subject, probe: ReplicationProbe, settled: Settled, doubt: Doubt | None) -> bool:
    """Judge whether the leader loses sends, by the keys that were written once.

    Return whether there were enough such keys, and every follower has them all.
    """
    keys = [key for key in probe.acknowledged(KeyKind.ONCE) if key in settled.dumps[settled.leader]]
    followers = len(subject.followers)
    short = [key for key in keys if copies(settled, key) < followers]
    missing = sum(followers - copies(settled, key) for key in keys)
    evidence = (
        f"{subject.at_quorum}{len(keys)} keys written once: {missing} of {followers * len(keys)} copies never arrived"
    )
    # Followers that join late miss only the first keys.
    if len(short) >= max(FEWEST_KEYS, len(keys) / 4) and {*short} & {*keys[len(keys) // 2 :]}:
        caption = f"Keys that were written once, {settled.quiet_ms / 1000:.0f} s after the last change."
        subject.found(defects.LOST_SENDS, evidence, _grid(settled, keys, caption), recipes.LOST_SENDS)
    elif short:
        subject.doubt(defects.LOST_SENDS, f"{evidence}, too few to tell a defect from a timeout", _TIMEOUTS)
    elif len(keys) < FEWEST_KEYS:
        why = f"{evidence}, too few to tell a defect from a timeout"
        subject.conclude(ProbeOutcome.UNDECIDED, why, defects.LOST_SENDS, advice=_TIMEOUTS)
    elif doubt:
        subject.conclude(ProbeOutcome.UNDECIDED, f"{evidence}, {doubt.why}", defects.LOST_SENDS, advice=doubt.advice)
    else:
        subject.conclude(ProbeOutcome.OK, evidence, defects.LOST_SENDS)
    return not short and len(keys) >= FEWEST_KEYS


def _judge_order(subject: Subject, probe: ReplicationProbe, settled: Settled, doubt: Doubt | None) -> None:
    defect = defects.OLD_VALUE_WINS
    keys, differences = probe.keys[KeyKind.RACED], probe.differences(settled, KeyKind.RACED)
    facts = probe.facts(settled, subject.quorum or 0, differences)
    differing = sum(each.key in keys for found in settled.differences.values() for each in found)
    proven = sum(node.went_back for node in facts)
    evidence = (
        f"{subject.at_quorum}{probe.racers} writes at once on each of {len(keys)} keys: {differing} of "
        f"{len(keys) * len(subject.followers)} copies differ from the leader for good"
    )
    if proven >= 2 and _is_confirmed(subject, defect, differences, len(keys)):
        evidence += "" if proven == differing else f", at least {proven} of them not for a lost send"
        caption = "Each key got several writes at once. A letter stands for one value."
        subject.found(defect, evidence, _grid(settled, keys, caption), recipes.OLD_VALUE_WINS)
    elif differing and subject.has(defects.LOST_SENDS):
        subject.conclude(
            ProbeOutcome.UNDECIDED, f"{evidence}, which lost sends may explain", defect, advice=CURE_LOST_SENDS
        )
    elif any(differences.values()):
        subject.doubt(defect, f"{evidence}, too few to tell a defect from a timeout", _TIMEOUTS)
    elif len(probe.acknowledged(KeyKind.RACED)) < FEWEST_KEYS:
        subject.conclude(ProbeOutcome.UNDECIDED, f"{evidence}, but too many writes failed", defect, advice=_TIMEOUTS)
    elif doubt:
        subject.conclude(ProbeOutcome.UNDECIDED, f"{evidence}, {doubt.why}", defect, advice=doubt.advice)
    else:
        _clear(subject, defect, evidence + (", all after failed writes" if differing else ""))


def _clear(subject: Subject, defect: defects.Defect, evidence: str) -> None:
    """Record the verdict on a defect after the replicas have agreed.

    It is `ok`, or `undecided` if an earlier run of the probe has made the defect suspected.
    """
    subject.conclude(ProbeOutcome.UNDECIDED if defect in subject.suspected else ProbeOutcome.OK, evidence, defect)


def skip_deletes(subject: Subject) -> None:
    """Conclude the probes of deletes for a server that has none."""
    subject.conclude(ProbeOutcome.SKIPPED, "the server has no delete", *_DELETE_DEFECTS)


def _judge_deletes(
    subject: Subject, probe: ReplicationProbe, settled: Settled, doubt: Doubt | None, *, is_lossless: bool
) -> None:
    if not subject.target.deletes:
        return skip_deletes(subject)
    keys = [key for key in probe.acknowledged(KeyKind.LATE_DELETE) if key not in settled.dumps[settled.leader]]
    had = sum(any(probe.watch.changes[node].get(key, ())) for node in subject.followers for key in keys)
    left = sum(each.key in keys for found in probe.differences(settled, KeyKind.LATE_DELETE).values() for each in found)
    evidence = f"{subject.at_quorum}{len(keys)} deletes that race with nothing: {left} of {had} copies are still there"
    if len(keys) < FEWEST_KEYS or not had:
        why = "too few deletes of replicated keys were acknowledged"
        return subject.conclude(ProbeOutcome.UNDECIDED, why, *_DELETE_DEFECTS, advice=_TIMEOUTS)
    if left >= had or (left >= len(keys) and is_lossless):
        picture = _grid(settled, keys, "Keys that were deleted long after their write.")
        subject.found(defects.DELETE_NOT_SENT, evidence, picture, recipes.DELETE_NOT_SENT)
        return subject.conclude(ProbeOutcome.SKIPPED, "deletes are not sent", defects.DELETE_COMES_BACK)
    if left:
        subject.doubt(
            defects.DELETE_NOT_SENT, f"{evidence}, which lost sends may explain", _advice_on_differences(subject)
        )
    else:
        subject.conclude(ProbeOutcome.OK, evidence, defects.DELETE_NOT_SENT)
    return _judge_resurrection(subject, probe, settled, doubt)


def _judge_resurrection(subject: Subject, probe: ReplicationProbe, settled: Settled, doubt: Doubt | None) -> None:
    defect, differences = defects.DELETE_COMES_BACK, probe.differences(settled, KeyKind.RACED_DELETE)
    keys = [key for key in probe.acknowledged(KeyKind.RACED_DELETE) if key not in settled.dumps[settled.leader]]
    facts = probe.facts(settled, subject.quorum or 0, differences)
    left, proven = sum(node.undeleted for node in facts), sum(node.came_back for node in facts)
    evidence = (
        f"{subject.at_quorum}{len(keys)} keys deleted right after a write: {left} of "
        f"{len(keys) * len(subject.followers)} copies are there for good"
    )
    if proven >= 2 and _is_confirmed(subject, defect, differences, len(keys)):
        picture = _grid(settled, keys, "Keys that were deleted while a write was on its way.")
        subject.found(defect, evidence, picture, recipes.DELETE_COMES_BACK)
    elif left:
        subject.doubt(defect, f"{evidence}, too few to tell a defect from a lost send", _advice_on_differences(subject))
    elif len(keys) < FEWEST_KEYS:
        why = f"{evidence}, too few to tell a defect from a lost send"
        subject.conclude(ProbeOutcome.UNDECIDED, why, defect, advice=_TIMEOUTS)
    elif doubt:
        subject.conclude(ProbeOutcome.UNDECIDED, f"{evidence}, {doubt.why}", defect, advice=doubt.advice)
    else:
        _clear(subject, defect, evidence)


def _grid(settled: Settled, keys: Sequence[str], caption: str) -> Grid:
    """The values of these keys on each node, as letters."""
    leading = settled.dumps[settled.leader]
    values = {key: [*dict.fromkeys(dump[key] for dump in settled.dumps.values() if key in dump)] for key in keys}
    rows = {}
    for node, dump in settled.dumps.items():
        row: list[tuple[str, Tone]] = []
        for key in keys:
            text = chr(ord("A") + values[key].index(dump[key]) % 26) if key in dump else "none"
            tone: Tone = "good" if dump.get(key) == leading.get(key) else "bad"
            row.append((text, "neutral" if node == settled.leader else tone))
        rows[node] = row
    return Grid(caption, [f"key {number}" for number in range(1, len(keys) + 1)], rows).last(SHOWN_KEYS, "keys")


def doubt_losses_under_load(subject: Subject, probe: ReplicationProbe, single_losses: int, longest_ms: float) -> None:
    """Withdraw the finding of lost sends if only a heavy load showed them, and writes sent one at a time did not.

    An overloaded leader loses sends to its timeouts. The finding stays if the leader's sends queue for a pool of
    workers: that explains both the slow writes and the losses, since only sends that queue can be cancelled.
    """
    if single_losses < 2 and probe.slowest_once_ms > 2 * longest_ms and not subject.has(defects.POOL):
        why = "copies were lost only under a load that slowed the writes down, so timeouts may have lost them"
        subject.withdraw(defects.LOST_SENDS, ProbeOutcome.UNDECIDED, why, _TIMEOUTS)


async def probe_follower_writes(subject: Subject, longest_ms: float) -> None:
    """Send a client's write to a follower. One that reaches the leader was forwarded, which is fine."""
    follower, key, value = subject.followers[-1], subject.new_name(), subject.new_name()
    put = Put(key, value, await subject.target.write_at(follower, key, value, (WRITE_TIMEOUT_MS + longest_ms) / 1000))
    evidence = f"a write sent to {follower} got {put.response_text}"
    there = await subject.holds(follower, key, value)
    is_taken = there or subject.is_usual_success(put)
    if is_taken and not await subject.holds(subject.leader, key, value):
        await asyncio.sleep(2 + longest_ms / 1000)
        there = await subject.holds(follower, key, value)
    leading = await subject.holds(subject.leader, key, value)
    if there and leading is False:
        rows: dict[str, list[tuple[str, Tone]]] = {subject.leader: [("none", "neutral")], follower: [("A", "bad")]}
        picture = Grid("A key that a client wrote at a follower.", ["key"], rows)
        evidence += "; it has the value, the leader does not"
        subject.found(defects.FOLLOWER_TAKES_WRITES, evidence, picture, recipes.FOLLOWER_TAKES_WRITES)
    else:
        is_refused = there is False and not is_taken and "no response within" not in put.written.detail
        verdict, advice = (
            ProbeOutcome.OK if leading or is_refused else ProbeOutcome.UNDECIDED,
            "send a write to a follower with curl",
        )
        subject.conclude(verdict, evidence, defects.FOLLOWER_TAKES_WRITES, advice=advice)
