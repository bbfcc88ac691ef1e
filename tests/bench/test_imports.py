"""Import rules of `bench/`: no cycles, and matplotlib is optional."""

import ast
import graphlib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from bench.harness.running import CHECKOUT

WITHOUT_MATPLOTLIB = """
import sys
sys.modules["matplotlib"] = None
from bench import peers
from bench.harness import running
with running.optional_plot("unused.png"):
    from bench.harness import plots
"""


def imported_names(file: Path) -> Iterator[str]:
    """Every dotted name that a file imports, also inside functions and under `TYPE_CHECKING`."""
    for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def test_there_is_no_import_cycle() -> None:
    graph = {
        ".".join(file.relative_to(CHECKOUT).with_suffix("").parts).removesuffix(".__init__"): set(imported_names(file))
        for file in (CHECKOUT / "bench").rglob("*.py")
    }
    assert "bench.harness.plots" in graph["bench.peers"], "imports inside functions must count"
    graphlib.TopologicalSorter(graph).prepare()  # Raises `CycleError`, which names the cycle.


def test_the_scripts_do_not_need_matplotlib() -> None:
    printed = subprocess.check_output([sys.executable, "-c", WITHOUT_MATPLOTLIB], cwd=CHECKOUT, text=True)
    assert "is not installed" in printed
