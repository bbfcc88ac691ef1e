"""The page's scripts pass the linter and the type check. `biome.json` lists those that are exempt from both."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
LOCK = (ROOT / "package-lock.json").read_text(encoding="utf-8")


def run(*command):
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.skipif(not shutil.which("npm"), reason="needs Node.js 26 with npm")
def test_the_linter_and_the_type_check_find_nothing():
    stamp = ROOT / "node_modules" / "installed.json"
    if not stamp.exists() or stamp.read_text(encoding="utf-8") != LOCK:
        run("npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund")
        stamp.write_text(LOCK, encoding="utf-8")
    run(ROOT / "node_modules/.bin/biome", "ci", "--error-on-warnings", "--colors=off")
    run(ROOT / "node_modules/.bin/tsc")


def test_every_linted_script_asks_for_the_type_check():
    patterns = json.loads((ROOT / "biome.json").read_text(encoding="utf-8"))["files"]["includes"]
    exempt = {ROOT / each[1:] for each in patterns if each.startswith("!")}
    linted = {file for pattern in patterns for file in ROOT.glob(pattern)} - exempt
    assert linted
    assert [file.name for file in linted if not file.read_text(encoding="utf-8").startswith("// @ts-check\n")] == []


def test_the_lock_has_hashes_and_names_no_address():
    assert "://" not in LOCK, "install with --omit-lockfile-registry-resolved, and remove the fields `funding`"
    assert all("integrity" in package for name, package in json.loads(LOCK)["packages"].items() if name)
