"""The documentation: links and paths resolve, prose is wrapped, and the commands of README and tutorial work.

The Python examples run in tests/client/test_clients.py, the Valkey procedures in tests/resp/test_pages.py.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path, PurePosixPath
from urllib.parse import unquote

import pytest

from retinue import Client
from retinue.cli import build_parser
from tests.serving import ports_in_a_row
from tests.waiting import wait_until

ROOT = Path(__file__).resolve().parents[1]
README = (ROOT / "README.md").read_text(encoding="utf-8")
TUTORIAL = (ROOT / "docs/tutorial.md").read_text(encoding="utf-8")
LAB = (ROOT / "docs/lab.md").read_text(encoding="utf-8")
MAX_COLUMNS = 120

FENCE = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.DOTALL | re.MULTILINE)
CODE_SPAN = re.compile(r"`([^`]+)`")
LINK = re.compile(r"\]\(([^)\s]+)[^)]*\)|^\[[^\]]+\]: +(\S+)|\b(?:src|href)=\"([^\"]+)\"", re.MULTILINE)
RELATIVE_PATH = re.compile(r"[\w.-]+(/[\w.-]+)*/?")
SOURCE_SUFFIXES = (".py", ".js", ".c", ".sh", ".md", ".txt", ".toml")


# --- links, paths and line length ---


@pytest.fixture(scope="module")
def tracked() -> set[str]:
    """All tracked files and their directories, relative to the root."""
    if not (ROOT / ".git").exists():
        pytest.skip("the list of files is in the history of this checkout, which is missing")
    listed = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, text=True, capture_output=True, check=True).stdout
    files = [PurePosixPath(name) for name in listed.split("\0") if name and (ROOT / name).exists()]
    return {str(path) for file in files for path in (file, *file.parents)}


@pytest.fixture(scope="module")
def pages(tracked: set[str]) -> dict[str, str]:
    """The text of each Markdown file, by path."""
    return {name: (ROOT / name).read_text(encoding="utf-8") for name in sorted(tracked) if name.endswith(".md")}


def without_fences(text: str) -> str:
    """Blank out fenced code, keeping the line numbers."""
    return FENCE.sub(lambda fence: "\n" * fence[0].count("\n"), text)


def anchors(text: str) -> set[str]:
    """The anchors that GitHub derives from the headings; a repeated one gets -1, -2 and so on."""
    headings = re.findall(r"^#+ +(.*)", without_fences(text), re.MULTILINE)
    titles = [re.sub(r"\]\([^)]*\)", "", heading).strip().lower() for heading in headings]
    slugs = Counter(re.sub(r"[^\w -]", "", title).replace(" ", "-") for title in titles)
    return {f"{slug}-{number}" if number else slug for slug, count in slugs.items() for number in range(count)}


def broken_links(name: str, pages: dict[str, str], tracked: set[str]) -> Iterator[str]:
    for match in LINK.finditer(CODE_SPAN.sub("", without_fences(pages[name]))):
        link = "".join(match.groups(""))
        if re.match(r"[a-z]+:", link):
            continue
        path, _, anchor = unquote(link).partition("#")
        target = os.path.normpath(PurePosixPath(name).parent / path) if path else name
        if target not in tracked or (anchor and anchor not in anchors(pages.get(target, ""))):
            yield link


def missing_paths(text: str, tracked: set[str]) -> Iterator[str]:
    """Repository paths in code spans and fenced code that do not exist.

    A path that begins with a directory of the root or of src/retinue must resolve from there. Any other source file
    that fills a code span, such as `store.py` in a section about its package, must be the end of a tracked path.
    """
    spans = CODE_SPAN.findall(without_fences(text))
    fenced = [code for _, code in FENCE.findall(text)]
    for word in sorted({word for code in (*spans, *fenced) for word in code.split()}):
        path = word.partition("::")[0].rstrip(",.:;").removeprefix("./")
        if not RELATIVE_PATH.fullmatch(path):
            continue
        top, slash, _ = path.partition("/")
        path = path.rstrip("/")
        if slash and {top, f"src/retinue/{top}"} & tracked:
            exists = path in tracked or f"src/retinue/{path}" in tracked
        elif word in spans and PurePosixPath(path).suffix in SOURCE_SUFFIXES:
            exists = any(f"/{known}".endswith(f"/{path}") for known in tracked)
        else:
            continue
        if not exists:
            yield word


def long_lines(text: str) -> Iterator[int]:
    """Numbers of the prose lines that are too long. Table rows, code and a lone image cannot be wrapped."""
    for number, line in enumerate(without_fences(text).splitlines(), 1):
        if len(line) > MAX_COLUMNS and not re.fullmatch(r" *\|.*| *!\[[^\]]*\]\(\S*\)", line):
            yield number


def test_links_resolve(pages: dict[str, str], tracked: set[str]) -> None:
    assert [f"{name}: {link}" for name in pages for link in broken_links(name, pages, tracked)] == []


def test_named_paths_exist(pages: dict[str, str], tracked: set[str]) -> None:
    assert [f"{name}: {path}" for name, text in pages.items() for path in missing_paths(text, tracked)] == []


def test_prose_is_wrapped(pages: dict[str, str]) -> None:
    assert [f"{name}:{number}" for name, text in pages.items() for number in long_lines(text)] == []


def test_the_checks_catch_mistakes() -> None:
    pages = {
        "docs/a.md": "# The `k`, twice\n[ok](#the-k-twice) [ok](../b.md#b-1) [x](../b.md#code) ![x](gone.png)",
        "b.md": "# B\n## B\n```sh\n# code\n```",
    }
    tracked = {*pages, "docs", "src/retinue/core", "src/retinue/core/log.py"}
    assert list(broken_links("docs/a.md", pages, tracked)) == ["../b.md#code", "gone.png"]
    text = "`core/log.py` `log.py` `a/b` `cat core/gone.py` `gone.py`\n```\ncat docs/gone\n```"
    assert list(missing_paths(text, tracked)) == ["core/gone.py", "docs/gone", "gone.py"]
    wide = "word " * 25
    assert list(long_lines(f"```\n{wide}\n```\n| {wide}\n{wide}")) == [5]


def test_the_index_has_every_page(pages: dict[str, str]) -> None:
    linked = {f"docs/{match[1]}" for match in LINK.finditer(pages["docs/README.md"])}
    assert {name for name in pages if PurePosixPath(name).parent.name == "docs"} - linked == {"docs/README.md"}


# --- the commands of the README, the tutorial and the lab's first page ---


def commands_of(text: str) -> list[tuple[str, str]]:
    """Each line of the fenced sh blocks, as its command and its comment."""
    lines = [line for language, code in FENCE.findall(text) if language == "sh" for line in code.splitlines() if line]
    return [(command.rstrip(), comment) for command, _, comment in (line.partition(" # ") for line in lines)]


COMMANDS = list(dict.fromkeys(command for text in (README, TUTORIAL, LAB) for command, _ in commands_of(text)))

# Parsed in every run, and executed only with the `long` marker.
SLOW = re.compile(r"\./run\.sh (perf|retinue (simulate|lab (?!advice)))")

# Parsed here, and executed by the tests named.
TESTED_ELSEWHERE = {
    "./run.sh test": "tests/test_run_sh.py",  # The whole suite would run itself.
    "pip install .": "tests/platforms/test_dependencies.py",
    "./run.sh retinue up": "tests/cluster/test_up.py",
    "./run.sh retinue lab advice --url redis://HOST": "tests/lab/advice/test_redis.py",
    "./run.sh check ../my-solution": "tests/containers/test_check.py",
    "docker compose up -d --build --wait": "tests/containers/test_compose.py",
}

# Every other command belongs to the walkthrough, so a new one is executed unless it is listed above.
WALKTHROUGH = [command for command in COMMANDS if not SLOW.match(command) and command not in TESTED_ELSEWHERE]


def walkthrough_of(text: str) -> list[tuple[str, str]]:
    return [(command, comment) for command, comment in commands_of(text) if command in WALKTHROUGH]


class Terminal:
    """Runs commands in a temporary directory, with free ports in place of 8000 to 8005."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.port = ports_in_a_row(6)
        self.urls = [f"http://127.0.0.1:{self.port + number}" for number in range(6)]

    def run(self, command: str, timeout_s: float = 100, exit_code: int = 0) -> str:
        """Check the exit code, and return the standard output."""
        script = re.sub(r"(?<=:)800(\d)\b", lambda port: str(self.port + int(port[1])), command)
        script = script.replace("./run.sh", shlex.quote(str(ROOT / "run.sh")))
        environment = {"HOME": os.environ["HOME"], "PATH": os.environ["PATH"]}
        environment |= {"PORT": str(self.port), "DATA_DIR": str(self.directory / "data")}
        done = subprocess.run(
            ["bash", "-c", script],
            env=environment,
            cwd=self.directory,
            text=True,
            capture_output=True,
            timeout=timeout_s,
            check=False,
        )
        assert done.returncode == exit_code, f"{command}\n{done.stdout}{done.stderr}"
        return done.stdout

    def responds(self, curl: str, text: str) -> bool:
        """Whether the status is 200, and the body has this text."""
        output = self.run(f"{curl} --silent --show-error --write-out '\\n%{{http_code}}'")
        return output.endswith("\n200") and text in output


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    opened = Terminal(tmp_path)
    yield opened
    opened.run("./run.sh stop")


