"""Real processes on Linux that see another operating system; `sitecustomize.py` in its directory says how."""

import os
import subprocess
import sys
from pathlib import Path


class System:
    """Runs Python as on "macos" or "windows"."""

    def __init__(self, name: str, directory: Path, **variables: object) -> None:
        self.directory = directory
        search_path = os.pathsep.join(filter(None, [str(Path(__file__).parent / name), os.environ.get("PYTHONPATH")]))
        self.environment = {"HOME": str(directory), "PATH": os.environ["PATH"], "PYTHONPATH": search_path}
        self.environment |= {variable: str(value) for variable, value in variables.items()}

    def python(self, *arguments: object, code: int = 0) -> subprocess.CompletedProcess[str]:
        """Run Python, and check its exit code."""
        command = [sys.executable, *map(str, arguments)]
        done = subprocess.run(
            command, env=self.environment, cwd=self.directory, text=True, capture_output=True, timeout=100, check=False
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done

    def retinue(self, *arguments: object, code: int = 0) -> subprocess.CompletedProcess[str]:
        return self.python("-m", "retinue", *arguments, code=code)
