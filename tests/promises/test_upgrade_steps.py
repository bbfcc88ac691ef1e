"""A name leaves `documented_names.ini` only with an upgrade step in the first section of the changelog."""

import re
import subprocess

import pytest

from tests.manual import ROOT, read_page
from tests.promises.documented_names import KINDS_WITH_NAMED_OWNERS, LIST, Name, parse_names
from tests.promises.signatures import broken_arguments, parse_parameters
from tests.releases.recorded import PREVIOUS, extract

PATH = LIST.relative_to(ROOT).as_posix()


def needed_steps(old_list, new_list):
    """For each loss between two texts of the list, the words that its upgrade step must have."""
    today = {name: name for name in parse_names(new_list)}
    for name in parse_names(old_list):
        if name not in today:
            if not leaves_with_its_owner(name, today):
                yield words_for(name)
        elif name.signature and not today[name].signature:
            yield words_for(name)
        elif name.signature:
            for argument in broken_arguments(parse_parameters(name.signature), parse_parameters(today[name].signature)):
                yield (*words_for(name), argument)


def leaves_with_its_owner(name, today):
    """The step for a subcommand, a route or a class also covers all that belongs to it."""
    return name.word and name.kind in KINDS_WITH_NAMED_OWNERS and Name(name.kind, name.owner) not in today


def words_for(name):
    if name.kind not in KINDS_WITH_NAMED_OWNERS:
        return (name.word,)
    owner = name.owner.rpartition(".")[2] if name.kind == "python" else name.owner
    return (owner, name.word.removeprefix("?")) if name.word else (owner,)


def code_of_steps(changelog):
    """For each item or paragraph in the first section of a changelog, the text that it has in backticks."""
    section = changelog.split("\n## ")[1]
    return [" ; ".join(re.findall(r"`([^`]+)`", " ".join(step.split()))) for step in re.split(r"\n- |\n\n", section)]


def has_word(code, word):
    return re.search(rf"(?<![\w-]){re.escape(word)}(?![\w/-])", code)


def missing_steps(old_list, new_list, changelog):
    steps = code_of_steps(changelog)
    return {
        words
        for words in needed_steps(old_list, new_list)
        if not any(all(has_word(code, word) for word in words) for code in steps)
    }


def commits_of_the_list(*selection):
    command = ["git", "log", "--format=%H", "--full-history", "--diff-filter=AM", *selection, "--", PATH]
    return subprocess.check_output(command, cwd=ROOT, text=True).split()


def committed_lists(folder):
    """The text of the list in the previous release, and in each commit that has changed it since."""
    extract(PREVIOUS, folder, "CHANGELOG.md")  # This skips the test in a checkout without git or without the history.
    for commit in commits_of_the_list("-1", PREVIOUS) + commits_of_the_list(f"{PREVIOUS}..HEAD"):
        extract(commit, folder, PATH)
        yield (folder / PATH).read_text(encoding="utf-8")


def test_each_name_that_has_left_the_list_has_an_upgrade_step(tmp_path):
    missing, old_lists = set(), list(committed_lists(tmp_path))
    assert old_lists, f"git has found no commit with {PATH}."
    for old_list in old_lists:
        missing |= missing_steps(old_list, read_page(PATH), read_page("CHANGELOG.md"))
    if missing:
        lines = [" ".join(f"`{word}`" for word in words) for words in sorted(missing)]
        advice = "Restore each, or write an item with these words in backticks into the first section of CHANGELOG.md."
        pytest.fail("\n".join([f"These names have left {PATH} without a step:", *lines, advice]), pytrace=False)


EXAMPLE = """
[python]
retinue.Client: get(key, default=..., *, read=...)
[subcommands]
put, scan: --json --db
[routes]
GET /kv: ?limit
[aliases]
role: ROLE NODE_ROLE
"""


@pytest.mark.main
@pytest.mark.parametrize(
    ("old", "new", "needed"),
    [
        ("--db", "--db --new", []),
        ("put, scan: --json --db", "put: --db --json\nscan: --json --db", []),
        ("read=...", "read=..., new=...", []),
        ("key,", "key=...,", []),
        ("--db", "--database", [("put", "--db"), ("scan", "--db")]),
        ("put, scan", "put", [("scan",)]),
        ("?limit", "limit", [("GET /kv", "limit")]),
        ("role: ROLE NODE_ROLE", "", [("ROLE",), ("NODE_ROLE",)]),
        ("read=...", "mode=...", [("Client", "get", "read")]),
        ("read=...", "read", [("Client", "get", "read")]),
        ("read=...", "read=..., new", [("Client", "get", "new")]),
        ("default=..., *", "*, default=...", [("Client", "get", "default")]),
        ("default=...", "new=..., default=...", [("Client", "get", "default")]),
        ("(key, default=..., *, read=...)", "", [("Client", "get")]),
        ("retinue.Client", "async retinue.Client", [("Client", "get")]),
    ],
)
def test_only_a_loss_needs_a_step(old, new, needed):
    assert old in EXAMPLE
    assert list(needed_steps(EXAMPLE, EXAMPLE.replace(old, new))) == needed


@pytest.mark.main
@pytest.mark.parametrize(
    ("section", "is_enough"),
    [
        ("- Replace `retinue scan --db` with a URL.", True),
        ("- `scan` has lost\n  `--db`.", True),
        ("- `scan` has lost --db.", False),
        ("- `scan` has gained `--db-file`.", False),
        ("- `scan` is faster.\n- `put` keeps `--db`.", False),
        ("- Nothing has changed.\n\n## 1.0\n\n- Replace `retinue scan --db` with a URL.", False),
    ],
)
def test_a_step_names_the_loss_in_one_item_of_the_first_section(section, is_enough):
    new_list = EXAMPLE.replace("put, scan: --json --db", "put: --json --db\nscan: --json")
    missing = missing_steps(EXAMPLE, new_list, f"# Changelog\n\n## 2.0\n\n{section}\n")
    assert missing == (set() if is_enough else {("scan", "--db")})
