"""Escaping of control characters."""

import pytest

from retinue.plumbing.escaping import escape_controls

pytestmark = pytest.mark.quick

ORDINARY_TEXTS = [
    "山田\N{IDEOGRAPHIC SPACE}太郎",
    "Prix\N{NO-BREAK SPACE}:",
    "می\N{ZERO WIDTH NON-JOINER}خواهم",
    "PDF\N{ZERO WIDTH NON-JOINER}های",
    "\N{ARABIC END OF AYAH}٣",
    "سطر\N{RIGHT-TO-LEFT MARK} 1",
    "ภาษา\N{ZERO WIDTH SPACE}ไทย",
    "\N{HEAVY BLACK HEART}\ufe0f\N{ZERO WIDTH JOINER}\N{FIRE}",
    "\N{WAVING BLACK FLAG}\U000e0067\U000e0062\U000e0077\U000e006c\U000e0073\N{CANCEL TAG}",
]


def test_controls_are_escaped_unless_they_are_kept():
    assert escape_controls("a\x1b\x7f\u202e\u2028\ud800\n\tb", keep="\t") == r"a\x1b\x7f\u202e\u2028\ud800\n" + "\tb"


def test_text_that_steers_nothing_stays():
    text = "caf\u00e9\u00a0\U0001f469\u200d\U0001f4bb \\n"
    assert escape_controls(text) == text


@pytest.mark.parametrize("text", ORDINARY_TEXTS, ids=ascii)
def test_the_spelling_of_any_script_stays_beside_a_control(text):
    assert escape_controls(f"{text}\x1b") == rf"{text}\x1b"


@pytest.mark.parametrize("hidden", ["\u200c", "\u200d\u200d", "\u200b", "\u2066", "\U000e0067\U000e007f"], ids=ascii)
def test_nothing_can_hide_in_an_ascii_word(hidden):
    assert escape_controls(f"ad{hidden}min").isascii()
