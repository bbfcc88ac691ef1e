"""The shell commands of the README, the tutorial, and the guides to teaching and measuring work."""

import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest
import yaml

from retinue import Client
from retinue.cli import build_parser
from tests.manual import FENCE, ROOT, code_blocks, marked_part, read_page, shell_examples, shows, table_rows
from tests.serving import ports_in_a_row
from tests.waiting import wait_until

README = read_page("README.md")
TUTORIAL = read_page("docs/tutorial.md")
TEACH = read_page("docs/teach.md")
LAB = read_page("docs/lab.md")


def commands_of(text: str) -> list[str]:
    """Each line of the fenced sh blocks."""
    return [line for code in code_blocks(text, "sh") for line in code.splitlines() if line]


TABLE_ROW = re.compile(r"^\|.*", re.MULTILINE)


def inline_commands(text: str) -> list[str]:
    command = re.compile(r"(\w+=\S+ )*(\./run\.sh|retinue|curl|docker|pip|python|redis-cli|git|rm|kill) ")
    return [span for span in re.findall(r"`([^`]+)`", FENCE.sub("", text)) if command.match(span)]


FENCED = [command for text in (README, TUTORIAL, LAB) for command in commands_of(text)]
COMMANDS = list(dict.fromkeys([*FENCED, *inline_commands(README)]))

# The tutorial's commands, each with its replacement. tests/containers/test_tutorial.py executes these.
IN_CONTAINERS = dict(filter(None, map(inline_commands, TABLE_ROW.findall(TUTORIAL))))

# The two columns of the README's table.
PARTS = [row for row in table_rows(README) if len(row) == 3]
WITH_PYTHON, WITH_DOCKER = ([each for row in PARTS for each in inline_commands(row[column])] for column in (1, 2))

EXIT_CODES = {"./run.sh retinue put color black": 4}

# Parsed in every run, and executed only with the `long` marker.
SLOW = re.compile(r"\./run\.sh (perf|retinue (simulate|lab (?!advice)))")

# Parsed here, and executed by the tests named.
TESTED_ELSEWHERE = {
    "./run.sh test": "tests/test_run_sh.py",  # The whole suite would run itself.
    "./run.sh test tests/test_integration.py": "tests/test_integration.py",
    "./run.sh docs": "tests/browser/test_manual_site.py",
    "docker compose logs dashboard": "tests/containers/test_compose.py",
    "pip install .": "tests/platforms/test_dependencies.py",
    "./run.sh retinue up": "tests/cli/test_up.py",
    "./run.sh retinue lab advice --url redis://HOST": "tests/lab/advice/probes/test_redis.py",
    "./run.sh check ../my-solution": "tests/containers/test_check.py",
    **{command: "tests/containers/test_tools.py" for command in WITH_DOCKER if command.startswith("docker")},
}

# Every other command belongs to the walkthrough, so a new one is executed unless it is listed above.
WALKTHROUGH = [command for command in COMMANDS if not SLOW.match(command) and command not in TESTED_ELSEWHERE]


def walkthrough_of(text: str) -> list[str]:
    return [command for command in commands_of(text) if command in WALKTHROUGH]


def in_containers(command: str) -> str:
    """The command that the tutorial gives for containers in place of this one."""
    return IN_CONTAINERS.get(command) or command.replace("./run.sh retinue", IN_CONTAINERS["./run.sh retinue"])


class Terminal:
    """Runs commands in a temporary directory, with free ports in place of 8000 to 8005, or of 8100 to 8105."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.variables: dict[str, str] = {}
        self.user: dict[str, object] = {}
        self.timeout_s = 100
        self.shell = "bash"
        self.port = ports_in_a_row(6)
        self.urls = [f"http://127.0.0.1:{self.port + number}" for number in range(6)]

    @property
    def options(self) -> dict[str, object]:
        """The arguments of `Popen` for a command in this terminal."""
        environment = {"HOME": os.environ["HOME"], "PATH": os.environ["PATH"]}
        environment |= {"PORT": str(self.port), "DATA_DIR": str(self.directory / "data")}
        return {"env": environment | self.variables, "cwd": self.directory, **self.user}

    def run(self, command: str, exit_code: int = 0) -> str:
        """Check the exit code, and return the standard output."""
        script = re.sub(r"(?<=[:= ])8[01]0(\d)\b", lambda port: str(self.port + int(port[1])), command)
        script = script.replace("./run.sh", shlex.quote(str(ROOT / "run.sh")))
        words = [self.shell, "-c", script]
        done = subprocess.run(
            words, text=True, capture_output=True, timeout=self.timeout_s, check=False, **self.options
        )
        assert done.returncode == exit_code, f"{command}\n{done.stdout}{done.stderr}"
        return done.stdout

    def responds(self, curl: str) -> bool:
        """Whether the status is 200."""
        output = self.run(f"{curl} --silent --show-error --write-out '\\n%{{http_code}}'")
        return output.endswith("\n200")


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    opened = Terminal(tmp_path)
    yield opened
    opened.run("./run.sh stop")


@pytest.mark.parametrize(
    ("text", "languages"), [(README, {"sh", "python"}), (TUTORIAL, {"sh", "text"})], ids=["readme", "tutorial"]
)
def test_no_command_is_overlooked(text: str, languages: set[str]) -> None:
    assert {language for language, _ in FENCE.findall(text)} == languages
    prose = FENCE.sub("", text)
    assert not re.search(r"^    ", prose, re.MULTILINE), "use a fenced sh block"
    assert inline_commands(TABLE_ROW.sub("", prose)) == [], "use a fenced sh block or a table"


def test_every_command_has_a_test() -> None:
    """The README's requests are steps of the tutorial, so one cluster serves both."""
    in_readme, in_tutorial = (set(walkthrough_of(text)) for text in (README, TUTORIAL))
    assert in_readme < in_tutorial == set(WALKTHROUGH)
    assert set(IN_CONTAINERS) < {*in_tutorial, "./run.sh retinue"}
    for command, tests in TESTED_ELSEWHERE.items():
        assert command in COMMANDS
        assert (ROOT / tests).is_file()


