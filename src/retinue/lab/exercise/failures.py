"""Probes that pause and kill followers, to see which confirmations a response really waits for."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from retinue.checking.diagnosis import counted
from retinue.errors import ClusterError
from retinue.lab.exercise import faults
from retinue.lab.exercise.findings import Grid, Tone, Verdict
from retinue.lab.exercise.nodes import Nodes
from retinue.lab.exercise.subject import Put, Subject
from retinue.lab.targets.contract import Action

MARGIN_MS = 1100.0
"""A write that takes this much longer than the slowest healthy one is waiting for something."""
LATE_MS = 300.0
"""A write that ends no more than this after the slowest healthy one has not waited."""
DEGRADED_ROUNDS = 3
DEGRADED_TIMEOUT_MS = 8000.0

WAITING_FAULTS = (faults.WAITS_FOR_ALL, faults.WAITS_FOR_TOO_MANY, faults.WAITS_FOR_FIXED)
ALONE_FAULTS = (faults.SUCCESS_WITHOUT_QUORUM, faults.FAILURE_IN_BODY, faults.FAILED_WRITE_VISIBLE)


class FailureProbes:
    """`slowest_ms`: the longest that a write takes while all nodes are up."""

    def __init__(self, subject: Subject, nodes: Nodes, slowest_ms: float) -> None:
        self.holds_lock = False
        """While one write waited for its quorum, another was not sent."""
        self._subject = subject
        self._nodes = nodes
        self._slowest_ms = slowest_ms
        self._limit_ms = slowest_ms + MARGIN_MS
        self._degraded_ms = 0.0
        self._too_few: list[tuple[Put, Sequence[str], Action]] = []
        """Writes while one follower less than the quorum ran, and what was done to the others."""

    # --- paused followers ---

    @asynccontextmanager
    async def _paused(self, nodes: Sequence[str]) -> AsyncIterator[None]:
        await self._nodes.do(Action.PAUSE, nodes)
        try:
            yield
        finally:
            await self._nodes.do(Action.RESUME, nodes)

    async def _put_while_paused(self, paused: Sequence[str], limit_ms: float = 0.0) -> Put:
        """One write. It is abandoned if it waits."""
        async with self._paused(paused):
            return await self._subject.put(timeout_ms=limit_ms or self._limit_ms)

    async def _waits_for(self, paused: Sequence[str]) -> bool:
        """Whether two writes in a row wait for these followers, although writes succeed with them."""
        for _ in range(2):
            put = await self._put_while_paused(paused)
            if put.is_acknowledged or put.written.latency_ms < self._slowest_ms + LATE_MS:
                return False
            if not (await self._subject.put(timeout_ms=self._limit_ms)).is_acknowledged:
                raise ClusterError("writes are as slow without paused followers")
        return True

    async def probe_waiting(self, quorum: int, *, responds_early: bool) -> None:
        """Pause the followers that the quorum can spare: the last ones, then the first ones."""
        subject, followers = self._subject, self._subject.followers
        spare = len(followers) - quorum
        first, last = followers[:spare], followers[quorum:]
        if subject.has(faults.WAITS_FOR_ALL):
            put = await self._put_while_paused(last[-1:])
            if put.is_acknowledged and put.written.latency_ms < self._slowest_ms:
                subject.withdraw(faults.WAITS_FOR_ALL, Verdict.UNDECIDED, "a paused follower did not delay a write")
            return subject.conclude(Verdict.SKIPPED, "it waits for all", *WAITING_FAULTS)
        blocking = [paused for paused in (last, first) if await self._waits_for(paused)]
        if len(blocking) == 2 and (spare == 1 or await self._waits_for(last[-1:])) and not responds_early:
            self._found_waiting(faults.WAITS_FOR_ALL, last[-1:])
        elif len(blocking) == 2 and spare > 1 and not await self._waits_for(first[:1]):
            self._found_waiting(faults.WAITS_FOR_TOO_MANY, last)
        elif blocking:
            self._found_waiting(faults.WAITS_FOR_FIXED, blocking[-1])
        evidence = f"quorum {quorum}, {counted(spare, 'follower')} paused: "
        return subject.conclude(
            Verdict.OK, evidence + ("see the other finding" if blocking else "no write waited"), *WAITING_FAULTS
        )

    def _found_waiting(self, fault: faults.Fault, paused: Sequence[str]) -> None:
        subject = self._subject
        evidence = (
            f"{subject.at_quorum}{' and '.join(paused)} paused, {len(subject.followers) - len(paused)} followers "
            f"running: 2 of 2 writes were not acknowledged in {self._limit_ms / 1000:.1f} s"
        )
        lines = [self._nodes.shell_line(Action.PAUSE, paused), subject.curl_write("a", "1", options="-m 5")]
        picture = self._picture(paused, Action.PAUSE, "waits", "bad")
        subject.found(fault, evidence, picture, *lines, self._nodes.shell_line(Action.RESUME, paused))

    async def probe_too_few_paused(self, quorum: int) -> None:
        """Leave only the first followers running, one less than the quorum. Later, the first ones are killed."""
        subject = self._subject
        paused = subject.followers[quorum - 1 :]
        async with self._paused(paused):
            puts = await asyncio.gather(*(subject.put(timeout_ms=self._limit_ms) for _ in range(2)))
            sent = [await subject.holds(subject.followers[0], put.key, put.value) for put in puts]
        self._too_few += [(put, paused, Action.PAUSE) for put in puts]
        self.holds_lock = {*sent} == {True, False}

    # --- dead followers ---

    async def probe_dead_followers(self, quorum: int) -> bool:
        """Kill the followers that the quorum can spare. Return whether writes then fail."""
        subject = self._subject
        dead = subject.followers[: len(subject.followers) - quorum]
        await self._nodes.do(Action.KILL, dead)
        puts: list[Put] = []
        for _ in range(DEGRADED_ROUNDS):
            puts += await asyncio.gather(*(subject.put(timeout_ms=DEGRADED_TIMEOUT_MS) for _ in range(2)))
            if sum(put.written.latency_ms for put in puts) > DEGRADED_TIMEOUT_MS:
                break
        self._degraded_ms = max((put.written.latency_ms for put in puts if put.is_acknowledged), default=0.0)
        good = sum(put.is_acknowledged for put in puts)
        # Without any success, no response is a failure too: the leader hangs or has crashed.
        counts_silence = not good and not subject.has(faults.WAITS_FOR_ALL)
        failed = [put for put in puts if put.reports_failure or (counts_silence and put.written.response is None)]
        evidence = f"quorum {quorum}, {quorum} followers alive: {good} of {len(puts)} writes acknowledged"
        if len(failed) >= 2:
            lines = [self._nodes.shell_line(Action.KILL, dead), subject.curl_write("a", "1")]
            picture = self._picture(dead, Action.KILL, "fails", "bad")
            subject.found(
                faults.DEAD_FOLLOWER, f"{evidence}; one failed with: {failed[0].response_text}", picture, *lines
            )
            return True
        subject.withdraw(faults.DEAD_FOLLOWER, Verdict.UNDECIDED, evidence)
        subject.conclude(Verdict.OK if good == len(puts) else Verdict.UNDECIDED, evidence, faults.DEAD_FOLLOWER)
        return False

    async def probe_too_few_alive(self, quorum: int) -> None:
        """Kill one follower more."""
        dead = self._subject.followers[: len(self._subject.followers) - quorum + 1]
        await self._nodes.do(Action.KILL, dead)
        limit_ms = max(self._limit_ms, self._degraded_ms + MARGIN_MS)
        puts = await asyncio.gather(*(self._subject.put(timeout_ms=limit_ms) for _ in range(2)))
        self._too_few += [(put, dead, Action.KILL) for put in puts]

    async def probe_alone(self, timeout_ms: float) -> None:
        """Kill all followers, and judge the response and the earlier ones with too few followers."""
        subject, followers = self._subject, self._subject.followers
        await self._nodes.do(Action.KILL, followers)
        put = await subject.put(timeout_ms=timeout_ms)
        evidence = f"{subject.at_quorum}no follower alive: a write got {put.response_text}"
        lines = [self._nodes.shell_line(Action.KILL, followers), subject.curl_write("a", "1", options="-i")]
        if subject.is_usual_success(put):
            picture = self._picture(followers, Action.KILL, "succeeds", "bad")
            subject.found(faults.SUCCESS_WITHOUT_QUORUM, evidence, picture, *lines)
            others = (*ALONE_FAULTS, faults.LEADER_COUNTED, faults.QUORUM_IGNORED)
            return subject.conclude(Verdict.SKIPPED, "no write fails", *others)
        if 200 <= put.written.status < 300:
            picture = self._picture(followers, Action.KILL, str(put.written.status), "bad")
            subject.found(faults.FAILURE_IN_BODY, evidence, picture, *lines)
        if put.written.response is None:
            evidence = f"{subject.at_quorum}no follower alive, and {put.response_text}"
        verdict = Verdict.UNDECIDED if put.written.response is None else Verdict.OK
        subject.conclude(verdict, evidence, faults.SUCCESS_WITHOUT_QUORUM, faults.FAILURE_IN_BODY)
        self._judge_too_few()
        self._too_few.clear()
        return await self._probe_visible(put, lines)

    def _judge_too_few(self) -> None:
        subject = self._subject
        for put, others, action in reversed(self._too_few):
            if subject.is_usual_success(put):
                running = counted(len(subject.followers) - len(others), "follower")
                evidence = f"{subject.at_quorum}only {running} running: a write got {put.response_text}"
                lines = [self._nodes.shell_line(action, others), subject.curl_write("a", "1")]
                picture = self._picture(others, action, "succeeds", "bad")
                return subject.found(faults.LEADER_COUNTED, evidence, picture, *lines)
        if self._too_few:
            evidence = f"{subject.at_quorum}one follower too few: none of {len(self._too_few)} writes was acknowledged"
            subject.conclude(Verdict.OK, evidence, faults.LEADER_COUNTED)
        return None

    async def _probe_visible(self, put: Put, lines: Sequence[str]) -> None:
        subject, fault = self._subject, faults.FAILED_WRITE_VISIBLE
        is_visible = await subject.holds(subject.leader, put.key, put.value)
        if is_visible:
            what = "a write that failed" if put.written.response else "a write that is not acknowledged"
            picture = self._picture(subject.followers, Action.KILL, "has the value", "bad")
            subject.found(fault, f"{what} can be read from the leader", picture, *lines, subject.curl_read("a"))
        elif is_visible is None:
            subject.conclude(Verdict.UNDECIDED, "the leader serves no reads without its followers", fault)
        else:
            subject.conclude(Verdict.OK, "a write that failed cannot be read", fault)

    # --- another quorum ---

    async def probe_quorum_changed(self, earlier: int, limit_ms: float = 0.0) -> None:
        """At a higher quorum, leave only as many followers running as the `earlier` quorum needed."""
        subject = self._subject
        paused = subject.followers[earlier:]
        put = await self._put_while_paused(paused, limit_ms)
        evidence = f"{subject.at_quorum}only {counted(earlier, 'follower')} running: "
        if not subject.is_usual_success(put):
            return subject.conclude(Verdict.OK, f"{evidence}a write was not acknowledged", faults.QUORUM_IGNORED)
        lines = [self._nodes.shell_line(Action.PAUSE, paused), subject.curl_write("a", "1")]
        picture = self._picture(paused, Action.PAUSE, "succeeds", "bad")
        return subject.found(faults.QUORUM_IGNORED, f"{evidence}a write got {put.response_text}", picture, *lines)

    def _picture(self, down: Sequence[str], action: Action, result: str, tone: Tone) -> Grid:
        state = "paused" if action is Action.PAUSE else "killed"
        rows: dict[str, list[tuple[str, Tone]]] = {self._subject.leader: [(f"write: {result}", tone)]}
        for node in self._subject.followers:
            rows[node] = [(state, "neutral") if node in down else ("running", "good")]
        return Grid(
            f"The nodes during the write{f', at {q}' if (q := self._subject.at_quorum[:-2]) else ''}.", [""], rows
        )
