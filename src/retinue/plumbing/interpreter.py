"""The Python that runs the processes of a local cluster, and the code that they import."""

import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from retinue.plumbing.platforms import python_of


def _find_python() -> str:
    """The path of the Python interpreter.

    In a server that embeds Python, such as uWSGI, `sys.executable` is the server.
    """
    if not Path(sys.executable or "").name.lower().startswith("python"):
        for prefix in (sys.exec_prefix, sys.base_exec_prefix):
            python = f"{prefix}/bin/python{sys.version_info.major}.{sys.version_info.minor}"
            if os.access(python, os.X_OK):
                return python
    return sys.executable


PYTHON = _find_python()


def real_python() -> str:
    """`PYTHON`, with the symbolic links in its environment's path resolved, such as a link to the current release."""
    python = Path(PYTHON)
    return python_of(psutil.Process(), str(python.parent.parent.resolve() / python.parent.name / python.name))


def with_import_path(environment: Mapping[str, str]) -> dict[str, str]:
    """A copy of `environment` whose `PYTHONPATH` lets a child find the same retinue and dependencies as this program.

    The other entries of `sys.path` are left out: a module of the application must not hide one that a node needs.
    The child imports eagerly, even if this program does not.
    """
    roots = {Path(__file__).parents[2], Path(psutil.__file__).parents[1], Path(os.__file__).parent}
    folders = [Path(entry).absolute() for entry in sys.path if os.access(entry, os.F_OK)]
    libraries = [folder for folder in folders if folder in roots or _has_distributions(folder)]
    entries = [*environment.get("PYTHONPATH", "").split(os.pathsep), *map(str, [*libraries, *sorted(roots)])]
    real_entries = (os.path.realpath(entry) for entry in entries if entry)
    return {**environment, "PYTHONPATH": os.pathsep.join(dict.fromkeys(real_entries)), "PYTHON_LAZY_IMPORTS": "normal"}


def _has_distributions(folder: Path) -> bool:
    """Whether packages are installed in a folder.

    The current directory never counts, because others may write to it.
    """
    with suppress(OSError):
        return any(folder.glob("*.dist-info")) and not folder.samefile(os.curdir)
    return False


@dataclass(frozen=True)
class Installation:
    """The interpreter and the package on which a process runs. A deployment may delete them while it does."""

    python: str = field(compare=False)
    folder: Path
    """The interpreter's directory. It is compared instead of `python`, because the interpreter has several names there.
    """
    package: Path | None
    """The directory of the package `retinue`; `None` if it or its dependencies are gone.

    An editable install has the package and its dependencies in different places.
    """

    @classmethod
    def own(cls) -> Installation:
        """The installation on which the processes that this program starts will run."""
        return cls._find(real_python(), with_import_path(os.environ)["PYTHONPATH"])

    @classmethod
    def of(cls, process: psutil.Process) -> Installation | None:
        """The installation of a running process of a local cluster; `None` if the process cannot be inspected."""
        with suppress(psutil.Error, LookupError):
            return cls._find(python_of(process, process.cmdline()[0]), process.environ()["PYTHONPATH"])
        return None

    @classmethod
    def _find(cls, python: str, import_path: str) -> Installation:
        folders = [Path(entry) for entry in import_path.split(os.pathsep)]
        packages = (each / "retinue" for each in folders if os.access(each / "retinue/cluster", os.F_OK))
        has_dependencies = any(os.access(each / "psutil", os.F_OK) for each in folders)
        return cls(python, Path(python).parent, next(packages, None) if has_dependencies else None)

    @property
    def exists(self) -> bool:
        """Whether the interpreter and the package still exist, so that a new process could run on them."""
        return self.package is not None and os.access(self.python, os.F_OK)


def has_lost_code(process: psutil.Process) -> bool:
    """Whether the installation of a process was deleted, and this program has one on which to start it again."""
    installation = Installation.of(process)
    return installation is not None and not installation.exists and Installation.own().exists
