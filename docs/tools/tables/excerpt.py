"""The lines of the source that the tour in ARCHITECTURE.md shows."""

import ast
import textwrap
from pathlib import Path

SOURCE = Path(__file__).resolve().parents[3] / "src" / "retinue"

Passage = tuple[str, str, list[tuple[str, str]]]
"""A file, a definition in it, and ranges of its lines. Each range has a part of its first line and of its last line."""

EXCERPTS: dict[str, list[Passage]] = {
    "route": [
        ("server/http/routes.py", "ROUTES", [('_write("PUT", "/kv/{key}"', "keys.put_key")]),
        ("core/replica.py", "Replica._propose", [("if self.leadership", "return"), ("for write", "self._refuse")]),
    ],
    "version": [("core/leader.py", "Leadership.propose", [("version =", "entry =")])],
    "sends": [
        ("core/leader.py", "Leadership._broadcast", [("Replicate(", "Replicate(")]),
        ("node/links/delays.py", "DelayedEntries.replicate", [("for link in links:", "_timer.schedule")]),
    ],
    "delay": [("node/links/network.py", "Network.draw_delays_ms", [("low_ms, width_ms =", "return [low_ms")])],
    "follower": [
        (
            "core/follower.py",
            "Follower._on_append",
            [
                ("for received", "if log.trusted <"),
                ("if log.above.get", "fresh.append"),
                ("save_entries", "save_entries"),
                ("self._acknowledge", "self._acknowledge"),
            ],
        )
    ],
    "newest": [("core/log.py", "Log.newest", [("versions =", "versions[-1]")])],
    "quorum": [
        ("core/leader.py", "Leadership._record", [("pending.acked.append", "pending.acked.append")]),
        ("core/leader.py", "Leadership.may_commit", [("# The write quorum", "return False")]),
    ],
    "response": [("node/node.py", "Node.write", [("await future", "await future"), ("if result.", "raise")])],
}


def render(name: str) -> str:
    """One excerpt as a block of code."""
    passages = "\n\n".join(_render_passage(*passage) for passage in EXCERPTS[name])
    return f"```python\n{passages}\n```"


def _render_passage(path: str, definition: str, ranges: list[tuple[str, str]]) -> str:
    lines = _lines_of(path, definition)
    shown: list[str] = []
    position = 0
    for first, last in ranges:
        start = _find(lines, first, position, definition)
        if shown and start > position:
            shown.append(lines[start].removesuffix(lines[start].lstrip()) + "...")
        position = _find(lines, last, start, definition) + 1
        shown += lines[start:position]
    return f"# {path}, in {definition}\n" + textwrap.dedent("\n".join(shown))


def _lines_of(path: str, definition: str) -> list[str]:
    """The lines of a function, a method or an annotated constant."""
    text = (SOURCE / path).read_text(encoding="utf-8")
    body = ast.parse(text).body
    for name in definition.split("."):
        (found,) = [node for node in body if _name_of(node) == name]
        body = getattr(found, "body", [])
    return text.splitlines()[found.lineno - 1 : found.end_lineno]


def _name_of(node: ast.stmt) -> str:
    return ast.unparse(node.target) if isinstance(node, ast.AnnAssign) else getattr(node, "name", "")


def _find(lines: list[str], part: str, start: int, definition: str) -> int:
    for index in range(start, len(lines)):
        if part in lines[index]:
            return index
    raise LookupError(f"{definition} has no line with {part!r} any more: update EXCERPTS, and the tour around it")
