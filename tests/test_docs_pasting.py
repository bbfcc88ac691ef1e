"""The shell blocks of the README and the guide can be pasted, and the commands for Docker suit every shell."""

import re
import shutil
import subprocess

import pytest

from tests.manual import ROOT, code_blocks, read_page
from tests.test_docs_commands import IN_CONTAINERS, WITH_DOCKER, commands_of, in_containers

PAGES = ["README.md", *sorted(f"docs/{file.name}" for file in ROOT.glob("docs/*.md"))]
INTERACTIVE = {"bash": ["--norc", "-is"], "zsh": ["-fis"]}

# No program is on PATH, so each command only records its words.
RECORDER = r"""
record() { printf '%s\n' "$(printf '<%s>' "$@")" >>"$HOME/words"; }
command_not_found_handle() { record "$@"; }
command_not_found_handler() { record "$@"; }
./run.sh() { record ./run.sh "$@"; }
.venv/bin/python() { record python "$@"; }
cd() { record cd "$@"; }
kill() { record kill "$#"; }
"""


def recorded_commands(shell, options, script, folder):
    """The words of each command of the script. They are sorted, because some commands run in the background."""
    for name in "submissions/ada", "drill/follower1":
        (folder / name).mkdir(parents=True)
    (folder / "words").touch()
    subprocess.run(
        ["terminal", *options],  # so that $0 is the same in both shells
        executable=shutil.which(shell),
        input=f"{RECORDER}{script}\nwait\n".encode(),
        cwd=folder,
        env={"HOME": str(folder), "PATH": str(folder / "empty")},
        capture_output=True,
        start_new_session=True,
        timeout=60,
        check=False,
    )
    return sorted((folder / "words").read_text().splitlines())


def shell_commands(page):
    """All sh blocks of a page, and what its console blocks type at a prompt."""
    text = read_page(page)
    typed = re.findall(r"(?m)^\w*\$ (.*\n)", "".join(code_blocks(text, "console")))
    return "".join([*code_blocks(text, "sh"), *typed])


def as_script_and_pasted(shell, script, folder):
    if not shutil.which(shell):
        pytest.skip(f"needs {shell}")
    meant = recorded_commands("bash", ["-s"], script, folder / "script")
    assert meant
    return meant, recorded_commands(shell, INTERACTIVE[shell], script, folder / "pasted")


@pytest.mark.parametrize("shell", INTERACTIVE)
@pytest.mark.parametrize("page", list(filter(shell_commands, PAGES)))
def test_pasted_commands_get_the_same_words_as_in_a_script(page, shell, tmp_path):
    meant, pasted = as_script_and_pasted(shell, shell_commands(page), tmp_path)
    assert pasted == meant


@pytest.mark.parametrize("line", ["./run.sh start # six nodes", "curl host/kv?w=1", "pip install a[b]", 'put "a!b"'])
def test_what_zsh_reads_differently_is_noticed(line, tmp_path):
    meant, pasted = as_script_and_pasted("zsh", line, tmp_path)
    assert pasted != meant


def test_the_way_with_docker_has_only_plain_words():
    """So it needs no quotes, no variable before a command and no ./run.sh, which PowerShell would not take."""
    steps = commands_of(read_page("docs/tutorial.md"))
    commands = [*WITH_DOCKER, *IN_CONTAINERS.values(), *map(in_containers, steps)]
    assert [each for each in commands if not re.fullmatch(r"(docker compose|curl)( [\w=:/-]+)+", each)] == []
