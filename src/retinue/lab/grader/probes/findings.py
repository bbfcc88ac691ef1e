"""The result of a probe, and the grids and timelines that show its evidence."""

import enum
from typing import Literal

import msgspec

from retinue.lab.grader.probes.defects import DEFECTS


class ProbeOutcome(enum.StrEnum):
    """How a probe ended."""

    OK = "ok"
    """The probe could have exposed the defect, and did not."""
    FOUND = "found"
    UNDECIDED = "undecided"
    """The probe ran, but its evidence is not enough."""
    SKIPPED = "skipped"
    """The probe does not apply, or cannot run here."""


RUN_AGAIN = "run the check again when the machine is less busy"
"""The advice for a probe that is undecided only because the machine was busy."""
CURE_LOST_SENDS = "cure the lost sends, and check again"

Tone = Literal["good", "bad", "neutral"]


class Grid(msgspec.Struct, tag=True):
    """What each node holds: a row per node, a column per key."""

    caption: str
    columns: list[str]
    rows: dict[str, list[tuple[str, Tone]]]

    def last(self, most: int, plural: str) -> Grid:
        """The grid with only its last `most` columns, and a note on that. `plural` names what the columns are."""
        if len(self.columns) <= most:
            return self
        caption = f"{self.caption} These are the last {most} of {len(self.columns)} {plural}."
        return Grid(caption, self.columns[-most:], {node: row[-most:] for node, row in self.rows.items()})


class Mark(msgspec.Struct):
    """An event on a timeline: a dot, or a bar for a response."""

    at_ms: float
    tone: Tone
    is_response: bool = False


class Timeline(msgspec.Struct, tag=True):
    """What happened when: a row per node or client."""

    caption: str
    rows: dict[str, list[Mark]]


class ProbeResult(msgspec.Struct):
    """The result of the probe for one defect."""

    fault: str
    """The name of the defect. The field is called `fault` because the JSON output uses that key."""
    verdict: ProbeOutcome
    evidence: str
    picture: Grid | Timeline | None = None
    reproduce: list[str] = []
    """Shell lines that show the defect."""
    advice: str = ""
    """What the user can do to get a verdict, if the probe is undecided."""
    preparation: str = ""
    """What to know before running the lines of `reproduce`."""
    hidden_by: str = ""
    """The defect because of which this probe was skipped."""

    @property
    def label(self) -> str:
        """`FAIL` or `NOTE` for a defect that was found, else the verdict."""
        if self.verdict is not ProbeOutcome.FOUND:
            return self.verdict.value
        return "FAIL" if DEFECTS[self.fault].is_demanded else "NOTE"

    @property
    def title(self) -> str:
        """The words that go with the label: the defect if it was found, else what the probe expects."""
        return self.fault if self.verdict is ProbeOutcome.FOUND else DEFECTS[self.fault].expected
