"""The integers of counters and of Redis commands: signed, of 64 bits, and written without a leading zero."""

import re

INTEGER_MIN, INTEGER_MAX = -(1 << 63), (1 << 63) - 1
INTEGER = re.compile(rb"0|-?[1-9][0-9]{0,18}")


def parse_integer(raw: bytes) -> int | None:
    """The integer that these bytes spell; `None` if they spell none."""
    if INTEGER.fullmatch(raw) and INTEGER_MIN <= (number := int(raw)) <= INTEGER_MAX:
        return number
    return None
