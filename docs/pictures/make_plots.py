"""Generate the plots of the lab's docs: docs/pictures/lab-*.png.

Run ./run.sh retinue lab presets once, then: .venv/bin/python docs/pictures/make_plots.py [RUN FOLDER ...]

The plots of `./run.sh perf` come from real processes, so use an idle machine and copy the printed table to docs/lab.md.
The other experiments run in the simulator, so the same code draws the same plots. If run folders are given, their plots
are used instead.
"""

import io
import sys
import tempfile
from pathlib import Path

from PIL import Image

from retinue import cli
from retinue.lab.reports.folder import RunRecord, read_record

OUTPUT_DIR = Path(__file__).parent
COLOURS = 96

RUNS = {
    "quorum --preset classic --min-delay-ms 0 --max-delay-ms 1000": ("latency", "replicas", "race"),
    "staleness --simulated": ("staleness-over-time",),
    "faults --simulated --schedule leader-killed": ("outcomes",),
    "ordering --simulated": ("ordering-latency-over-rate",),
}
"""The arguments of `retinue lab`, and the plots that the docs take from that run."""


def main(folders: list[Path]) -> int:
    """Generate all plots, or take those of the given runs."""
    with tempfile.TemporaryDirectory() as temporary:
        for command in () if folders else RUNS:
            if code := cli.main(["lab", *command.split(), "--seed", "1", "--out", temporary]):
                return code
        for folder in folders or Path(temporary).iterdir():
            record = read_record(folder)
            for plot in _plots_of(record):
                name = plot.removeprefix(f"{record.experiment}-")
                _take(folder / f"{plot}.png", OUTPUT_DIR / f"lab-{record.experiment}-{name}.png")
    return 0


def _plots_of(record: RunRecord) -> tuple[str, ...]:
    """The plots to take from a run. A simulated run never stands in for real processes."""
    return tuple(
        plot
        for command, plots in RUNS.items()
        if command.startswith(record.experiment) and ("--simulated" in command or "--simulated" not in record.command)
        for plot in plots
    )


def _take(source: Path, destination: Path) -> None:
    """Copy a PNG with fewer colours: enough for lines and text, at a quarter of the size."""
    buffer = io.BytesIO()
    Image.open(source).convert("RGB").quantize(COLOURS).save(buffer, format="PNG", optimize=True)
    destination.write_bytes(buffer.getvalue())
    print(f"{destination}: {len(buffer.getvalue()) // 1024} KiB")


if __name__ == "__main__":
    sys.exit(main([Path(argument) for argument in sys.argv[1:]]))
