"""The snippets of "Reproduce it", pasted into interactive shells beside a job in the background."""

import asyncio
import os
import re
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace

import pytest

from retinue.lab.grader.probes import recipes
from retinue.lab.grader.probes.snippets import WIDTH, UserAccess, preparation, snippet
from retinue.lab.grader.probes.starting import discover_with_retries
from retinue.lab.grader.probes.subject import Subject
from retinue.lab.targets.dialects import DIALECTS, Dialect, Route, named_dialect
from retinue.lab.targets.foreign.discovery import Api, DiscoveryOptions
from retinue.lab.targets.foreign.schemas import DumpSchema, ReadRoute, ValueSchema
from retinue.plumbing.ports import free_ports
from tests.lab.grader.processes import running
from tests.lab.grader.variants import draw
from tests.lab.serving import serving

pytestmark = pytest.mark.skipif(not shutil.which("curl"), reason="needs curl")

SHELLS = {"bash": ["bash", "--norc", "--noediting", "-i"], "zsh": ["zsh", "-f", "-i"]}
DELAY_MS = 1000
ROUTES = {"write": "POST /set", "read": "GET /get/{key}", "dump": None, "delete": "DELETE /delete/{key}"}
RIGHT = replace(draw(11), api=replace(draw(11).api, **ROUTES, follower_read=None, schema="flat"))
READER = ReadRoute(DIALECTS["set"].read, ValueSchema(("value",)))
API = Api(DIALECTS["set"], reader=READER, follower_reader=READER)
TRIES = 6
"""Chance hides a race in less than one try of five."""


@pytest.fixture(params=SHELLS)
def paste(request, tmp_path):
    if not shutil.which(request.param):
        pytest.skip(f"needs {request.param}")

    def run(lines, **variables):
        typed = ["sleep 600 >/dev/null 2>&1 &", *lines, "kill $!", ""]
        environment = {"PATH": os.environ["PATH"], "HISTFILE": os.devnull, **variables}
        options = {"env": environment, "cwd": tmp_path, "start_new_session": True, "timeout": 100}
        return subprocess.run(
            SHELLS[request.param], input="\n".join(typed), capture_output=True, text=True, check=True, **options
        ).stdout

    return run


@contextmanager
def started(variant, read=ROUTES["read"]):
    """The URLs of a started variant, and its API as the check discovers it."""
    with running(variant, 3, DELAY_MS) as where:
        urls = [url for option in where for url in option.partition("=")[2].split(",")]
        dialect = named_dialect(f"{variant.api.write}, {read}, {variant.api.delete}")
        subject, search = Subject(print), DiscoveryOptions(dialect, (), False, 10)
        asyncio.run(discover_with_retries(subject, {url: url for url in urls}, search))
        yield urls, subject.target.api


def nodes_differ(output):
    """Whether the nodes that a snippet has read differ in their value."""
    reads = re.findall(r"(?m)^(?:leader|follower http\S+): (.*)", output)
    assert len(reads) in (2, 6), output
    assert "The defect shows if" in output
    return len({tuple(re.findall(r"first|second|value\d", read)) for read in reads}) > 1


OF_REPLICAS = {
    "lost sends": recipes.LOST_SENDS,
    "old value wins": recipes.OLD_VALUE_WINS,
    "delete not sent": recipes.DELETE_NOT_SENT,
    "delete comes back": recipes.DELETE_COMES_BACK,
    "follower takes writes": recipes.FOLLOWER_TAKES_WRITES,
}


@pytest.mark.slow(unless=["old value wins"])
@pytest.mark.parametrize("defect", OF_REPLICAS)
def test_a_snippet_shows_its_defect(paste, defect):
    with started(RIGHT.with_fault(defect)) as (urls, api):
        lines = snippet(OF_REPLICAS[defect], UserAccess(urls), api, DELAY_MS)
        assert any(nodes_differ(paste(lines)) for _ in range(TRIES))


