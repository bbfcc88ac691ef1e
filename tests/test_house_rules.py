"""Project rules that no linter checks."""

import ast
import re
import tomllib
from pathlib import Path

import pytest

pytestmark = pytest.mark.quick

ROOT = Path(__file__).parents[1]
SOURCES = sorted((ROOT / "src").rglob("*.py"))

MAX_FUNCTION_LINES = 50
EMPTY_NAMES = {"utils", "util", "helpers", "helper", "common", "base", "manager", "managers", "misc"}

# The folders of tests that are not about one package.
OTHER_TEST_FOLDERS = {"system", "scenarios", "browser", "containers", "platforms", "releases", "pinned", "fuzz"}
OTHER_TEST_FOLDERS |= {"bench", "forking", "promises"}

# Files and functions that read rows, or run for each request, where a property of the view would cost a call.
MAY_READ_THE_CORE = {
    "server/http/app.py",
    "server/http/expiry.py",
    "server/http/requests.py",
    "server/resp/keys.py",
    "server/resp/replication/psync.py",
}
MAY_READ_THE_CORE |= {"server/resp/connections/dispatch.py", "server/resp/replication/sentinel.py:poll"}

# Files and functions that change files without `plumbing/files.py`, and why they may.
MAY_WRITE_PLAINLY = {
    "the file is empty, and a start does not need it": {"node/storage/wal.py:visible_close"},
    "it syncs by itself": {
        *(
            "plumbing/files.py",
            "plumbing/platforms.py",
            "server/backup/seeding.py:_move_database",
            "cluster/home/files.py:_claim",
            "tokens.py:create",
        ),
        *("cluster/home/files.py:_restrict", "cluster/home/mounted_secrets.py:_restrict", "node/storage/watermark.py"),
        "tokens.py:_overwrite",
    },
    "a lock, a log or the null device": {
        *(
            "cli/output.py",
            "plumbing/processes.py:spawn",
            "cluster/local/state.py:locked",
            "cluster/embedded/temporary.py",
        ),
        "cluster/local/holders.py",
        *(
            "cluster/home/process.py:kept_stopped",
            "lab/targets/engines/programs.py:_fetched",
            "node/storage/directory.py:__init__",
        ),
    },
    "it is deleted after the run": {
        *("lab/grader/compose/mounts.py", "lab/grader/compose/scratch.py", "lab/grader/compose/stack.py"),
        "lab/targets/engines/postgres.py",
    },
}
PLAIN_WRITE = re.compile(
    r"""\.(write_text|write_bytes|touch|mkdir|makedirs|rename|f?chmod|symlink_to|hardlink_to|mkstemp)\(
    | \b(os\.(replace|link|symlink|fsync) | shutil\.(copy|copy2|copyfile|copytree|move))\(
    | (?<!structs)(?<!credentials)(?<!self)(?<!steps)\.replace\([^,()=]+\)
    | \bopen\((.*[ =])?"([wax]b?\+?|rb?\+)[bt]?"
    | \bO_(CREAT|WRONLY)\b""",
    re.VERBOSE,
)


def lines_of_code(function: ast.FunctionDef | ast.AsyncFunctionDef) -> int:
    """Lines of a function without its docstring and its decorators."""
    first = function.lineno
    docstring = function.body[0] if ast.get_docstring(function) is not None else None
    documented = (docstring.end_lineno or 0) - docstring.lineno + 1 if docstring else 0
    return (function.end_lineno or first) - first + 1 - documented


def test_functions_are_short() -> None:
    assert [
        f"{file.relative_to(ROOT)}: {node.name}"
        for file in SOURCES
        for node in ast.walk(ast.parse(file.read_text(encoding="utf-8")))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and lines_of_code(node) > MAX_FUNCTION_LINES
    ] == []


def test_modules_are_named_by_what_they_do() -> None:
    files = [*SOURCES, *(ROOT / "tests").rglob("*.py"), *(ROOT / "bench").rglob("*.py")]
    assert [file for file in files if EMPTY_NAMES & set(file.relative_to(ROOT).with_suffix("").parts)] == []


