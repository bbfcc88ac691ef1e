"""Rendering its plots takes most of the CPU time of a short run, so tests of other things leave that out."""

from unittest import mock


def without_rendering():
    """A decorator or context manager. The figures are still built, but matplotlib saves each as an empty file."""
    return mock.patch("matplotlib.figure.Figure.savefig", mock.Mock())
