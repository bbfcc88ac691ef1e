"""Probes that pause and kill followers, to see which confirmations a response really waits for."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from retinue.cluster.local.faults import Action
from retinue.errors import ClusterError
from retinue.lab.grader.probes import defects, recipes
from retinue.lab.grader.probes.findings import RUN_AGAIN, Grid, ProbeOutcome, Tone
from retinue.lab.grader.probes.nodes import Nodes
from retinue.lab.grader.probes.subject import Put, Subject
from retinue.lab.grader.probes.waiting import MARGIN_MS, PROMPT_MS, Pace, Watched, watch
from retinue.lab.histories.diagnosis import counted

TRIES = 5
NOISY_MS = 100.0
"""The machine's timing noise above which three writes, instead of two, must be seen to wait for paused followers."""
DEGRADED_ROUNDS = 3
DEGRADED_TIMEOUT_MS = 8000.0

WAITING_DEFECTS = (defects.WAITS_FOR_ALL, defects.WAITS_FOR_TOO_MANY, defects.WAITS_FOR_FIXED)
ALONE_DEFECTS = (defects.SUCCESS_WITHOUT_QUORUM, defects.FAILURE_IN_BODY, defects.FAILED_WRITE_VISIBLE)
NAME_THE_READ = "name their read in --dialect, or add one: the exercise demands that followers serve reads"
_BY_HAND = "stop followers by hand, and see how long a write takes and what it gets"


