"""Escaping of control characters, so that untrusted text can neither steer a terminal nor forge a line of a log."""

import re
import unicodedata
from collections.abc import Callable

_CONTROL_CATEGORIES = ("Cc", "Cf", "Cs", "Zl", "Zp")
"""Unicode categories that a terminal might interpret: controls, formats, surrogates, line and paragraph separators."""

_JOINABLE = r"[^\x00-\x9f\u2000-\u206f\ud800-\udfff]"
_MARK = r"[\u061c\u200b-\u200f]"
"""Joiners, as in Persian words and in emoji, the zero-width space of Thai, and the direction marks of Arabic."""
_SPELLING = re.compile(
    rf"((?<={_JOINABLE}){_MARK}|{_MARK}(?={_JOINABLE})"
    r"|[\u0600-\u0605\u06dd\u070f\u0890\u0891\u08e2]"  # visible signs of Arabic and Syriac
    r"|\U0001f3f4[\U000e0030-\U000e007a]{3,6}\U000e007f)"  # the flag of a region, such as Wales
)
"""Matches format characters where they belong to the spelling of a text. A mark within ASCII could only deceive."""


def _as_in_python(character: str) -> str:
    return character.encode("unicode_escape").decode("ascii")


def escape_controls(text: str, keep: str = "", escape: Callable[[str], str] = _as_in_python) -> str:
    """The text with an escape sequence in place of each control character, except those in `keep`."""
    if text.isprintable():
        return text
    controls = (each for each in set(text) - {*keep} if unicodedata.category(each) in _CONTROL_CATEGORIES)
    escapes = {ord(each): escape(each) for each in controls}
    return "".join([part if place % 2 else part.translate(escapes) for place, part in enumerate(_SPELLING.split(text))])
