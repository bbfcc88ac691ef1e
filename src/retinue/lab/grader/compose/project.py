"""Finding a project's compose file, which `docker compose config` resolves."""

import json
import re
import tempfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from retinue.errors import SettingsError
from retinue.lab.grader.compose.docker import DockerError, docker
from retinue.lab.grader.compose.references import references_of
from retinue.lab.grader.compose.source import folders_below

Config = dict[str, Any]
"""A compose file or a part of it, as `docker compose config` prints it."""

MAX_DEPTH = 3
UNKNOWN_FILE = "a file whose path cannot be checked"
_USUAL = re.compile(r"(docker-)?compose\.ya?ml")
_OTHER = re.compile(r"(?i).*compose.*\.ya?ml")


class Project(NamedTuple):
    """A resolved project."""

    root: Path
    """The folder that the user gave. The project may use nothing outside it."""
    file: Path
    config: Config
    env_files: dict[str, list[str]]
    """The files from which Compose takes variables or labels, by service."""
    overrides: tuple[Path, ...] = ()

    @property
    def file_names(self) -> str:
        """The paths of the compose files, relative to `root` and joined by " + "."""
        return " + ".join(str(each.relative_to(self.root)) for each in (self.file, *self.overrides))


def head_of(file: Path) -> bytes:
    """The first megabyte of a file; nothing if it cannot be read."""
    with suppress(OSError):
        if file.is_file():
            with file.open("rb") as opened:
                return opened.read(1 << 20)
    return b""


def unescaped(path: str) -> Path:
    """Convert a path that Compose has printed, in which `$$` stands for `$`."""
    return Path(path.replace("$$", "$"))


def find_file(given: Path) -> tuple[Path, Path]:
    """The root and the compose file of a project, given either. Raises `SettingsError`."""
    if given.is_file():
        return given.parent.resolve(), given.parent.resolve() / given.name
    named = given.absolute().name  # The message may be handed to a student, so it has no path.
    if not given.is_dir():
        raise SettingsError(f"{named} does not exist: name the folder of a project that has a compose file.")
    root = given.resolve()
    files = [
        place / name
        for place, names in folders_below(root)
        for name in names
        if len(place.relative_to(root).parts) <= MAX_DEPTH and _OTHER.fullmatch(name) and "override" not in name
    ]
    if not files:
        raise SettingsError(f"{named} has no compose file: name the folder with the docker-compose.yml, or the file.")

    def rank(file: Path) -> tuple[bool, bool, int]:
        text = head_of(file).replace(b"\0", b"")  # It may be UTF-16.
        return not re.search(rb"(?i)leader|quorum|follower", text), not _USUAL.fullmatch(file.name), len(file.parts)

    best, *others = sorted(files, key=rank)
    if rivals := [file for file in others if rank(file) == rank(best) and file.parent != best.parent]:
        names = ", ".join(str(file.parent.relative_to(root)) for file in (best, *rivals[:4]))
        raise SettingsError(f"{named} has several projects ({names}): name the folder of one, or of each.")
    return root, best


async def load(given: Path, guard: Callable[[Project], None] = lambda _: None) -> Project:
    """Resolve the project in a folder, as `docker compose up` there would. Raises `SettingsError`.

    Each time before Compose reads further files, `guard` is called with the project as known so far. It may raise.
    """
    root, file = find_file(given)
    overrides = _overrides(file) if _USUAL.fullmatch(file.name) and given.name != file.name else ()
    project = Project(root, file, {}, {}, overrides)
    guard(project)
    # From some folders' names, Compose can derive no project name.
    options = [] if re.search(r"[a-z0-9]", file.parent.name.lower()) else ["--project-name", "project"]
    project = project._replace(env_files=await _env_files(project, options))
    guard(project)
    options += [word for each in (file, *overrides) for word in ("--file", each.name)]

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
    return project._replace(config=resolved)


def _overrides(file: Path) -> tuple[Path, ...]:
    names = (f"{prefix}compose.override.{suffix}" for prefix in ("", "docker-") for suffix in ("yml", "yaml"))
    return tuple(file.parent / name for name in names if (file.parent / name).exists())[:1]


async def _env_files(project: Project, options: Sequence[str]) -> dict[str, list[str]]:
    """The paths of each service's `env_file`s and `label_file`s.

    They are taken from the YAML, because versions of `docker compose config` print them differently, or not at all.
    """
    written: dict[str, list[str]] = {}
    for file in (project.file, *project.overrides):
        with suppress(SettingsError):  # `unsafe_requests` raises the same error later.
            for name, paths in references_of(file).paths.items():
                written.setdefault(name, []).extend(paths)
    folder = project.file.parent
    # COMPOSE_PROJECT_NAME depends on the compose file, so a path with a COMPOSE_ variable counts as unknown.
    variable = {path for paths in written.values() for path in paths if "$" in path and "COMPOSE_" not in path}
    expanded = await _interpolated(sorted(variable), folder, options) if variable else {}

    def located(path: str) -> str:
        return UNKNOWN_FILE if "$" in path else path if path.startswith("~") else str(folder / path)

    return {name: [located(expanded.get(path, path)) for path in paths] for name, paths in written.items()}


async def _interpolated(texts: Sequence[str], folder: Path, options: Sequence[str]) -> dict[str, str]:
    """Each of these texts with its variables expanded, as Compose would do in this folder; empty if Compose fails."""
    with suppress(DockerError, ValueError, KeyError), tempfile.TemporaryFile() as file:
        file.write(json.dumps({"services": {"a": {"image": "a", "command": texts}}}, ensure_ascii=False).encode())
        file.seek(0)
        arguments = ("--project-directory", ".", "--file", "-", "config", "--format", "json")
        printed = await docker("compose", *options, *arguments, cwd=folder, stdin=file)
        return dict(zip(texts, json.loads(printed)["services"]["a"]["command"], strict=True))
    return {}