@pytest.mark.skipif(not shutil.which("curl"), reason="needs curl")
def test_the_tutorial(terminal: Terminal) -> None:
    follow_the_tutorial(terminal)


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.skipif(not shutil.which("curl"), reason="needs curl")
def test_the_tutorial_after_the_readme_has_changed_the_settings(terminal: Terminal) -> None:
    for command in WITH_PYTHON[:2]:
        terminal.run(command)
    assert "write quorum: 1 of 5" in terminal.run("./run.sh status")
    follow_the_tutorial(terminal)


def follow_the_tutorial(terminal: Terminal, replace: Callable[[str], str] = str) -> None:
    """Type the blocks, and compare their output with what the page shows below them."""
    steps = walkthrough_of(TUTORIAL)
    assert (steps[0], steps[-1]) == ("./run.sh start", "./run.sh stop")
    output = ""
    with Client(terminal.urls) as client:
        for script, shown in shell_examples(TUTORIAL):
            earlier, output = output, ""
            for command in (line for line in script.splitlines() if line in steps):
                if command == "kill -9 PID":
                    pids = re.findall(r"^ *leader +leader +\S+ +(\d+) ", earlier, re.MULTILINE)
                    terminal.run(replace(command).replace("PID", "".join(pids)))
                    # The client retries during the election, which is over before a reader has typed the next command.
                    assert client.put("after", command).committed, "writes continue without the leader"
                    continue
                if command.startswith("curl localhost"):
                    # A follower outside the write quorum may not have the key yet.
                    wait_until(partial(terminal.responds, command), command)
                options = " --fail" if command.startswith("curl") else ""
                output += terminal.run(replace(command) + options, exit_code=EXIT_CODES.get(command, 0))
            assert shows(output, shown), f"{script}\n{output}"


@pytest.mark.slow
def test_the_first_check_of_a_student(tmp_path: Path) -> None:
    example = marked_part("docs/teach.md", "first-example")
    [script], [shown] = code_blocks(example, "sh"), code_blocks(example, "text")
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    assert_shows(Terminal(tmp_path).run(script), shown)
    assert list(tmp_path.glob("results/*/report.html"))


def assert_shows(output: str, shown: str) -> None:
    """The output has every line of a page's sample, in which `...` stands for any text."""
    for line in shown.splitlines():
        assert re.search(".*".join(map(re.escape, line.split("..."))), output), f"{line}\n{output}"


# The tests in tests/containers execute checks of projects.
PROJECT_CHECKS = [command for command in commands_of(TEACH) if re.match(r"\./run\.sh check [^-]", command)]


@pytest.mark.parametrize("command", sorted({*COMMANDS, *PROJECT_CHECKS} - {*WALKTHROUGH}))
def test_the_other_commands_parse(command: str) -> None:
    program, subcommand, *arguments = shlex.split(command)
    if command.startswith("docker compose run --rm "):
        _, _, service, *given = arguments
        services = yaml.safe_load((ROOT / "docker-compose.yml").read_text(encoding="utf-8"))["services"]
        _, _, _, module, *words = [*shlex.split(services[service]["entrypoint"]), *given]
        if module == "retinue":
            build_parser(laboratory=words).parse_args(words)
        else:
            assert ROOT.joinpath(*module.split(".")).with_suffix(".py").is_file()
        return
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
        assert all((ROOT / path).is_file() for path in arguments)
    else:
        words = [*dispatch[2].split(), *arguments]
        build_parser(laboratory=words).parse_args(words)


def has_compose() -> bool:
    version = ["docker", "compose", "version"]
    return bool(shutil.which("docker")) and subprocess.run(version, capture_output=True, check=False).returncode == 0


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("command", [command for command in COMMANDS if SLOW.match(command)])
def test_the_slow_commands(terminal: Terminal, command: str) -> None:
    terminal.timeout_s = 1700
    output = terminal.run(command)
    example = marked_part("docs/lab.md", "first-example")
    if command in commands_of(example):
        [shown] = code_blocks(example, "text")
        assert_shows(output, re.sub(r" +\d*", "...", shown))  # The numbers vary, and so does their padding.
