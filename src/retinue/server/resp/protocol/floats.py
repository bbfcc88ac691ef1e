"""The arithmetic of INCRBYFLOAT, which is decimal within the range of a double, and scores, which are doubles."""

import math
import re
import sys
from decimal import Decimal, InvalidOperation, localcontext

from retinue.server.resp.protocol.replies import NULLS, CommandError, bulk

# More than Redis keeps, so that 64-bit integers stay exact.
FLOAT_DIGITS = 34

# Numbers are stored without an exponent, so the range also bounds their length.
_SMALLEST, _LARGEST = Decimal("1e-324"), Decimal(sys.float_info.max)

# `Decimal` alone would take spaces, underscores and NaN as well.
_FLOAT = re.compile(rb"[+-]?(?:(?:[0-9]++\.?[0-9]*+|\.[0-9]++)(?:e[+-]?[0-9]++)?|inf(?:inity)?)", re.IGNORECASE)

_NOT_A_FLOAT = "ERR value is not a valid float"
_NOT_FINITE = "ERR increment would produce NaN or Infinity"


def parse_float(raw: bytes, message: str = _NOT_A_FLOAT) -> Decimal:
    """Parse a decimal number, which may be infinite. Raises `CommandError`."""
    if not _FLOAT.fullmatch(raw):
        raise CommandError(message)
    try:
        number = Decimal(raw.decode())
    except InvalidOperation:  # An exponent of more than 18 digits.
        raise CommandError(message) from None
    if number and number.is_finite() and not _SMALLEST <= number.copy_abs() <= _LARGEST:
        raise CommandError(message)
    return number or Decimal(0)


def add_floats(first: Decimal, second: Decimal) -> bytes:
    """The sum as it is stored: no exponent, no trailing zeros, no negative zero. Raises `CommandError`."""
    if first.is_infinite() or second.is_infinite():
        raise CommandError(_NOT_FINITE)
    with localcontext(prec=FLOAT_DIGITS):
        total = (first + second).normalize()
    if total.copy_abs() > _LARGEST:
        raise CommandError(_NOT_FINITE)
    return b"0" if total.copy_abs() < _SMALLEST else f"{total:f}".encode()


# --- scores ---

_INTEGER_SCORE = float(1 << 62)


def parse_score(raw: bytes, message: str = _NOT_A_FLOAT) -> float:
    """Parse a score: a double that neither overflows nor underflows. Raises `CommandError`."""
    if not (raw.isdigit() or _FLOAT.fullmatch(raw)):
        raise CommandError(message)
    score = float(raw)
    if (not score or math.isinf(score)) and raw.lower().partition(b"e")[0].strip(b"+-.0infty"):
        raise CommandError(message)
    return score


def parse_bound(raw: bytes) -> float:
    """Parse an end of a range of scores, which Redis reads more leniently than a score. Raises `CommandError`."""
    if raw and not _FLOAT.fullmatch(raw):
        raise CommandError("ERR min or max is not a float")
    return float(raw or 0)


def score_text(score: float) -> bytes:
    """The shortest text that reads back as this score, laid out as Valkey does."""
    if score.is_integer() and abs(score) <= _INTEGER_SCORE:
        return b"%d" % int(score) if score else b"%.0f" % score  # Zero may have a sign.
    text = b"%r" % score
    if b"e" not in text and (len(text) - text.find(b".") <= 7 or 0.001 <= abs(score) < 10_000):
        return text
    sign, (mantissa, _, power) = b"-" * (score < 0), text.lstrip(b"-").partition(b"e")
    whole, _, fraction = mantissa.partition(b".")
    digits, scale = (whole + fraction).lstrip(b"0"), int(power or 0) - len(fraction)
    if 0 <= scale < 8:
        return sign + digits + b"0" * scale
    if -7 < scale < 0:
        return b"%.*f" % (-scale, score)
    return b"%b%b%b%be%+d" % (sign, digits[:1], b"." * (len(digits) > 1), digits[1:], scale + len(digits) - 1)


def score_reply(protocol: int, score: float | None) -> bytes:
    """The reply with a score: a double, which is a bulk string in RESP2; or null for `None`."""
    if score is None:
        return NULLS[protocol]
    return b",%b\r\n" % score_text(score) if protocol == 3 else bulk(score_text(score))
