"""Reading PEM files that an editor has saved in another encoding, or that were joined without a line break."""

import re
from pathlib import Path

LIMIT_BYTES = 16 << 20
"""How much of a PEM file is read. It is far more than any bundle of CAs has."""


def read_pem(file: Path) -> bytes:
    """Read a file in the form that OpenSSL needs: ASCII, with each block on a new line. Raises `OSError`.

    PEM is ASCII, so dropping the zero bytes decodes UTF-16, also where only a part of a joined file has it.
    """
    with file.open("rb") as opened:
        content = opened.read(LIMIT_BYTES).replace(b"\0", b"")
    return re.sub(rb"(?<=[^\n])(?=-----BEGIN )", b"\n", content)
