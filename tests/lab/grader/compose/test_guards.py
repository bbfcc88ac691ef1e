"""No way of naming a file makes Compose read one outside the project. With --long, on real versions of Compose."""

import asyncio
import base64
import io
import os
import tarfile
from pathlib import Path

import pytest

from retinue.errors import SettingsError
from retinue.lab.grader.compose import mounts, scratch
from retinue.lab.grader.compose.docker import environment, require_engine
from retinue.lab.grader.compose.project import load
from retinue.lab.grader.compose.safety import refuse_unsafe
from retinue.lab.grader.compose.stack import Options, Stack
from retinue.lab.targets.engines.programs import ProgramMissing
from tests.lab.grader.compose_versions import VERSIONS, write_docker

SECRET = "only-for-the-grader"


class Link(str):
    """The target of a symbolic link."""


def compose(leader="", head="", tail=""):
    return f"{head}\nservices:\n  leader:\n    build: .\n    {leader}\n  follower:\n    build: .\n{tail}\n"


def encoded(text):
    return base64.b64encode(text.encode()).decode()


INCLUDE = "include: [../other.yaml]"
EVIDENT = {
    "env_file": compose("env_file: ../outside.env"),
    "list": compose("env_file: [own.env, ../outside.env]"),
    "long form": compose("env_file: [{path: ../outside.env, required: false}]"),
    "absolute": compose("env_file: TOP/outside.env"),
    "tilde": compose("env_file: ~/outside.env"),
    "quoted in an error": compose("env_file: ../invalid.env"),
    "label_file": compose("label_file: ../outside.env"),
    "service that is not started": compose(tail="  tests: {image: a, env_file: ../invalid.env}"),
    "link": {"compose.yaml": compose("env_file: a.env"), "a.env": Link("../outside.env")},
    "link to a folder": {"compose.yaml": compose("env_file: up/outside.env"), "up": Link("..")},
    "dots behind a link": {"compose.yaml": compose("env_file: deep/../../outside.env"), "deep": Link("a/b")},
    "dots behind a link out": {"compose.yaml": compose("env_file: TOP/project/b/../outside.env"), "b": Link("../bin")},
    "alias": compose("env_file: *a", "x-a: &a ../outside.env"),
    "alias as key": compose("*a : ../outside.env", "x-a: &a env_file"),
    "anchor defined twice": compose("env_file: *a", "x-a: &a own.env\nx-b: &a ../outside.env"),
    "merge": compose("<<: [*b]", "x-a: &a {env_file: ../outside.env}\nx-b: &b {<<: *a}"),
    "merged services": "x-a: &a {services: {leader: {build: ., env_file: ../outside.env}}}\n<<: *a",
    "escapes": compose(r'"env\x5ffile": "\x2e./outside.env"'),
    "tag": compose("env_file: !override [../outside.env]"),
    "second document": compose(tail="---\nservices: {leader: {env_file: ../outside.env}}"),
    "override": {"compose.yaml": compose(), "compose.override.yml": "services: {leader: {env_file: ../outside.env}}"},
    "project's name": {
        "compose.yaml": compose("env_file: ${COMPOSE_PROJECT_NAME}.env", "name: a"),
        "a.env": Link("../outside.env"),
    },
    "UTF-16": compose("env_file: ../outside.env").encode("utf-16"),
    ".env is a link": {"compose.yaml": compose(), ".env": Link("../invalid.env")},
    "compose file is a link": {"compose.yaml": Link("../other.yaml")},
    "include": compose(head=INCLUDE),
    "include in UTF-16": compose(head=INCLUDE).encode("utf-16"),
    "include in UTF-16 BE": f"\ufeff{compose(head=INCLUDE)}".encode("utf-16-be"),
    "include with escapes": compose(head=r'"\x69nclude": [../other.yaml]'),
    "include as explicit key": compose(head="? include\n: [../other.yaml]"),
    "extends": compose("extends: {file: ../other.yaml, service: other}"),
    "extends by merge": compose("extends: {<<: *a, service: other}", "x-a: &a {file: ../other.yaml}"),
}
"""These are refused without a call of Compose."""

