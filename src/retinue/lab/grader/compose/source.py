"""Hints from a project's source, in any language: its URL paths, and the names of its variables."""

import os
import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

MAX_FILES = 400
MAX_FILE_BYTES = 256 << 10
MAX_PREFIXES = 4

_CODE = ".py .go .ts .js .mjs .cjs .cs .fs .java .kt .scala .rb .rs .php .pl .ex .exs .erl .c .cc .cpp .hs .dart .swift"
SKIPPED_FOLDERS = frozenset({".git", "node_modules", "__pycache__", "site-packages", "target", "obj", "vendor"})

_SEGMENTS = r"[\w/{}<>:.*-]*"
_PATHS = (
    re.compile(rf"""["'`](?:[A-Z]+ +)?\^?(/{_SEGMENTS})"""),  # "/set", and Go's "POST /set"
    re.compile(rf"""(?:\}}|:\d{{2,5}})(/[A-Za-z]{_SEGMENTS})"""),  # f"{leader}/set", localhost:8000/set
    re.compile(r"""(?:Http[A-Z]\w+|Map[A-Z]\w+|Route|@\w+|[rR]oute)\(\s*["']([\w{:][\w/{}:.*-]*)["']"""),
)
_PREFIX = re.compile(
    r"""(?:prefix\s*[=:]\s*|\.(?:use|Group|MapGroup|PathPrefix|nest|scope|[mM]ount|setGlobalPrefix)\(\s*"""
    r"""|(?:RequestMapping|@Controller|\[Route)\(\s*)["']/?([\w/\[\]-]+)["']"""
)
_CONTROLLER = re.compile(r"class (\w+)Controller")
_VARIABLE = re.compile(r"""(?:["'{]|env\.|ENV )([A-Z][A-Z0-9_]{3,60})\b""")
_MILLISECONDS = re.compile(
    r"(?i)(delay|sleep).{0,80}(/ *1000|millisecond)|setTimeout|Task\.Delay|Thread\.sleep|from_millis"
)


class Hints(NamedTuple):
    """What a project's source code suggests about its URL paths, its variables and the unit of its delays."""

    paths: list[str]
    variables: list[str]
    has_ms: bool
    dials_host: bool


def folders_below(folder: Path) -> Iterator[tuple[Path, list[str]]]:
    """Each folder of a project with its file names, without dependencies and build output."""
    for place, folders, files in os.walk(folder):
        folders[:] = sorted(
            name for name in folders if name not in SKIPPED_FOLDERS and not Path(place, name, "pyvenv.cfg").exists()
        )
        folders[:] = [name for name in folders if not name.startswith(".")]
        yield Path(place), sorted(files)


def _texts(folders: Collection[Path]) -> list[tuple[bool, str]]:
    """For each source file in these folders, whether it is likely the code of a server, and its text.

    The likely servers come first.
    """
    files = [
        (folder, place / name)
        for folder in folders
        if not any(other in folder.parents for other in folders)
        for place, names in folders_below(folder)
        for name in names
        if Path(name).suffix in _CODE.split() or "Dockerfile" in name or name.lower() == "readme.md"
    ]

    def is_server(folder: Path, file: Path) -> bool:
        return not re.search(r"(?i)test|readme|analy|perf|bench|plot|client", str(file.relative_to(folder)))

    texts = []
    for folder, file in sorted(files, key=lambda each: not is_server(*each))[:MAX_FILES]:
        try:
            if file.is_file() and not file.is_symlink():
                with file.open("rb") as opened:
                    texts.append((is_server(folder, file), opened.read(MAX_FILE_BYTES).decode("utf-8", "replace")))
        except OSError:
            continue
    return texts


def read_hints(*folders: Path) -> Hints:
    """Search the source in these folders."""
    texts = _texts(dict.fromkeys(folders))
    paths: list[str] = []
    prefixes: list[str] = []
    for _, text in texts:
        found = [match for pattern in _PATHS for match in pattern.findall(text)]
        paths += [path if path.startswith("/") else f"/{path}" for path in found if path.isascii()]
        controller = next(iter(_CONTROLLER.findall(text)), "").lower()
        prefixes += [f"/{prefix.replace('[controller]', controller).strip('/')}" for prefix in _PREFIX.findall(text)]
    paths = [path for path in dict.fromkeys(paths) if len(path) < 80 and not re.search(r"//|\.\.|\.\w+$", path)]
    paths = [f"{path}{{key}}" if path.endswith("/") and path != "/" else path for path in paths] + [
        path for path in paths if path.endswith("/")
    ]
    chosen = [prefix for prefix in dict.fromkeys(prefixes) if re.fullmatch(r"[\w/-]+", prefix, re.ASCII)][:MAX_PREFIXES]
    prefixed = [prefix + path.rstrip("/") for prefix in chosen for path in (*paths, "", "/{key}") if path != prefix]
    servers = "\n".join(text for is_server, text in texts if is_server)
    return Hints(
        paths=[*dict.fromkeys([*paths, *prefixed])],
        variables=[*dict.fromkeys(_VARIABLE.findall(servers))],
        has_ms=bool(_MILLISECONDS.search(servers)),
        dials_host="host.docker.internal" in servers,
    )
