"""Escaping of control characters, so that untrusted text can neither steer a terminal nor forge a line of a log."""

import unicodedata
from collections.abc import Callable

_CONTROL_CATEGORIES = ("Cc", "Cf", "Cs", "Zl", "Zp")
"""Unicode categories that a terminal might interpret: controls, formats, surrogates, line and paragraph separators."""

_JOINER = "\u200d"
"""A format character that joins emoji and changes nothing else."""


def _as_in_python(character: str) -> str:
    return character.encode("unicode_escape").decode("ascii")


def escape_controls(text: str, keep: str = "", escape: Callable[[str], str] = _as_in_python) -> str:
    """The text with an escape sequence in place of each control character, except those in `keep`."""
    if text.isprintable():
        return text
    candidates = set(text) - {*keep, _JOINER}
    controls = (each for each in candidates if unicodedata.category(each) in _CONTROL_CATEGORIES)
    return text.translate({ord(each): escape(each) for each in controls})