RESOLVED = {
    "$HOME": compose("env_file: $HOME/outside.env"),
    "${HOME}": compose("env_file: ${HOME}/outside.env"),
    "default": compose("env_file: ${UNSET:-../outside.env}"),
    "variable": {"compose.yaml": compose("env_file: $A"), ".env": "A=../outside.env"},
    "variable that names a link": {"compose.yaml": compose("env_file: $A"), ".env": "A=c", "c": Link("../outside.env")},
    "secret": compose("secrets: [a]", "secrets: {a: {file: ../outside.env}}"),
    "config": compose("configs: [a]", "configs: {a: {file: $HOME/outside.env}}"),
    "secret of a build": compose(
        head="secrets: {a: {file: ../outside.env}}", tail="  follower2: {build: {context: ., secrets: [a]}}"
    ),
    "mount": compose("volumes: ['~/outside.env:/a']"),
    "Dockerfile is a link": {"compose.yaml": compose(), "Dockerfile": Link("../outside.env")},
    ".dockerignore is a link": {"compose.yaml": compose(), ".dockerignore": Link("../outside.env")},
}

HARMLESS = {
    "own file": compose("env_file: a/../own.env"),
    "variables": {"compose.yaml": compose("env_file: ['${UNSET:-own}.env', $PWD/$A]"), ".env": "A=own.env"},
    "comment": compose("env_file: own.env", "# include: five followers\n# extends: no file: at all"),
    "words": compose("env_file: own.env", "x-a:\n  include: a\n  extends:\n    file: b"),
    "extends its own": compose("extends: base", tail="  base: {image: a, env_file: own.env}"),
    "tabs, CRLF and UTF-16": compose("env_file:\town.env\t").replace("\n", "\r\n").encode("utf-16"),
    ".env is a folder": {"compose.yaml": compose("env_file: own.env"), ".env/pyvenv.cfg": ""},
    "COMPOSE_ variables": {
        "compose.yaml": compose("env_file: own.env", tail="    environment: {A: '${OUTSIDE:-}'}"),
        ".env": "COMPOSE_ENV_FILES=../outside.env\nCOMPOSE_FILE=../other.yaml",
    },
}


@pytest.fixture
def top(tmp_path, monkeypatch):
    """The grader's home, with secrets beside the project."""
    (tmp_path / "outside.env").write_text(f"OUTSIDE={SECRET}\n")
    (tmp_path / "invalid.env").write_text(f"{SECRET} is no variable!\n")
    (tmp_path / "other.yaml").write_text(f"services: {{other: {{image: a, environment: [OUTSIDE={SECRET}]}}}}")
    (tmp_path / "bin").mkdir()
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    return tmp_path


@pytest.fixture(params=VERSIONS)
def real_compose(request, top):
    try:
        write_docker(top / "bin", request.param)
    except ProgramMissing as error:
        pytest.skip(error.detail)


def accepted(top, files):
    root = top / "project"
    (root / "a" / "b").mkdir(parents=True)
    for name, content in (
        {"own.env": "OWN=1"} | (files if isinstance(files, dict) else {"compose.yaml": files})
    ).items():
        (root / name).parent.mkdir(exist_ok=True)
        if isinstance(content, Link):
            (root / name).symlink_to(content)
        else:
            (root / name).write_bytes(content.replace("TOP", str(top)).encode() if type(content) is str else content)
    project = asyncio.run(load(root, refuse_unsafe))
    Stack(project, Options(), top)
    return project


@pytest.mark.parametrize("case", EVIDENT)
def test_refused_before_compose_runs(top, case):
    with pytest.raises(SettingsError, match=r"^Refused.*--allow-unsafe"):
        accepted(top, EVIDENT[case])


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("a: b\nservices: [}", "line 2"),
        (compose(head=f"!!binary {encoded('include')}: [../other.yaml]"), "!!binary"),
        (compose("env_file: *a"), "&a is not defined"),
        ("[" * 200, "levels deep"),
        ("#" * (1 << 20) + compose(head=f"\n{INCLUDE}"), "at most 1 MiB"),
        (compose(head=INCLUDE).encode("utf-32"), "not text"),
    ],
    ids=range(6),
)
def test_what_cannot_be_read_is_not_given_to_compose(top, text, why):
    with pytest.raises(SettingsError, match=rf"cannot read compose\.yaml \(.*{why}"):
        accepted(top, text)


