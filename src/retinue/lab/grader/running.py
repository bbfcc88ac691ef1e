"""Checking one solution from beginning to end. Whatever goes wrong with it ends up in its own result."""

import asyncio
import sys
import time
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from retinue.errors import EXIT_FAILED, ClusterError, RetinueError, SettingsError
from retinue.lab.grader.compose.project import Project, load
from retinue.lab.grader.compose.safety import refuse_unsafe
from retinue.lab.grader.compose.stack import Options, opened
from retinue.lab.grader.plotting import plot_project, plot_running
from retinue.lab.grader.probes.budget import LIMIT_S
from retinue.lab.grader.probes.findings import ProbeOutcome
from retinue.lab.grader.probes.procedure import ProjectCheck, check_running, final_findings
from retinue.lab.grader.probes.snippets import UserAccess
from retinue.lab.grader.probes.subject import Progress, Subject, pools_at
from retinue.lab.grader.result import Checked
from retinue.lab.targets.dialects import Dialect
from retinue.lab.targets.http import fetch, is_follower

PROBES_TIMEOUT_S = LIMIT_S


class Running(NamedTuple):
    """A server that is already running, as the user describes it."""

    url: str
    followers: Sequence[str]
    write_quorum: int | None
    max_delay_ms: float | None
    token: str


@contextmanager
def _recorded(checked: Checked, subject: Subject) -> Iterator[None]:
    """Store an error of the block in `checked` instead of raising it, together with the findings so far."""
    try:
        yield
    except RetinueError as error:
        checked.error, checked.error_code = error.detail, error.exit_code
    except OSError as error:
        checked.error, checked.error_code = f"The project cannot be read or copied: {error}.", EXIT_FAILED
    except Exception as error:  # A bug on one project must not stop the check of the others.
        frame = traceback.extract_tb(error.__traceback__)[-1]
        checked.error = f"This is a bug in {frame.filename}, line {frame.lineno}: {error!r}. Please report it."
        checked.error_code = EXIT_FAILED
    checked.about = subject.about
    if not checked.findings and subject.about:
        checked.findings = final_findings(subject, ProbeOutcome.UNDECIDED, "the check ended early", "see the error")


async def check_folder(
    folder: Path, options: Options, named: Dialect | None, plots: bool, progress: Progress
) -> Checked:
    """Build, start, probe and remove the project in a folder."""
    checked, subject = Checked(name=str(folder), measured_at=time.time()), Subject(progress)
    begun_s, plotting_s = time.monotonic(), 0.0

    def guard(project: Project) -> None:
        checked.compose_file = project.file_names
        if not options.allow_unsafe:
            refuse_unsafe(project)

    with _recorded(checked, subject):
        progress("reading the compose file")
        async with opened(await load(folder, guard), options) as stack:
            try:
                progress(f"building {checked.compose_file}")
                await stack.build()
                checked.build_s = round(time.monotonic() - begun_s, 1)
                check = ProjectCheck(subject, stack, named, stack.follower_count // 2 + 1)
                checked.findings = await check.run(PROBES_TIMEOUT_S)
                if plots:
                    plotting_s = -time.monotonic()
                    await plot_project(checked, subject, check.starter, stack.variables)
                    plotting_s += time.monotonic()
            finally:
                progress("cleaning up")
                checked.has_engine_failed = stack.has_engine_failed
                if not isinstance(sys.exception(), asyncio.CancelledError | KeyboardInterrupt):
                    checked.logs = await stack.logs()
    checked.check_s = round(time.monotonic() - begun_s - checked.build_s - max(plotting_s, 0), 1)
    return checked


async def check_url(server: Running, named: Dialect | None, plots: bool, progress: Progress) -> Checked:
    """Probe a running server."""
    checked, subject = Checked(name=server.url), Subject(progress)
    subject.quorum, subject.max_delay_ms = server.write_quorum, server.max_delay_ms
    followers = dict.fromkeys(server.followers)  # A follower that is listed twice has only one copy to count.
    urls = {"leader": server.url} | {f"follower{number}": url for number, url in enumerate(followers, 1)}
    subject.access = UserAccess([*urls.values()], has_token=bool(server.token))
    begun_s = time.monotonic()
    with _recorded(checked, subject):
        pools = pools_at(urls, server.token)
        for pool in pools.values():
            # The server is up, even if it does not finish its response to an unknown path.
            with suppress(ClusterError):
                await fetch(pool, "/health")
        with suppress(ClusterError):
            if await is_follower(pools["leader"]):
                raise SettingsError(
                    f"The server at {server.url} reports that it is a follower: give the leader's address."
                )
        checked.findings = await check_running(subject, urls, named, server.token, PROBES_TIMEOUT_S)
        checked.check_s = round(time.monotonic() - begun_s, 1)
        if plots:
            await plot_running(checked, subject)
    return checked
