"""Each target accepts its seeds. With `--long`, each is fuzzed for five minutes."""

import importlib
import importlib.util
import subprocess
import sys

import pytest

from tests.fuzz import TARGETS
from tests.manual import ROOT
from tests.selection import scaled


@pytest.mark.parametrize("name", TARGETS)
def test_a_target_accepts_its_seeds(name):
    target = importlib.import_module(f"tests.fuzz.{name}")
    assert sys.modules.keys() >= target.MODULES
    for seed in b"", *target.seeds():
        target.check(seed)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", TARGETS)
def test_the_fuzzer_finds_nothing(name, tmp_path):
    if not importlib.util.find_spec("atheris"):
        pytest.skip("needs atheris, which is for Linux on x86-64")
    command = [sys.executable, "-m", "tests.fuzz", name, f"--seconds={scaled(300)}", f"--out={tmp_path}"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, errors="replace", check=False)
    assert done.returncode == 0, done.stdout + done.stderr[-5000:]
