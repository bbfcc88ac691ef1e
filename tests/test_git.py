"""Git neither stages nor cleans a new directory with data or secrets."""

import shutil
import subprocess
from pathlib import Path

import pytest

from retinue import LocalCluster, cli
from retinue.cluster.home.files import Home
from retinue.errors import StorageError
from retinue.node.storage.directory import DataDirectory

pytestmark = pytest.mark.skipif(not shutil.which("git"), reason="needs git")


def git(*arguments):
    return subprocess.check_output(["git", *arguments], text=True).split()


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    git("init", "--quiet")


def create_home(path):
    with (home := Home(path)).creating():
        home.write(home.secret_file, "secret")


CREATORS = {
    "cluster": lambda path: LocalCluster(directory=path, require_token=True).start().stop(),
    "node": lambda path: DataDirectory(path).release(),
    "home": create_home,
    "secrets": lambda path: cli.main(["secrets", str(path), "worker=write"]),
}


@pytest.mark.parametrize("kind", CREATORS)
def test_git_leaves_a_new_directory_alone(kind):
    CREATORS[kind](Path("data"))
    assert len(files := sorted(Path("data").rglob("*"))) > 1
    assert git("add", "--verbose", ".") == git("clean", "-fd") == []
    assert sorted(Path("data").rglob("*")) == files


@pytest.mark.parametrize("kind", ["home", "secrets"])
def test_a_directory_that_was_emptied_with_a_wildcard_counts_as_empty(kind):
    CREATORS[kind](Path("data"))
    subprocess.run("rm -r data/*; chmod 755 data", shell=True, check=True)
    CREATORS[kind](Path("data"))
    assert len(list(Path("data").iterdir())) > 1


def test_a_node_notices_that_its_directory_was_emptied_with_a_wildcard():
    directory = DataDirectory(Path("data"))
    subprocess.run("rm data/*", shell=True, check=True)
    with pytest.raises(StorageError, match="emptied"):
        directory.check_in_place()
    directory.release()


@pytest.mark.parametrize("kind", ["cluster", "node", "secrets"])
def test_git_sees_only_the_files_of_the_user(kind):
    Path("data").mkdir(0o700)
    Path("data/.gitkeep").touch()
    CREATORS[kind](Path("data"))
    Path("data/leader.py").touch()
    assert git("ls-files", "--others", "--exclude-standard") == ["data/.gitkeep", "data/leader.py"]


def test_the_rules_of_the_user_are_kept():
    Path("data").mkdir()
    Path("data/.gitignore").write_text("mine\n")
    DataDirectory(Path("data")).release()
    assert Path("data/.gitignore").read_text() == "mine\n"


def test_a_directory_that_gets_another_use_gets_its_rules_too():
    CREATORS["node"](Path("data"))
    subprocess.run("rm -r data/*; echo mine >> data/.gitignore", shell=True, check=True)
    create_home(Path("data"))
    assert git("add", "--verbose", ".") == []
    assert "mine" in Path("data/.gitignore").read_text().split()