@pytest.mark.parametrize(
    ("text", "languages"), [(README, {"sh", "python"}), (TUTORIAL, {"sh"})], ids=["readme", "tutorial"]
)
def test_no_command_is_overlooked(text: str, languages: set[str]) -> None:
    assert {language for language, _ in FENCE.findall(text)} == languages
    prose = without_fences(text)
    assert not re.search(r"^    ", prose, re.MULTILINE), "use a fenced sh block"
    inline = re.compile(r"(\w+=\S+ )*(\./run\.sh|retinue|curl|docker|pip|python|redis-cli|git|rm|kill) ")
    assert [span for span in CODE_SPAN.findall(prose) if inline.match(span)] == [], "use a fenced sh block"


def test_every_command_has_a_test() -> None:
    """The README's requests are the tutorial's first steps, so one cluster serves both."""
    in_readme, in_tutorial = ([command for command, _ in walkthrough_of(text)] for text in (README, TUTORIAL))
    assert in_readme == in_tutorial[: len(in_readme)]
    assert set(WALKTHROUGH) == set(in_tutorial)
    for command, tests in TESTED_ELSEWHERE.items():
        assert command in COMMANDS
        assert (ROOT / tests).is_file()


def test_the_tutorial(terminal: Terminal) -> None:
    """A comment `prints TEXT` or `exits with CODE` is checked."""
    steps = walkthrough_of(TUTORIAL)
    assert (steps[0][0], steps[-1][0]) == ("./run.sh start", "./run.sh stop")
    output = ""
    with Client(terminal.urls) as client:
        for command, comment in steps:
            text = comment.removeprefix("prints ") if comment.startswith("prints ") else ""
            code = int(comment.removeprefix("exits with ")) if comment.startswith("exits with ") else 0
            if command.startswith("curl -X"):
                assert terminal.responds(command, text), command
            elif command.startswith("curl"):
                # A follower outside the write quorum may not have the key yet.
                wait_until(partial(terminal.responds, command, text), command)
            elif command == "kill -9 PID":
                (pid,) = re.findall(r"^ *leader +leader +\S+ +(\d+) ", output, re.MULTILINE)
                terminal.run(command.replace("PID", pid))
                # The client retries during the election, which is over before a reader has typed the next command.
                assert client.put("after", command).committed, "writes continue without the leader"
            else:
                output = terminal.run(command, exit_code=code)
                assert text in output, command