def test_aliases_that_loop_or_multiply_end(top):
    doubling = "".join(f"x-{n + 1}: &a{n + 1} {{<<: [*a{n}, *a{n}]}}\n" for n in range(80))
    with pytest.raises(SettingsError, match=r"leader reads .*outside\.env"):
        accepted(top, compose("<<: *a80", f"x-0: &a0 {{<<: *a0, env_file: ../outside.env}}\n{doubling}"))


def test_links_whose_real_path_is_too_long_to_follow(top, monkeypatch):
    (top / "project/.deep").mkdir(parents=True)
    monkeypatch.chdir(top / "project/.deep")
    for _ in range(18):
        Path("s").symlink_to("d" * 250)
        Path("d" * 250).mkdir()
        os.chdir("s")
    Path("out").symlink_to("../" * 20 + "outside.env")
    os.chdir(top)
    assert SECRET in Path("project/.deep", "s/" * 18, "out").read_text()
    with pytest.raises(SettingsError, match=r"^Refused"):
        accepted(top, compose(f"env_file: .deep/{'s/' * 18}out"))


@pytest.mark.slow
@pytest.mark.parametrize("case", RESOLVED)
def test_refused_with_every_compose(top, real_compose, case):
    with pytest.raises(SettingsError, match=r"^Refused.*(outside\.env|project/|builds with)") as refused:
        accepted(top, RESOLVED[case])
    assert SECRET not in refused.value.detail


@pytest.mark.slow
@pytest.mark.parametrize("case", HARMLESS)
def test_accepted_with_every_compose(top, real_compose, case):
    config = accepted(top, HARMLESS[case]).config
    assert config["services"]["leader"]["environment"] == {"OWN": "1"}
    assert SECRET not in str(config)


# --- engines that are not root's Docker ---


def test_a_mounted_folder_loses_its_owner(tmp_path):
    (tmp_path / "app.py").touch()
    if os.getuid() == 0:
        os.chown(tmp_path / "app.py", 1_234_567, 1_234_567)
    archive = io.BytesIO()
    mounts._pack(tmp_path, archive)
    with tarfile.open(fileobj=io.BytesIO(archive.getvalue())) as tar:
        assert {(entry.uid, entry.gid, entry.uname, entry.gname) for entry in tar} == {(0, 0, "", "")}


def test_a_snap_gets_its_files_where_it_can_see_them(top):
    (top / "snap-tool").mkdir()
    (top / "snap-tool" / "snap").touch(0o755)
    (top / "bin" / "docker").symlink_to(top / "snap-tool" / "snap")
    with scratch.new_scratch() as folder:
        assert folder.parent == top / "snap" / "docker" / "common"
    assert not folder.exists()


@pytest.mark.parametrize("name", ["HTTPS_PROXY", "https_proxy"])
def test_behind_a_proxy_the_engine_fetches_tokens_and_the_project_sees_no_password(name, monkeypatch):
    monkeypatch.setattr(os, "environ", {})
    assert environment() == {}
    monkeypatch.setenv(name, f"http://grader:{SECRET}@127.0.0.1:1")
    assert environment() == {"BUILDKIT_NO_CLIENT_TOKEN": "1"}


def test_an_engine_without_contexts(top, monkeypatch):
    (top / "bin" / "docker").write_text('#!/bin/sh\n[ "$1" != context ]\n')
    (top / "bin" / "docker").chmod(0o755)
    asyncio.run(require_engine())
    monkeypatch.setenv("DOCKER_HOST", "ssh://elsewhere.invalid")
    with pytest.raises(SettingsError, match=r"is on elsewhere\.invalid"):
        asyncio.run(require_engine())
