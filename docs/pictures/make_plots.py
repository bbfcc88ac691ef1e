"""Generate the plots of the lab's docs: docs/pictures/lab-*.png.

Run ./run.sh retinue lab presets once, then: .venv/bin/python docs/pictures/make_plots.py [RUN FOLDER ...]

Experiments run in the simulator, so the same code draws the same plots. If run folders are given, their plots are used
instead.
"""

from __future__ import annotations

import io
import sys
import tempfile
from pathlib import Path

from PIL import Image

from retinue import cli
from retinue.lab.reports.folder import read_record

OUTPUT_DIR = Path(__file__).parent
COLOURS = 96

COMMANDS = {
    "quorum": ["--preset", "tail"],
    "consistency": ["--rounds", "20"],
    "staleness": [],
    "faults": ["--schedule", "leader-killed"],
    "ordering": [],
    "throughput": [],
}
"""The experiments and their options."""

PLOTS = {
    "quorum": ("latency", "cumulative"),
    "consistency": ("consistency-grid", "consistency-over-time"),
    "staleness": ("staleness-over-time",),
    "faults": ("outcomes",),
    "ordering": ("ordering-latency-over-rate",),
    "throughput": ("throughput-over-clients",),
}
"""The plots used in the docs, by experiment."""


def main(folders: list[Path]) -> int:
    """Generate all plots, or take those of the given runs."""
    with tempfile.TemporaryDirectory() as temporary:
        for name, options in {} if folders else COMMANDS.items():
            out = Path(temporary) / name
            code = cli.main(["lab", name, "--simulated", "--seed", "1", *options, "--out", str(out)])
            if code:
                return code
            folders.append(next(out.iterdir()))
        for folder in folders:
            experiment = read_record(folder).experiment
            for plot in PLOTS[experiment]:
                name = plot.removeprefix(f"{experiment}-")
                _take(folder / f"{plot}.png", OUTPUT_DIR / f"lab-{experiment}-{name}.png")
    return 0


def _take(source: Path, destination: Path) -> None:
    """Copy a PNG with fewer colours: enough for lines and text, at a quarter of the size."""
    buffer = io.BytesIO()
    Image.open(source).convert("RGB").quantize(COLOURS).save(buffer, format="PNG", optimize=True)
    destination.write_bytes(buffer.getvalue())
    print(f"{destination}: {len(buffer.getvalue()) // 1024} KiB")


if __name__ == "__main__":
    sys.exit(main([Path(argument) for argument in sys.argv[1:]]))
