"""A plugin that fails a test if a node's log says that an invariant is broken.

Such a node stops, and its cluster goes on without it, so the test's own assertions may all hold.

Fixtures may import this module before pytest loads it, which PYTEST_DONT_REWRITE allows.
"""

import os
import re
from contextlib import suppress
from pathlib import Path
from unittest import mock

import pytest

from retinue.plumbing import processes

BROKEN_INVARIANT = re.compile(r"(?m)^.*an invariant (of the replication protocol )?is broken")
EXCERPT_CHARACTERS = 4000

_spawned_logs = {}
"""The log of each spawned process. It stays open, because a temporary cluster deletes it before the test ends."""

_read_early = []
"""The name and the text of each log that was closed during the current test."""

_reported = set()
"""The log and the line of each finding, so that a shared cluster fails only one test with it."""


@pytest.fixture(scope="session", autouse=True)
def _watch_spawned_logs():
    """Open the log of each process that the tests' own process spawns."""
    real_spawn = processes.spawn

    def spawn(arguments, environment, log_file, **options):
        process = real_spawn(arguments, environment, log_file, **options)
        with suppress(OSError):
            _spawned_logs[process] = log_file.open(errors="replace")
        return process

    with mock.patch.object(processes, "spawn", spawn):
        yield
    for log in _spawned_logs.values():
        log.close()
    _spawned_logs.clear()


def _read_spawned_logs():
    """A log is closed when all processes of its folder have ended, because a supervisor starts a node again."""
    logs = _spawned_logs.copy()
    folders_in_use = {Path(log.name).parent for process, log in logs.items() if process.is_running()}
    for process, log in logs.items():
        log.seek(0)  # The reset of a cluster empties its logs.
        yield log.name, log.read()
        if Path(log.name).parent not in folders_in_use:
            _spawned_logs.pop(process).close()


def release_logs_below(top):
    """Close the logs on a file system that is to be unmounted. After a power cut, they may be unreadable."""
    for process, log in _spawned_logs.copy().items():
        if Path(log.name).is_relative_to(top):
            with suppress(OSError), _spawned_logs.pop(process):
                log.seek(0)
                _read_early.append((log.name, log.read()))


def logs_below(top):
    """The name and the text of each log in a folder and its subfolders."""
    for folder, _, names in os.walk(top):
        for file in [Path(folder, name) for name in names if name.endswith("log")]:
            with suppress(OSError):
                yield str(file), file.read_text(errors="replace")


def _logs_of(item, report):
    """Each log that a test may have written to, as its name and its text."""
    yield item.nodeid, report.caplog + report.capstderr
    yield from _read_spawned_logs()
    while _read_early:
        yield _read_early.pop()
    if "tmp_path" in item.funcargs:  # A subprocess may have started nodes there.
        yield from logs_below(item.funcargs["tmp_path"])


def broken_invariants(logs):
    """An excerpt for each broken invariant in these logs that has not been reported yet."""
    for name, text in logs:
        for found in BROKEN_INVARIANT.finditer(text):
            if (name, found[0]) not in _reported:
                _reported.add((name, found[0]))
                yield f"The log of {name} says: {text[found.start() :][:EXCERPT_CHARACTERS]}"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """The logs are read after the teardown, because an invariant may also break while a node stops."""
    report = yield
    if report.when != "teardown":
        return report
    if findings := list(broken_invariants(_logs_of(item, report))):
        report.outcome = "failed"
        report.longrepr = "\n".join(findings)
    return report
