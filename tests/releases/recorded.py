"""What `record.py` has recorded of each release."""

from __future__ import annotations

import tarfile
from pathlib import Path

HERE = Path(__file__).parent
RELEASES = sorted(file.parent.name for file in HERE.glob("*/interface.txt"))
FORMAT_3 = "2234b9b"


def unpack(release: str, name: str, folder: Path) -> Path:
    """Put the files of the archive `cluster` or `results` into a folder."""
    with tarfile.open(HERE / release / f"{name}.tar.xz") as archive:
        for member in archive:
            file = folder / member.name
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(archive.extractfile(member).read())
    return folder
