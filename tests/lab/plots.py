"""Helpers for plots. Rendering takes most of the CPU time of a short run, so tests of other things leave it out."""

from unittest import mock

from matplotlib.text import Text

from retinue.lab.results import Plot

PRINTED_INCHES = 17 / 2.54


def without_rendering():
    """A decorator or context manager. The figures are still built, but matplotlib saves each as an empty file."""
    return mock.patch("matplotlib.figure.Figure.savefig", mock.Mock())


def assert_readable(plot: Plot) -> None:
    """All text of the plot is inside it, and has at least 9 points if the plot is printed 17 cm wide."""
    figure = plot.figure
    figure.draw_without_rendering()
    smallest = min(text.get_fontsize() for text in figure.findobj(Text) if text.get_text())
    assert smallest * PRINTED_INCHES / figure.get_figwidth() >= 9
    assert all(figure.bbox_inches.contains(*corner) for corner in figure.get_tightbbox().corners())
