"""The plot of a soak: a panel for each resource, with a line for each process. Requires matplotlib."""

from collections.abc import Sequence
from pathlib import Path

from bench.soak.growth import Sample
from retinue.lab.reports.figures import GRID, new_axes, new_figure, png, series_style

LABELS = {"memory": "memory (MiB)", "descriptors": "file descriptors", "threads": "threads", "disk": "disk (MiB)"}


def write(samples: Sequence[Sample], file: Path) -> None:
    """Write the plot as PNG. The two rotations that `growths` compares are shaded."""
    figure, last = new_figure(10, 6), samples[-1]
    minutes = [each.time_s / 60 for each in samples]
    for place, (resource, label) in enumerate(LABELS.items(), 1):
        axes = new_axes(figure, "minutes", label, (2, 2, place))
        for rotation in (last.rotation // 2, last.rotation):
            span = [each.time_s / 60 for each in samples if each.rotation == rotation]
            axes.axvspan(span[0], span[-1], color=GRID, alpha=0.5, linewidth=0)
        for number, (process, resources) in enumerate(last.usage.items()):
            if resource in resources:
                style, amounts = series_style(number), [each.usage[process][resource] for each in samples]
                axes.plot(minutes, amounts, color=style.colour, linestyle=style.dash, linewidth=1, label=process)
        axes.set_xlim(0, minutes[-1])
        axes.set_ylim(0, 1.05 * axes.get_ylim()[1])
    figure.legend(*figure.axes[0].get_legend_handles_labels(), loc="outside upper center", ncols=4, frameon=False)
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(png(figure))