@pytest.mark.parametrize("read", ["GET /get/{key}", pytest.param("GET /dump", marks=pytest.mark.slow)])
def test_no_snippet_shows_a_defect_of_a_right_server(paste, read):
    with started(replace(RIGHT, api=replace(RIGHT.api, dump="GET /dump", schema="keyed")), read) as (urls, api):
        snippets = [snippet(recipe, UserAccess(urls), api, DELAY_MS) for recipe in OF_REPLICAS.values()]
        with ThreadPoolExecutor(len(snippets)) as pool:
            outputs = list(pool.map(paste, snippets))
    assert [output for output in outputs if nodes_differ(output)] == []
    assert len(re.findall(r"(?m)^(leader|follower).*first", outputs[0])) == len(urls)


def test_a_read_by_dump_shows_the_value_the_status_and_an_error(paste):
    data = {}
    routes = {
        "POST /set": lambda _, body: data.update({body["key"]: {"note": "." * 99, "is": body["value"]}}) or (200, {}),
        "GET /all": lambda *_: (200, data),
    }
    reader = ReadRoute(DIALECTS["set"].dump, DumpSchema((), None, ValueSchema(("is",))))
    api = Api(DIALECTS["set"], reader=reader, follower_reader=reader)
    with serving(routes) as url:
        lines = snippet(recipes.LOST_SENDS, UserAccess([url, f"http://127.0.0.1:{free_ports(1)[0]}"]), api, 0)
        output = paste(["sleep() { :; }", *lines])
    assert re.search(r"leader: check\w+-first \(status 200", output)
    assert re.search(r"follower http\S+: curl: \(7\)", output)


def test_every_recipe_runs_with_the_urls_of_a_project_and_new_keys(paste):
    every = [each for each in vars(recipes).values() if isinstance(each, recipes.Recipe)]
    every.remove(recipes.SHARED_CONTAINER)
    every += [recipes.burst(3), recipes.early_response(3), recipes.write_between(":", ":", "it fails")]
    every.append(recipes.overwrite_after(":"))
    snippets = [snippet(recipe, UserAccess(), API, 0) for recipe in every]
    assert max(len(line) for lines in snippets for line in lines) <= WIDTH
    assert "Set LEADER" in preparation(recipes.LOST_SENDS, UserAccess(), "")

    keys = []
    routes = {
        "POST /set": lambda _, body: keys.append(body["key"]) or (200, {}),
        "GET /get/{key}": lambda *_: (200, {"value": "first"}),
    }
    with serving(routes) as url:
        lines = [line for each in snippets for line in each]
        output = paste(["sleep() { :; }", *lines], LEADER=url, FOLLOWERS=f"{url} {url}")
    assert output.count("The defect shows if") == len(every)
    assert "curl:" not in output
    assert len({key[: len("check12345678")] for key in keys}) == len(every)


def test_routes_and_urls_stay_text_and_secrets_stay_out(paste, tmp_path):
    seen = []
    text = "$(touch${IFS}oops)'!!`touch${IFS}oops`[1-2]"
    route = Route("POST", f"/set?x={text}&password=hunter2&key={{key}}")
    api = Api(Dialect("", route, route))
    with serving(
        {"POST /a!b/set": lambda query, body: seen.append((query["x"], body["value"][-5:])) or (200, {})}
    ) as url:
        access = UserAccess([url.replace("//", "//ann:hunter2@") + "/a!b", url], has_token=True)
        lines = snippet(recipes.WRITE_FAILS, access, api, 0)
        paste(lines, RETINUE_TOKEN="t", http_proxy=url)
    assert (seen, list(tmp_path.iterdir())) == ([(text, "first")], [])
    assert "hunter2" not in "".join(lines)
    assert "in place of ***" in preparation(recipes.WRITE_FAILS, access, "", lines)
    assert "Bearer $RETINUE_TOKEN" in "".join(lines)