def test_folders_of_tests_mirror_the_source() -> None:
    folders = {file.parent.relative_to(ROOT / "tests") for file in (ROOT / "tests").glob("*/**/test_*.py")}
    others = {folder.parts[0] for folder in folders if not (ROOT / "src/retinue" / folder / "__init__.py").exists()}
    assert others == OTHER_TEST_FOLDERS, "put the tests of src/retinue/X/Y into tests/X/Y, or else into tests/system"


def sources_in(*packages: str) -> dict[str, ast.Module]:
    """The modules of these packages and their subfolders, by path."""
    paths = {file.relative_to(ROOT / "src" / "retinue").as_posix(): file for file in SOURCES}
    found = {path: file for path, file in paths.items() if path.startswith(packages)}
    assert len(found) > 20
    return {path: ast.parse(file.read_text(encoding="utf-8")) for path, file in found.items()}


def test_the_servers_use_node_and_not_its_parts() -> None:
    assert [
        f"{path}:{node.lineno}"
        for path, module in sources_in("server/http/", "server/resp/").items()
        for node in ast.walk(module)
        if (isinstance(node, ast.Attribute) and node.attr in ("driver", "executor"))
        or (isinstance(node, ast.alias) and node.name in ("Write", "SoloWrite"))
    ] == []


def test_the_servers_ask_the_view_and_not_the_core() -> None:
    found = []
    for path, module in sources_in("server/http/", "server/resp/", "server/feed/").items():
        # The live page traces the writes of one leadership.
        forbidden = ("replica",) if path.startswith("server/feed/") else ("replica", "leadership")
        exempt = [each for each in ast.walk(module) if f"{path}:{getattr(each, 'name', '')}" in MAY_READ_THE_CORE]
        allowed = {node for each in ([module] if path in MAY_READ_THE_CORE else exempt) for node in ast.walk(each)}
        found += [
            f"{path}:{node.lineno}"
            for node in ast.walk(module)
            if isinstance(node, ast.Attribute) and node.attr in forbidden and node not in allowed
            if ast.unparse(node) != "admin.replica"  # the handler of GET /replica
        ]
    assert found == [], "use node.cluster, and add to node/view.py what it lacks"


def test_files_are_written_durably() -> None:
    allowed, needed, found = set().union(*MAY_WRITE_PLAINLY.values()), set(), []
    for file in SOURCES:
        path, function = file.relative_to(ROOT / "src" / "retinue").as_posix(), ""
        for line in file.read_text(encoding="utf-8").splitlines():
            if defined := re.match(r"\s*(?:async )?def (\w+)", line):
                function = defined[1]
            elif PLAIN_WRITE.search(line):
                needed |= (places := {path, f"{path}:{function}"})
                if not places & allowed:
                    found.append(f"{path}:{function}: {line.strip()}")
    assert found == [], "use plumbing/files.py, so that this survives a power cut"
    assert allowed - needed == set(), "remove these from MAY_WRITE_PLAINLY"


@pytest.mark.parametrize("name", sorted(file.name for file in ROOT.glob("requirements/*.txt")))
def test_requirements_are_pinned_and_name_no_address(name: str) -> None:
    text = (ROOT / "requirements" / name).read_text(encoding="utf-8")
    assert "://" not in text
    assert not re.search(r"^\s*--(?!hash=sha256:)", text, re.MULTILINE)
    entries = re.split(r"\n(?=[a-z0-9])", text[text.index("\n\n") if "\n\n" in text else 0 :])
    pinned = [entry for entry in entries if "==" in entry]
    assert pinned
    assert all("--hash=sha256:" in entry for entry in pinned)


def test_every_dependency_is_pinned() -> None:
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    project, groups = declared["project"], declared["dependency-groups"]
    extras = project["optional-dependencies"]
    lists = {"runtime": project["dependencies"], "lab": extras["lab"], "test": [*groups["test"], *extras["lab"]]}
    lists["dev"] = [*extras["dev"], *lists["test"]]
    for lock, wanted in lists.items():
        name = f"requirements/{lock}.txt"
        pinned = set(re.findall(r"^([a-z0-9-]+)==", (ROOT / name).read_text(encoding="utf-8"), re.MULTILINE))
        assert {re.split(r"[=<>]", requirement)[0].replace(".", "-") for requirement in wanted} <= pinned
