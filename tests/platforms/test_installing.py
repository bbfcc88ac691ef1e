"""Getting the project onto macOS and Windows: the checkout, run.sh and the wheels."""

import json
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.test_run_sh import Shell

ROOT = Path(__file__).parents[2]
NOT_A_WINDOWS_NAME = re.compile(r'[<>:"|?*\\]|[. ](/|$)|(^|/)(aux|con|nul|prn|com\d|lpt\d)([./]|$)', re.IGNORECASE)


def run(*command: object, cwd: Path = ROOT) -> str:
    done = subprocess.run(list(map(str, command)), cwd=cwd, text=True, capture_output=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_a_clone_on_windows_has_the_same_files_and_bytes(tmp_path: Path) -> None:
    if not (ROOT / ".git").exists():
        pytest.skip("the files to clone are in the history of this checkout, which is missing")
    clones = [tmp_path / "true", tmp_path / "false"]
    for clone in clones:
        run("git", "clone", "--quiet", "--shared", "--config", f"core.autocrlf={clone.name}", ROOT, clone)
    names = run("git", "ls-files", "-z", cwd=clones[0]).split("\0")[:-1]
    assert [name for name in names if len({(clone / name).read_bytes() for clone in clones}) > 1] == []
    assert len({name.casefold() for name in names}) == len(names), "both systems ignore case"
    assert [name for name in names if NOT_A_WINDOWS_NAME.search(name) or (clones[0] / name).is_symlink()] == []
    assert run("git", "status", "--short", cwd=clones[0]) == ""
    assert "start [NODE]" in run(clones[0] / "run.sh", "help")


NOT_ON_MACOS = {
    "a builtin of bash 4": r"\b(mapfile|readarray|coproc|compopt)\b",
    "an option of bash 4": r"\b(declare|local|typeset) -\w*[Aglnu]|\bwait -[nfp]|\bread -\w*[iN]|\[\[ (! )?-[vR] ",
    "a shell option of bash 4": r"\b(globstar|lastpipe|inherit_errexit)\b",
    "a variable of bash 4 or 5": r"\b(BASHPID|EPOCHSECONDS|EPOCHREALTIME|SRANDOM)\b",
    "an expansion of bash 4": r"\$\{\w+(\[.\])?(\^|,|@\w)|\[-\d+\]|\$\{\w+:[^}]*:-\d",
    "syntax of bash 4": r"&>>|\|&|;;?&|\{\w+\}[<>]|%\(.*\)T",
    "an option of GNU's tools": r"\b(readlink -[fem]|realpath|sed -i|stat -c|date -d|grep -P|mv -T|nproc|timeout )",
    "a long option of GNU's tools": r"\b(cat|cksum|cp|dirname|ln|mkdir|mv|readlink|rm) (-\w+ )*--\w",
    "a file of Linux": r"/proc\b|/sys/",
}


def test_run_sh_has_nothing_that_macos_lacks() -> None:
    """A search for known constructs, not a run: bash 3.2 is in no package registry that the tests use."""
    code = re.sub(r"(?m)^\s*#.*$", "", (ROOT / "run.sh").read_text())
    assert {what: found[0] for what, pattern in NOT_ON_MACOS.items() if (found := re.search(pattern, code))} == {}


def test_run_sh_finds_its_checkout_through_relative_links(tmp_path: Path) -> None:
    checkout, links = tmp_path / "a checkout", tmp_path / "deep" / "links"
    checkout.mkdir()
    links.mkdir(parents=True)
    shutil.copy(ROOT / "run.sh", checkout)
    (links / "first").symlink_to("../../a checkout/run.sh")
    (links / "-second").symlink_to("first")
    (tmp_path / "bin").symlink_to(links)
    traced = run("env", "BASH_COMPAT=3.2", "bash", "-c", "bash -x bin/-second help 2>&1", cwd=tmp_path)
    assert f"+ checkout='{checkout.resolve()}'\n" in traced


def test_run_sh_in_git_bash_points_to_wsl_and_docker(tmp_path: Path) -> None:
    refused = Shell(Path(shutil.copy(ROOT / "run.sh", tmp_path)), tmp_path, OSTYPE="msys")("start")
    assert refused.returncode == 2
    assert "use WSL or Docker" in refused.stderr
    assert [file.name for file in tmp_path.iterdir()] == ["run.sh"]


MACOS = {"os_name": "posix", "sys_platform": "darwin", "platform_system": "Darwin"}
WINDOWS = {"os_name": "nt", "sys_platform": "win32", "platform_system": "Windows"}
MARKERS = {
    "macosx_14_0_arm64": MACOS | {"platform_machine": "arm64"},
    "macosx_14_0_x86_64": MACOS | {"platform_machine": "x86_64"},
    "win_amd64": WINDOWS | {"platform_machine": "AMD64"},
}


def applicable(requirements: list[str], platform: str) -> list[Requirement]:
    """The requirements that hold on a platform, without their markers: pip would evaluate those for this machine."""
    markers = MARKERS[platform] | {"extra": ""}
    wanted = [one for one in map(Requirement, requirements) if one.marker is None or one.marker.evaluate(markers)]
    for one in wanted:
        one.marker = None
    return wanted


def wheels(wanted: list[Requirement], platform: str, folder: Path) -> dict[str, list[Requirement]]:
    """The dependencies of each wanted package, by name. Fails if one has no wheel for the platform."""
    options = ["--quiet", "--dry-run", "--no-deps", "--ignore-installed", "--only-binary=:all:", "--report=-"]
    report = run(sys.executable, "-m", "pip", "install", *options, "--platform", platform, "--target", folder, *wanted)
    found = [package["metadata"] for package in json.loads(report)["install"]]
    return {canonicalize_name(one["name"]): applicable(one.get("requires_dist", []), platform) for one in found}


@pytest.mark.slow
@pytest.mark.parametrize("platform", MARKERS)
def test_the_package_installs_from_wheels(platform: str, tmp_path: Path) -> None:
    wanted = applicable(tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"], platform)
    found: dict[str, list[Requirement]] = {}
    while wanted:
        found |= wheels(wanted, platform, tmp_path)
        wanted = [one for needs in found.values() for one in needs if canonicalize_name(one.name) not in found]
    assert ("uvloop" in found) == platform.startswith("macosx")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["requirements/runtime.txt", "requirements/lab.txt", "requirements/engines.txt"])
@pytest.mark.parametrize("platform", [platform for platform in MARKERS if platform.startswith("macosx")])
def test_the_locks_of_run_sh_are_complete_and_have_wheels(platform: str, name: str, tmp_path: Path) -> None:
    pins = re.findall(r"(?m)^(\w.*) \\$", (ROOT / name).read_text())
    found = wheels(applicable(pins, platform), platform, tmp_path)
    assert {canonicalize_name(one.name) for needs in found.values() for one in needs} <= found.keys()


@pytest.mark.slow
@pytest.mark.parametrize("python", ["3.14", "3.15"])
def test_the_oldest_and_the_newest_python_need_no_compiler(python: str, tmp_path: Path) -> None:
    """The lock of the tests has the pins of all others."""
    pins = map(Requirement, re.findall(r"(?m)^(\w.*) \\$", (ROOT / "requirements/dev.txt").read_text()))
    markers = {"python_version": python, "python_full_version": f"{python}.0"}
    wanted = [f"{pin.name}{pin.specifier}" for pin in pins if pin.marker is None or pin.marker.evaluate(markers)]
    options = ["--quiet", "--no-deps", "--only-binary=:all:", f"--python-version={python}"]
    run(sys.executable, "-m", "pip", "download", *options, "--dest", tmp_path, *wanted)


@pytest.mark.slow
def test_the_source_uses_no_name_that_macos_lacks(tmp_path: Path) -> None:
    run(sys.executable, "-m", "mypy", "--platform=darwin", f"--cache-dir={tmp_path}", "src")
