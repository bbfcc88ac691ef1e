"""The defects that `retinue check` finds."""

from docs.tools.markup import table
from retinue.lab.grader.probes.defects import DEFECTS, Defect


def render() -> str:
    """A row for each defect, with the notes last."""
    defects = sorted(DEFECTS.values(), key=lambda defect: not defect.is_demanded)
    return table(["Defect", "Verdict", "What the probe expects", "Usual cause", "Cure"], map(_row, defects))


def _row(defect: Defect) -> list[str]:
    sentences = [f"{text[0].upper()}{text[1:]}." for text in (defect.expected, defect.cause, defect.cure)]
    return [defect.name, "`FAIL`" if defect.is_demanded else "`NOTE`", *sentences]
