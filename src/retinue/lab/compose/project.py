"""Finding a project's compose file, which `docker compose config` resolves."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from retinue.errors import SettingsError
from retinue.lab.compose.docker import DockerError, docker
from retinue.lab.compose.source import folders_below

Config = dict[str, Any]
"""A compose file or a part of it, as `docker compose config` prints it."""

MAX_DEPTH = 3
UNKNOWN_FILE = "an env_file whose path cannot be checked"
_USUAL = re.compile(r"(docker-)?compose\.ya?ml")
_OTHER = re.compile(r"(?i).*compose.*\.ya?ml")


class Project(NamedTuple):
    """A resolved project."""

    root: Path
    """The folder that the user gave. The project may use nothing outside it."""
    file: Path
    config: Config
    env_files: dict[str, list[str]]
    """The files whose variables `config` includes, by service."""
    overrides: tuple[Path, ...] = ()


def head_of(file: Path) -> bytes:
    """The first megabyte of a file; nothing if it cannot be read."""
    with suppress(OSError):
        if file.is_file():
            with file.open("rb") as opened:
                return opened.read(1 << 20)
    return b""


def unescaped(path: str) -> Path:
    """A path as Compose prints it, where `$$` stands for `$`."""
    return Path(path.replace("$$", "$"))


def find_file(given: Path) -> tuple[Path, Path]:
    """The root and the compose file of a project, given either. Raises `SettingsError`."""
    if given.is_file():
        return given.parent.resolve(), given.parent.resolve() / given.name
    if not given.is_dir():
        raise SettingsError(f"{given} does not exist: name the folder of a project that has a compose file.")
    root = given.resolve()
    files = [
        place / name
        for place, names in folders_below(root)
        for name in names
        if len(place.relative_to(root).parts) <= MAX_DEPTH and _OTHER.fullmatch(name) and "override" not in name
    ]
    if not files:
        raise SettingsError(f"{given} has no compose file: name the folder with the docker-compose.yml, or the file.")

    def rank(file: Path) -> tuple[bool, bool, int]:
        text = head_of(file)
        return not re.search(rb"(?i)leader|quorum|follower", text), not _USUAL.fullmatch(file.name), len(file.parts)

    best, *others = sorted(files, key=rank)
    if rivals := [file for file in others if rank(file) == rank(best) and file.parent != best.parent]:
        names = ", ".join(str(file.parent.relative_to(root)) for file in (best, *rivals[:4]))
        raise SettingsError(f"{given} has several projects ({names}): name the folder of one, or of each.")
    return root, best


async def load(given: Path) -> Project:
    """Resolve the project in a folder, as `docker compose up` there would. Raises `SettingsError`."""
    root, file = find_file(given)
    overrides = _overrides(file) if _USUAL.fullmatch(file.name) and given.name != file.name else ()
    options = [word for each in (file, *overrides) for word in ("--file", each.name)]
    if not re.search(r"[a-z0-9]", file.parent.name.lower()):  # Compose can derive no project name.
        options += ["--project-name", "project"]

    async def config(*flags: str) -> Config:
        text = await docker("compose", *options, "config", "--format", "json", *flags, cwd=file.parent)
        resolved: Config = json.loads(text)
        return resolved

    try:
        resolved = await config()
        if len(resolved.get("services") or ()) < 2:
            options += ["--profile", "*"]
            resolved = await config()
    except (DockerError, ValueError) as error:
        reason = error.detail.splitlines()[-1] if isinstance(error, DockerError) else "its output is too large"
        raise SettingsError(f"Compose cannot read {file.relative_to(root)}: {reason}") from None
    uses_files = any(b"env_file" in head_of(each) for each in (file, *overrides))
    env_files = dict.fromkeys(resolved.get("services") or (), [UNKNOWN_FILE] if uses_files else [])
    for flag in ("--no-env-resolution", "--no-interpolate"):  # The first is newer; the second fails on some files.
        with suppress(DockerError, ValueError):
            services = (await config(flag)).get("services") or {}
            env_files = {name: [*_env_files(service, file.parent)] for name, service in services.items()}
            break
    return Project(root, file, resolved, env_files, overrides)


def _overrides(file: Path) -> tuple[Path, ...]:
    names = (f"{prefix}compose.override.{suffix}" for prefix in ("", "docker-") for suffix in ("yml", "yaml"))
    return tuple(file.parent / name for name in names if (file.parent / name).exists())[:1]


def _env_files(service: Config, folder: Path) -> Iterator[str]:
    listed = service.get("env_file") or []
    for entry in [listed] if isinstance(listed, str) else listed:
        path = entry["path"] if isinstance(entry, dict) else entry
        yield UNKNOWN_FILE if "${" in path else str(folder / path)
