"""The running solution that the probes examine, and their findings so far."""

import itertools
import secrets
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from retinue.client.exchange import parse_address
from retinue.client.pool import Pool
from retinue.client.trust import Trust
from retinue.core.events import Outcome
from retinue.lab.grader.probes.defects import DEFECTS, Defect
from retinue.lab.grader.probes.findings import RUN_AGAIN, Grid, ProbeOutcome, ProbeResult, Timeline
from retinue.lab.grader.probes.recipes import Recipe
from retinue.lab.grader.probes.snippets import UserAccess, preparation, snippet
from retinue.lab.targets.contract import Written
from retinue.lab.targets.dialects import excerpt
from retinue.lab.targets.foreign.discovery import Api
from retinue.lab.targets.foreign.receipts import reports_failure, words_of
from retinue.lab.targets.foreign.target import ForeignServer
from retinue.tokens import checked

RESPONSE_LIMIT_BYTES = 4 << 20
READ_TIMEOUT_S = 5.0
WRITE_TIMEOUT_MS = 10_000.0
SHOWN_RESPONSE_CHARS = 90
UNKNOWN_DELAY_MS = 2000.0
"""The largest delay to assume if it is not known, unless a write took longer."""

Progress = Callable[[str], None]


def pools_at(urls: Mapping[str, str], token: str = "") -> dict[str, Pool]:
    """A connection pool for each node. The pools reuse no connection, because simple servers mishandle keep-alive."""
    headers = {"Connection": "close"} | ({"Authorization": f"Bearer {checked(token)}"} if token else {})
    return {node: Pool(parse_address(url), headers, Trust(), RESPONSE_LIMIT_BYTES) for node, url in urls.items()}


class _RecordingServer(ForeignServer):
    """A target that records each write at the leader in the subject, whichever probe has sent it."""

    def __init__(self, pools: Mapping[str, Pool], api: Api, subject: Subject) -> None:
        super().__init__(pools, api)
        self._subject = subject

    async def _write(self, key: str, value: str | None, **options: Any) -> Written:
        subject = self._subject
        was_warm = self._has_acknowledged  # A leader may refuse writes until it has found its followers.
        written = await super()._write(key, value, **options)
        if options.get("node", self._leading) == self._leading and subject.target is self:
            put = Put(key, value or "", written)
            if was_warm and subject.is_healthy:
                subject.healthy_writes.append(put)
            if value and 200 <= written.status < 300 and put.reports_failure:
                subject.failure_in_body = put
        return written


