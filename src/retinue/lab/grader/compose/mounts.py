"""Copies of the files and folders that a project mounts, so that its containers cannot change the originals."""

import asyncio
import shutil
import tarfile
import tempfile
from pathlib import Path
from typing import IO

from retinue.errors import ClusterError
from retinue.lab.grader.compose.docker import docker
from retinue.lab.grader.compose.rewriting import LABEL, ProjectCopy

FOLDER_LIMIT_BYTES = 1 << 30


def copy_files(copy: ProjectCopy) -> None:
    """Make a new copy of each mounted file."""
    for place, file in copy.files.items():
        place.unlink(missing_ok=True)
        if file.is_file():
            shutil.copyfile(file, place)
            place.chmod(0o777)


async def fill_volumes(copy: ProjectCopy, image: str) -> None:
    """Copy each mounted folder into its volume, through a container of any `image` that is never started.

    A node's own container would not do: it may have further mounts below the folder's.
    """
    for folder, volume in copy.folders.items():
        options = ("--label", f"{LABEL}={copy.name}", "--network", "none", "--entrypoint", "none")
        await docker("create", "--name", volume, *options, "--volume", f"{volume}:/retinue-copy", "--", image)
        with tempfile.TemporaryFile() as archive:
            await asyncio.to_thread(_pack, folder, archive)
            archive.seek(0)
            await docker("cp", "-", f"{volume}:/retinue-copy", stdin=archive)


def _pack(folder: Path, archive: IO[bytes]) -> None:
    """Archive a folder, which may be missing, so that any user of a container can write to it. Links stay links."""
    total = 0

    def chosen(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
        nonlocal total
        if Path(entry.name).name == ".git" or entry.isdev() or (folder / entry.name / "pyvenv.cfg").exists():
            return None
        if (total := total + entry.size) > FOLDER_LIMIT_BYTES:
            raise ClusterError(
                f"The mounted folder {folder} is larger than {FOLDER_LIMIT_BYTES >> 30} GiB: mount less."
            )
        entry.mode = (entry.mode & 0o777) | (0o777 if entry.isdir() else 0o666)
        entry.uid = entry.gid = 0  # A rootless engine maps only 65,536 ids.
        entry.uname = entry.gname = ""
        return entry

    try:
        with tarfile.open(fileobj=archive, mode="w") as tar:
            if folder.is_dir():
                tar.add(folder, ".", filter=chosen)
    except OSError as error:
        raise ClusterError(f"The mounted folder {folder} cannot be copied: {error}.") from None
