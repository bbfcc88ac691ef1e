"""The package as an application gets it: its requirements, its licences, and its work beside a web framework."""

import email
import json
import os
import subprocess
import sys
import tomllib
import zipfile
from contextlib import chdir
from pathlib import Path
from urllib.request import urlopen

import pytest
from hatchling.builders.sdist import SdistBuilder
from hatchling.builders.wheel import WheelBuilder
from packaging.requirements import Requirement

from tests.manual import code_blocks, read_page
from tests.platforms.test_installing import MARKERS, ROOT, run
from tests.serving import ports_in_a_row

PYPROJECT = tomllib.loads(read_page("pyproject.toml"))


def test_only_a_mac_with_an_intel_cpu_has_an_upper_bound() -> None:
    project = PYPROJECT["project"]
    extras = project["optional-dependencies"]
    wanted = map(Requirement, [*project["dependencies"], *extras["lab"], *extras["engines"]])
    (capped,) = [one for one in wanted if any(bound.operator != ">=" for bound in one.specifier)]
    systems = MARKERS | {"linux": {"sys_platform": "linux", "platform_machine": "x86_64"}}
    assert capped.name == "cryptography"
    assert [name for name, markers in systems.items() if capped.marker.evaluate(markers)] == ["macosx_14_0_x86_64"]


def test_the_wheel_has_the_swagger_ui_of_a_checkout() -> None:
    (pin,) = PYPROJECT["dependency-groups"]["swagger-ui"]
    assert pin in PYPROJECT["build-system"]["requires"]
    assert f"\n{pin} " in read_page("requirements/swagger-ui.txt")


@pytest.fixture(scope="module")
def wheel(tmp_path_factory) -> str:
    with chdir(ROOT):
        (built,) = WheelBuilder(str(ROOT)).build(directory=str(tmp_path_factory.mktemp("wheel")), versions=["standard"])
    return built


def test_the_wheel_names_and_carries_the_licence_of_swagger_ui(wheel: str) -> None:
    with zipfile.ZipFile(wheel) as opened:
        (info,) = zipfile.Path(opened).glob("*.dist-info/")
        metadata = email.message_from_bytes((info / "METADATA").read_bytes())
        notice = opened.read("retinue_assets/flask_swagger_ui/dist/LICENSE")
    assert {"MIT", "Apache-2.0"} <= set(metadata["License-Expression"].split(" AND "))
    assert b"Apache License, Version 2.0" in notice


def pip_arguments(source: str, wheel: str, folder: Path) -> list[object]:
    """What `pip install` needs to take retinue from this kind of source."""
    if source == "sdist":
        with chdir(ROOT):
            return list(SdistBuilder(str(ROOT)).build(directory=str(folder)))
    if source == "git" and not (ROOT / ".git").exists():
        pytest.skip("the files to clone are in the history of this checkout, which is missing")
    return {"wheel": [wheel], "git": [f"git+{ROOT.as_uri()}"], "editable": ["--editable", ROOT]}[source]


@pytest.mark.timeout(600)
@pytest.mark.slow(unless=["wheel"])
@pytest.mark.parametrize("source", ["wheel", "sdist", "git", "editable"])
def test_the_package_works_beside_the_newest_fastapi_and_uvicorn(source: str, wheel: str, tmp_path: Path) -> None:
    run(sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv")
    pip = ["env", "-u", "PYTHONPATH", sys.executable, "-m", "pip", "--python", tmp_path / "venv/bin/python"]
    run(*pip, "install", "--quiet", "--no-compile", "fastapi", "uvicorn")
    before = set(run(*pip, "list", "--format=freeze").lower().split())
    run(*pip, "install", "--quiet", "--no-compile", *pip_arguments(source, wheel, tmp_path))
    after = set(run(*pip, "list", "--format=freeze").lower().split())
    assert before <= after, "the application's packages keep their versions"
    assert [name for name in after if name.startswith("flask")] == []

    def call(program: str, *arguments: str) -> str:
        variables = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "DATA_DIR": str(tmp_path / "data")}
        command = [tmp_path / "venv/bin" / program, *arguments]
        return subprocess.check_output(command, cwd=tmp_path, env=variables, text=True)

    (example,) = code_blocks(read_page("README.md"), "python")
    assert call("python", "-c", f"import fastapi, uvicorn\n{example}") == "blue\n"
    port = ports_in_a_row(2)
    try:
        call("retinue", "start", "--follower-count=1", "--write-quorum=1", f"--port={port}")
        assert [node["healthy"] for node in json.loads(call("retinue", "nodes", "--json"))["nodes"]] == [True, True]
        parts = {"": b"/docs/swagger-ui.css", "/swagger-ui.css": b".swagger-ui", "/swagger-ui-bundle.js": b"UIBundle"}
        for path, part in parts.items():
            with urlopen(f"http://127.0.0.1:{port}/docs{path}", timeout=60) as response:
                assert part in response.read()
    finally:
        call("retinue", "stop")