class FailureProbes:
    """The probes that pause and kill the followers of one solution. `pace` is its speed under its first settings."""

    def __init__(self, subject: Subject, nodes: Nodes, pace: Pace) -> None:
        self.holds_lock = False
        """Whether a write that waited for its quorum was seen to keep another write from being sent."""
        self.had_copies = True
        """Whether every write that waited for paused followers was seen to arrive at all the running followers."""
        self._subject = subject
        self._nodes = nodes
        self._pace = pace
        self._waited_ms: list[float] = []
        self._has_failed_with_dead = False
        self._degraded_ms = 0.0
        self._too_few: list[tuple[Watched, Sequence[str], Action]] = []
        """The writes made with one follower too few for the quorum, each with the stopped followers and the action."""

    async def _disturb(self, action: Action, nodes: Sequence[str]) -> None:
        self._subject.is_healthy = False
        await self._nodes.do(action, nodes)

    # --- paused followers ---

    @asynccontextmanager
    async def _paused(self, nodes: Sequence[str]) -> AsyncIterator[None]:
        await self._disturb(Action.PAUSE, nodes)
        try:
            yield
        finally:
            await self._nodes.do(Action.RESUME, nodes)

    async def _watch(self, down: Sequence[str], pace: Pace | None = None) -> Watched:
        running = [node for node in self._subject.followers if node not in down]
        return await watch(self._subject, running, pace or self._pace)

    async def _watch_paused(self, paused: Sequence[str], pace: Pace | None = None) -> Watched:
        async with self._paused(paused):
            return await self._watch(paused, pace)

    async def _waits_for(self, paused: Sequence[str]) -> bool:
        """Pause these followers, and find out whether writes wait for them.

        One write that is acknowledged promptly shows that they do not. A slow write counts as waiting only if a control
        write with all followers then takes less. A failed write does not count if writes have failed with all nodes up
        too. Raises `ClusterError` if there is no evidence either way.
        """
        waits: list[Watched] = []
        fails_anyway = not all(put.is_acknowledged for put in self._subject.healthy_writes)
        for _ in range(TRIES):
            watched = await self._watch_paused(paused)
            if watched.is_prompt:
                return False
            control = await self._subject.put()
            if control.is_acknowledged and control.written.latency_ms + PROMPT_MS < watched.waited_ms:
                waits += [] if watched.is_acknowledged or (fails_anyway and watched.put) else [watched]
            if len(waits) >= 2 + (self._pace.idle_ms > NOISY_MS):
                self._waited_ms = [each.waited_ms for each in waits]
                self.had_copies &= all(each.has_copies for each in waits)
                return True
        raise ClusterError(
            f"with {counted(len(paused), 'follower')} paused, writes were slow, but did not clearly wait"
        )

    async def probe_waiting(self, quorum: int, *, responds_early: bool) -> None:
        """Judge which followers a write waits for, by pausing those that the quorum can spare."""
        subject, followers = self._subject, self._subject.followers
        spare = len(followers) - quorum
        first, last = followers[:spare], followers[quorum:]
        if subject.has(defects.WAITS_FOR_ALL):
            # A leader with a very short timeout is prompt once by chance.
            if not ((await self._watch_paused(last)).is_prompt and (await self._watch_paused(last)).is_prompt):
                return subject.conclude(ProbeOutcome.SKIPPED, "it waits for all", *WAITING_DEFECTS)
            subject.withdraw(defects.WAITS_FOR_ALL, ProbeOutcome.UNDECIDED, "paused followers did not delay a write")
        blocking = [paused for paused in (last, first) if await self._waits_for(paused)]
        if len(blocking) == 2 and (spare == 1 or await self._waits_for(last[-1:])) and not responds_early:
            self._found_waiting(defects.WAITS_FOR_ALL, last[-1:])
        elif len(blocking) == 2 and spare > 1 and not await self._waits_for(first[:1]):
            self._found_waiting(defects.WAITS_FOR_TOO_MANY, last)
        elif blocking:
            self._found_waiting(defects.WAITS_FOR_FIXED, blocking[-1])
        if blocking:
            return subject.conclude(ProbeOutcome.SKIPPED, "it waits for the wrong followers", *WAITING_DEFECTS)
        evidence = f"quorum {quorum}, the first or the last {counted(spare, 'follower')} paused: no write waited"
        return subject.conclude(ProbeOutcome.OK, evidence, *WAITING_DEFECTS)

    def _found_waiting(self, defect: defects.Defect, paused: Sequence[str]) -> None:
        subject = self._subject
        evidence = (
            f"{subject.at_quorum}{' and '.join(paused)} paused, {len(subject.followers) - len(paused)} followers "
            f"running: {len(self._waited_ms)} writes were not acknowledged in {min(self._waited_ms) / 1000:.1f} s"
        )
        picture = self._picture(paused, Action.PAUSE, "waits", "bad")
        recipe = self._recipe(paused, Action.PAUSE, "the write fails, or takes far longer than any delay")
        subject.found(defect, evidence, picture, recipe)

    async def probe_too_few_paused(self, quorum: int) -> None:
        """Make two writes while too many followers are paused: one less than the quorum keeps running.

        The first followers keep running here, and the last ones in `probe_too_few_alive`.
        """
        subject = self._subject
        paused = subject.followers[quorum - 1 :]
        async with self._paused(paused):
            writes = await asyncio.gather(self._watch(paused), self._watch(paused))
        self._too_few += [(each, paused, Action.PAUSE) for each in writes]
        sooner_ms, later_ms = sorted(each.unsent_ms for each in writes)
        self.holds_lock = later_ms > sooner_ms + self._pace.max_delay_ms + PROMPT_MS + 2 * self._pace.idle_ms

    # --- dead followers ---

    async def _write_in_pairs(self) -> list[Put]:
        puts: list[Put] = []
        timeout_ms = DEGRADED_TIMEOUT_MS + self._pace.slowest_ms
        for _ in range(DEGRADED_ROUNDS):
            puts += await asyncio.gather(*(self._subject.put(timeout_ms=timeout_ms) for _ in range(2)))
            if sum(put.written.latency_ms for put in puts) > timeout_ms:
                break
        return puts

    async def probe_dead_followers(self, quorum: int, *, is_repetition: bool = False) -> bool:
        """Kill the followers that the quorum can spare. Return whether a write then fails.

        Such failures are reported as the defect `DEAD_FOLLOWER` only with `is_repetition`, and only if the same writes
        all succeed before the kill.
        """
        subject = self._subject
        dead = subject.followers[: len(subject.followers) - quorum]
        is_sound = is_repetition and all(put.is_acknowledged for put in await self._write_in_pairs())
        await self._disturb(Action.KILL, dead)
        puts = await self._write_in_pairs()
        self._degraded_ms = max((put.written.latency_ms for put in puts if put.is_acknowledged), default=0.0)
        good = sum(put.is_acknowledged for put in puts)
        # Without any success, no response is a failure too: the leader hangs or has crashed.
        counts_silence = not good and not subject.has(defects.WAITS_FOR_ALL)
        failed = [put for put in puts if put.reports_failure or (counts_silence and put.written.response is None)]
        evidence = f"quorum {quorum}, {quorum} followers alive: {good} of {len(puts)} writes acknowledged"
        if len(failed) >= 2 and is_sound:
            picture = self._picture(dead, Action.KILL, "fails", "bad")
            evidence += f"; one failed with: {failed[0].response_text}"
            subject.found(defects.DEAD_FOLLOWER, evidence, picture, self._recipe(dead, Action.KILL, "the write fails"))
        elif good == len(puts) and self._has_failed_with_dead:  # Short delays can hide a send that fails slowly.
            evidence += " under short delays, but writes had failed under longer ones"
            subject.conclude(ProbeOutcome.UNDECIDED, evidence, defects.DEAD_FOLLOWER, advice=RUN_AGAIN)
        elif good == len(puts):
            subject.conclude(ProbeOutcome.OK, evidence, defects.DEAD_FOLLOWER)
        else:
            evidence += ", but writes fail with all followers too" if is_repetition and not is_sound else ""
            advice = f"raise the leader's timeouts, or {RUN_AGAIN}"
            subject.conclude(ProbeOutcome.UNDECIDED, evidence, defects.DEAD_FOLLOWER, advice=advice)
        self._has_failed_with_dead = good < len(puts)
        return self._has_failed_with_dead

    async def probe_too_few_alive(self, quorum: int) -> None:
        """Kill followers until `quorum - 1` are alive, and make two writes, which `probe_alone` judges later."""
        dead = self._subject.followers[: len(self._subject.followers) - quorum + 1]
        await self._disturb(Action.KILL, dead)
        pace = self._pace._replace(slowest_ms=max(self._pace.slowest_ms, self._degraded_ms) + MARGIN_MS)
        writes = await asyncio.gather(self._watch(dead, pace), self._watch(dead, pace))
        self._too_few += [(each, dead, Action.KILL) for each in writes]

    async def probe_alone(self, timeout_ms: float) -> None:
        """Kill all followers, and judge the response to a write.

        Also judge the writes that earlier probes have made while fewer followers ran than the quorum needs.
        """
        subject, followers = self._subject, self._subject.followers
        await self._disturb(Action.KILL, followers)
        put = await subject.put(timeout_ms=timeout_ms)
        evidence = f"{subject.at_quorum}no follower alive: a write got {put.response_text}"
        if subject.is_usual_success(put):
            picture = self._picture(followers, Action.KILL, "succeeds", "bad")
            subject.found(defects.SUCCESS_WITHOUT_QUORUM, evidence, picture, self._recipe(followers, Action.KILL))
            others = (*ALONE_DEFECTS, defects.LEADER_COUNTED, defects.QUORUM_IGNORED)
            return subject.conclude(ProbeOutcome.SKIPPED, "no write fails", *others)
        if 200 <= put.written.status < 300:
            picture = self._picture(followers, Action.KILL, str(put.written.status), "bad")
            recipe = self._recipe(followers, Action.KILL, "the write has a status below 300")
            subject.found(defects.FAILURE_IN_BODY, evidence, picture, recipe)
        if put.written.response is None:
            evidence = f"{subject.at_quorum}no follower alive, and {put.response_text}"
        advice = "give the leader a timeout, after which it responds with an error"
        verdict = ProbeOutcome.UNDECIDED if put.written.response is None else ProbeOutcome.OK
        subject.conclude(verdict, evidence, defects.SUCCESS_WITHOUT_QUORUM, defects.FAILURE_IN_BODY, advice=advice)
        self._judge_too_few()
        await self._probe_visible(put, followers)
        for watched, dead, action in self._too_few:  # A leader may store a write only while it has some followers.
            if action is Action.KILL and watched.put and watched.put.reports_failure:
                await self._probe_visible(watched.put, dead)
        return self._too_few.clear()

    def _judge_too_few(self) -> None:
        subject = self._subject
        for watched, others, action in reversed(self._too_few):
            if (put := watched.put) and subject.is_usual_success(put):
                running = counted(len(subject.followers) - len(others), "follower")
                evidence = f"{subject.at_quorum}only {running} running: a write got {put.response_text}"
                picture = self._picture(others, action, "succeeds", "bad")
                return subject.found(defects.LEADER_COUNTED, evidence, picture, self._recipe(others, action))
        if copied := sum(watched.has_copies for watched, _, _ in self._too_few):
            evidence = f"one follower too few: {counted(copied, 'write')} reached the others without a success"
            subject.conclude(ProbeOutcome.OK, subject.at_quorum + evidence, defects.LEADER_COUNTED)
        elif self._too_few:
            self._conclude_without_copies(f"{subject.at_quorum}one follower too few: ", defects.LEADER_COUNTED)
        return None

    def _conclude_without_copies(self, situation: str, defect: defects.Defect) -> None:
        """Record `undecided` for `defect`, because the write of its probe was not seen on all running followers.

        That a write did not succeed proves nothing unless those followers had it. `situation` begins the evidence.
        """
        why, advice = "no write reached all running followers", _BY_HAND
        if self._subject.target.api.follower_reader is None:
            why, advice = "no write succeeded, but the followers cannot be read", NAME_THE_READ
        self._subject.conclude(ProbeOutcome.UNDECIDED, situation + why, defect, advice=advice)

    async def _probe_visible(self, put: Put, dead: Sequence[str]) -> None:
        subject, defect = self._subject, defects.FAILED_WRITE_VISIBLE
        seen = await subject.target.read(subject.leader, put.key)
        if seen.cell is not None and seen.cell.value == put.value:
            what = "a write that failed" if put.written.response else "a write that is not acknowledged"
            picture = self._picture(dead, Action.KILL, "has the value", "bad")
            recipe = self._recipe(dead, Action.KILL, "the write does not succeed, but the leader has its value")
            subject.found(defect, f"{what} can be read from the leader", picture, recipe)
        elif not seen.responded and seen.status:
            subject.conclude(ProbeOutcome.SKIPPED, "the leader refuses reads without its followers", defect)
        elif not seen.responded:
            advice = "let the leader serve reads while a write waits"
            subject.conclude(
                ProbeOutcome.UNDECIDED, "the leader serves no reads without its followers", defect, advice=advice
            )
        else:
            subject.conclude(ProbeOutcome.OK, "a write that failed cannot be read", defect)

    # --- another quorum ---

    async def probe_quorum_changed(self, earlier: int, slowest_ms: float) -> None:
        """Judge whether the leader obeys a write quorum that was raised from `earlier`.

        Only as many followers keep running as `earlier` needed, so a write must not succeed.
        """
        subject, defect = self._subject, defects.QUORUM_IGNORED
        needed = earlier - subject.has(defects.LEADER_COUNTED)
        paused = subject.followers[needed:]
        watched = await self._watch_paused(paused, self._pace._replace(slowest_ms=slowest_ms))
        evidence = f"{subject.at_quorum}only {counted(needed, 'follower')} running: "
        if (put := watched.put) is None or not subject.is_usual_success(put):
            if watched.has_copies:
                return subject.conclude(ProbeOutcome.OK, f"{evidence}a write reached them, and did not succeed", defect)
            return self._conclude_without_copies(evidence, defect)
        picture = self._picture(paused, Action.PAUSE, "succeeds", "bad")
        return subject.found(
            defect, f"{evidence}a write got {put.response_text}", picture, self._recipe(paused, Action.PAUSE)
        )

    def _recipe(self, down: Sequence[str], action: Action, sign: str = "the write succeeds") -> recipes.Recipe:
        undo = Action.RESUME if action is Action.PAUSE else Action.START
        return recipes.write_between(self._nodes.shell_line(action, down), self._nodes.shell_line(undo, down), sign)

    def _picture(self, down: Sequence[str], action: Action, result: str, tone: Tone) -> Grid:
        state = "paused" if action is Action.PAUSE else "killed"
        rows: dict[str, list[tuple[str, Tone]]] = {self._subject.leader: [(f"write: {result}", tone)]}
        for node in self._subject.followers:
            rows[node] = [(state, "neutral") if node in down else ("running", "good")]
        return Grid(
            f"The nodes during the write{f', at {q}' if (q := self._subject.at_quorum[:-2]) else ''}.", [""], rows
        )
