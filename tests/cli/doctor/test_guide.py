"""The first example of docs/troubleshooting.md, as a reader would paste it."""

import os
import re
import shlex
import subprocess

from retinue.cli import main
from retinue.plumbing.processes import RETINUE
from tests.manual import ROOT, code_blocks, marked_part
from tests.serving import ports_in_a_row


def test_a_destroyed_database_heals_as_the_guide_shows(tmp_path):
    part = marked_part("docs/troubleshooting.md", "first-example")
    (commands,), (shown,) = code_blocks(part, "sh"), code_blocks(part, "text")
    commands, replaced = re.subn(r"--port \d+", f"--port {ports_in_a_row(3)}", commands)
    assert replaced == 1
    data_dir = tmp_path / re.search(r"DATA_DIR=(\w+)", commands)[1]
    script = f'retinue() {{ {shlex.join(RETINUE)} "$@"; }}\n{commands}'
    environ = os.environ | {"PYTHONPATH": str(ROOT / "src")}
    try:
        done = subprocess.run(
            ["sh", "-c", script], cwd=tmp_path, env=environ, capture_output=True, text=True, timeout=100, check=False
        )
    finally:
        main(["stop", "--data-dir", str(data_dir)])
    assert done.returncode == 0, done.stdout + done.stderr
    for line in shown.splitlines():
        assert re.search(".*".join(map(re.escape, line.split("..."))), done.stdout), done.stdout