class Subject:
    """A solution under examination. `connect` points it at the nodes of the latest start."""

    target: ForeignServer

    def __init__(self, progress: Progress) -> None:
        self.progress = progress
        self.quorum: int | None = None
        """The write quorum that the nodes were given, if known. `max_delay_ms` is likewise their largest delay."""
        self.max_delay_ms: float | None = None
        self.assumed_delay_ms = UNKNOWN_DELAY_MS
        """The longest that a send takes if `max_delay_ms` is not known."""
        self.settings_line = ""
        """The variables that the latest start has set, as `NAME=value` words."""
        self.access = UserAccess()
        self.api: Api | None = None
        """The solution's HTTP routes, as far as they are known, for the shell snippets that reproduce its defects."""
        self.about: dict[str, str] = {}
        """What was discovered about the solution, for the report: its nodes, API and settings."""
        self.suspected: set[Defect] = set()
        """The defects that a probe has seen once, in a way that a stall of the machine can fake.

        They are reported if they show again.
        """
        self.is_healthy = True
        """Whether the nodes run undisturbed, so that writes should succeed.

        That is so if no node was paused or killed since their latest start, and no delay beyond the exercise's range is
        set.
        """
        self.healthy_writes: list[Put] = []
        """The puts and deletes that were sent while `is_healthy` was true."""
        self.failure_in_body: Put | None = None
        """A put whose response had a 2xx status but reported a failure in its body, if any probe has made one."""
        self._signs: dict[Defect, str] = {}
        self._findings: dict[str, ProbeResult] = {}
        self._prefix = f"check{secrets.token_hex(2)}"
        self._numbers = itertools.count(1)

    def connect(self, pools: Mapping[str, Pool], api: Api) -> None:
        """Send requests to these nodes from now on."""
        self.api = api
        self.target = _RecordingServer(pools, api, self)
        self.target.read_timeout_s = READ_TIMEOUT_S

    @property
    def leader(self) -> str:
        """The leader's name."""
        return self.target.nodes[0]

    @property
    def followers(self) -> tuple[str, ...]:
        """The followers' names."""
        return self.target.nodes[1:]

    @property
    def at_quorum(self) -> str:
        """The words "quorum N, " with which a line of evidence begins; empty if the quorum is unknown."""
        return "" if self.quorum is None else f"quorum {self.quorum}, "

    # --- writes ---

    def new_name(self) -> str:
        """A new key or value. It has only letters and digits, which every API can carry."""
        return f"{self._prefix}n{next(self._numbers)}x"

    async def put(self, key: str = "", timeout_ms: float = WRITE_TIMEOUT_MS) -> Put:
        """Write a new value to this key, or to a new one."""
        key, value = key or self.new_name(), self.new_name()
        return Put(key, value, await self.target.write_at(self.leader, key, value, timeout_ms / 1000))

    def is_usual_success(self, put: Put) -> bool:
        """Whether a write got the same response as those of the healthy cluster."""
        response = put.written.response
        words = None if response is None else words_of(response, put.key, put.value)
        return put.is_acknowledged and words is not None and self.target.api.receipts.is_usual(words)

    async def holds(self, node: str, key: str, value: str) -> bool | None:
        """Whether a node has this value; `None` if it cannot be read."""
        seen = await self.target.read(node, key)
        return (seen.cell is not None and seen.cell.value == value) if seen.responded else None

    # --- findings ---

    def found(
        self,
        defect: Defect,
        evidence: str,
        picture: Grid | Timeline,
        recipe: Recipe,
        *,
        settings: str = "",
    ) -> None:
        """Record that the solution has a defect, with the recipe by which a user reproduces it.

        `settings` are the variables that the recipe needs, if they are not those of the latest start.
        """
        if not self.has(defect):
            longest_ms = self.assumed_delay_ms if self.max_delay_ms is None else self.max_delay_ms
            lines = snippet(recipe, self.access, self.api, longest_ms)
            note = preparation(recipe, self.access, settings or self.settings_line, lines)
            self._findings[defect.name] = ProbeResult(
                defect.name, ProbeOutcome.FOUND, evidence, picture, lines, preparation=note
            )

    def conclude(self, verdict: ProbeOutcome, evidence: str, *defects: Defect, advice: str = RUN_AGAIN) -> None:
        """Record a verdict other than `found` for each of these defects.

        It never replaces `found`, and it replaces `ok` only if it is `ok` too.
        """
        for defect in defects:
            if not self.has(defect) and (verdict is ProbeOutcome.OK or self.verdict(defect) is not ProbeOutcome.OK):
                earlier = f"; before that: {self._signs[defect]}" if defect in self._signs else ""
                self._findings[defect.name] = _finding(defect.name, verdict, evidence + earlier, advice)

    def doubt(self, defect: Defect, evidence: str, advice: str) -> None:
        """Record a sign of a defect that is too weak to accuse. It replaces an `ok`, and later verdicts mention it."""
        if not self.has(defect):
            self._signs[defect] = evidence
            self._findings[defect.name] = _finding(defect.name, ProbeOutcome.UNDECIDED, evidence, advice)

    def withdraw(self, defect: Defect, verdict: ProbeOutcome, why: str, advice: str = RUN_AGAIN) -> None:
        """Replace the verdict `found` of a defect, because later evidence explains it away or fails to confirm it."""
        if self.has(defect):
            self._findings[defect.name] = _finding(defect.name, verdict, why, advice)

    def hide(self, defects: Iterable[Defect], by: Defect) -> None:
        """Mark the probes of these defects as skipped, because the defect `by` would hide them.

        A probe that has not run, or has seen a sign of its defect, is left as it is.
        """
        why = f'the defect "{by.name}" would hide it: cure that, and check again'
        for defect in defects:
            if self.verdict(defect) not in (None, ProbeOutcome.FOUND) and defect not in self._signs:
                self._findings[defect.name] = ProbeResult(defect.name, ProbeOutcome.SKIPPED, why, hidden_by=by.name)

    def has(self, defect: Defect) -> bool:
        """Whether this defect has been found."""
        return self.verdict(defect) is ProbeOutcome.FOUND

    def verdict(self, defect: Defect) -> ProbeOutcome | None:
        """The verdict on a defect so far; `None` if it has not been probed."""
        return self._findings[defect.name].verdict if defect.name in self._findings else None

    def findings(self, rest: ProbeOutcome, why: str, advice: str = RUN_AGAIN) -> list[ProbeResult]:
        """One finding for each defect; those without a probe so far get the verdict `rest`."""
        return [self._findings.get(name) or _finding(name, rest, why, advice) for name in DEFECTS]


def _finding(defect: str, verdict: ProbeOutcome, evidence: str, advice: str) -> ProbeResult:
    return ProbeResult(defect, verdict, evidence, advice=advice if verdict is ProbeOutcome.UNDECIDED else "")


class Put:
    """A write of the probes, and its result. A delete has an empty value."""

    def __init__(self, key: str, value: str, written: Written) -> None:
        self.key = key
        self.value = value
        self.written = written

    @property
    def is_acknowledged(self) -> bool:
        """Whether the response reports success."""
        return self.written.outcome is Outcome.COMMITTED

    @property
    def reports_failure(self) -> bool:
        """Whether the response says outright that the write failed."""
        response = self.written.response
        return response is not None and (
            response.status >= 400 or reports_failure(words_of(response, self.key, self.value))
        )

    @property
    def response_text(self) -> str:
        """The response in a few words."""
        response = self.written.response
        if response is None:
            return self.written.detail.rstrip(".")
        text = excerpt(response).replace(self.value, "v") if self.value else excerpt(response)
        text = text.replace(self.key, "k")
        shown = text if len(text) <= SHOWN_RESPONSE_CHARS else f"{text[: SHOWN_RESPONSE_CHARS - 3]}..."
        return f"{response.status} {shown}".strip()
