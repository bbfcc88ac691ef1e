"""Escaping of control characters."""

import pytest

from retinue.plumbing.escaping import escape_controls

pytestmark = pytest.mark.quick


def test_controls_are_escaped_unless_they_are_kept():
    assert escape_controls("a\x1b\x7f\u202e\u2028\ud800\n\tb", keep="\t") == r"a\x1b\x7f\u202e\u2028\ud800\n" + "\tb"


def test_text_that_steers_nothing_stays():
    text = "caf\u00e9\u00a0\U0001f469\u200d\U0001f4bb \\n"
    assert escape_controls(text) == text