@pytest.mark.parametrize("command", [command for command in COMMANDS if command not in WALKTHROUGH])
def test_the_other_commands_parse(command: str) -> None:
    program, subcommand, *arguments = shlex.split(command)
    if program == "docker":
        assert command in (ROOT / "docker-compose.yml").read_text(encoding="utf-8")
        if has_compose():  # Compose rejects unknown options before it prints its help.
            subprocess.run([program, subcommand, *arguments, "--help"], capture_output=True, check=True)
        return
    if program == "pip":
        assert (ROOT / command.split()[-1] / "pyproject.toml").is_file()
        return
    script = (ROOT / program).read_text(encoding="utf-8")
    dispatch = re.search(rf'^(?:\w+ \| )*{subcommand}(?: \| \w+)*\) (\w+) (.*)"\$@"', script, re.MULTILINE)
    assert dispatch, f"run.sh has no subcommand {subcommand}"
    if dispatch[1] == "run_tests":
        assert arguments == []
    else:
        words = [*dispatch[2].split(), *arguments]
        build_parser(laboratory=words).parse_args(words)


def has_compose() -> bool:
    version = ["docker", "compose", "version"]
    return bool(shutil.which("docker")) and subprocess.run(version, capture_output=True, check=False).returncode == 0


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("command", [command for command in COMMANDS if SLOW.match(command)])
def test_the_slow_commands(terminal: Terminal, command: str) -> None:
    terminal.run(command, timeout_s=1700)
