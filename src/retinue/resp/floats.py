"""The arithmetic of INCRBYFLOAT: decimal, within the range of a double."""

from __future__ import annotations

import re
import sys
from decimal import Decimal, InvalidOperation, localcontext

from retinue.resp.replies import CommandError

# More than Redis keeps, so that 64-bit integers stay exact.
FLOAT_DIGITS = 34

# Numbers are stored without an exponent, so the range also bounds their length.
_SMALLEST, _LARGEST = Decimal("1e-324"), Decimal(sys.float_info.max)

# `Decimal` alone would take spaces, underscores and NaN as well.
_FLOAT = re.compile(rb"[+-]?(?:(?:[0-9]++\.?[0-9]*+|\.[0-9]++)(?:e[+-]?[0-9]++)?|inf(?:inity)?)", re.IGNORECASE)

_NOT_A_FLOAT = "ERR value is not a valid float"
_NOT_FINITE = "ERR increment would produce NaN or Infinity"


def parse_float(raw: bytes) -> Decimal:
    """A number, possibly infinite. Raises `CommandError`."""
    if not _FLOAT.fullmatch(raw):
        raise CommandError(_NOT_A_FLOAT)
    try:
        number = Decimal(raw.decode())
    except InvalidOperation:  # An exponent of more than 18 digits.
        raise CommandError(_NOT_A_FLOAT) from None
    if number and number.is_finite() and not _SMALLEST <= number.copy_abs() <= _LARGEST:
        raise CommandError(_NOT_A_FLOAT)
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
