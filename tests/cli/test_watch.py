"""Where `retinue watch` begins, and how it marks the end of the initial keys."""

import json
import subprocess
import sys
from contextlib import ExitStack

import pytest

from retinue import Client
from tests.waiting import wait_until


@pytest.fixture
def leader(start_leader):
    return start_leader()


@pytest.fixture
def client(leader):
    with Client(leader.http.url) as made:
        yield made


@pytest.fixture
def watch(leader):
    """Starts the subcommand, and returns a function that reads some of its lines."""
    with ExitStack() as stack:

        def start(*options):
            command = [sys.executable, "-m", "retinue", "watch", "a/", "--url", leader.http.url, *map(str, options)]
            process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
            stack.callback(process.kill)
            return lambda count: [process.stdout.readline().removesuffix("\n") for _ in range(count)]

        yield start


@pytest.mark.parametrize("initial", [[], ["a/2", "a/1"]])
def test_a_line_marks_the_end_of_the_initial_keys(leader, client, watch, initial):
    lines = [f"{client.put(key, 'v').version}\tput\t{key}\tv" for key in initial]
    version = client.put("other", 1).version
    as_text, as_json, unmarked = watch("--listed"), watch("--listed", "--json"), watch("--all")
    assert as_text(len(lines) + 1) == [*lines, f"{version}\tlisted\t\t"]
    assert json.loads(as_json(len(lines) + 1)[-1]) == {"event": "listed", "version": version}
    wait_until(lambda: leader.node.watches.count == 3)
    later = [f"{client.put('a/3', 'v').version}\tput\ta/3\tv"]
    assert as_text(1) == watch("--since", version)(1) == later
    assert unmarked(len(lines) + 1) == lines + later


def test_the_version_of_the_last_printed_line_resumes_without_a_gap(client, watch):
    start = client.put("a/0", 0).version
    client.batch({"a/1": 1, "a/2": 2}, ["a/0"])
    client.put("a/3", 3)
    lines = watch("--since", start)(4)
    assert [line.split("\t")[2] for line in lines] == ["a/1", "a/2", "a/0", "a/3"]
    assert watch("--since", lines[0].split("\t")[0])(4) == lines


def test_a_watch_from_now_on_prints_nothing_of_the_last_batch(leader, client, watch):
    client.batch({"a/1": 1, "a/2": 2})
    read = watch()
    wait_until(lambda: leader.node.watches.count)
    assert [f"{client.put('a/3', 3).version}\tput\ta/3\t3"] == read(1)
