"""Checking students' projects one after another.

Each result is on disk as soon as it is known, so no finished result is lost when a run ends early.
"""

import asyncio
import functools
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from retinue.errors import EXIT_FAILED, SettingsError
from retinue.lab.grader import graders, handout, records
from retinue.lab.grader.compose.docker import require_engine
from retinue.lab.grader.compose.stack import Options
from retinue.lab.grader.grading import Grading
from retinue.lab.grader.result import Checked
from retinue.lab.grader.running import check_folder
from retinue.lab.grader.screen import progress_of
from retinue.lab.reports.folder import not_writable, write_file
from retinue.lab.targets.dialects import Dialect
from retinue.plumbing.files import make_directory, move

PROJECTS = "projects"
TABLE = "results.csv"


class CheckPlan(NamedTuple):
    """How each project is checked and judged, and the folder that has the runs."""

    options: Options
    named: Dialect | None
    plots: bool
    grading: Grading
    runs: Path


class ClassCheck:
    """Checks one project, or those of a whole class. `new_folder` creates the run's folder when it is first needed."""

    def __init__(self, projects: Sequence[Path], plan: CheckPlan, new_folder: Callable[[], Path]) -> None:
        self.results = [Checked(name=str(project), grading=plan.grading) for project in projects]
        """The result of each project. It is pending until the project has been checked."""
        self._projects = projects
        self._plan = plan
        self._names = handout.folder_names(projects)
        self._new_folder = new_folder

    @functools.cached_property
    def folder(self) -> Path:
        """The run's folder."""
        return self._new_folder()

    async def check_one(self) -> None:
        """Measure the only project. Its report goes into the run's folder itself."""
        await require_engine()
        checked, key = await self._measure(0, "")
        self.results[0] = checked
        if checked.findings or checked.logs:
            if key:
                records.save(self.folder, key, checked)
            handout.write_handout(self.folder, checked, self._names[0])
            checked.folder = str(self.folder)

    async def check_all(self, *, again: bool) -> None:
        """Check all projects. Results that earlier runs have finished are reused, unless `again` is set."""
        for index, project in enumerate(() if again else self._projects):
            await asyncio.sleep(0)  # Lets Ctrl-C cancel the task.
            key = self._fingerprint(project)
            if checked := records.find(self._plan.runs, key, str(project)):
                checked.grading, checked.is_reused = self._plan.grading, True
                self._publish(index, checked, key)
        pending = [index for index, checked in enumerate(self.results) if checked.is_pending]
        if len(pending) == len(self.results):
            await require_engine()
        elif pending and await self._has_lost_engine():
            return
        for number, index in enumerate(pending, 1):
            self._write_table()
            checked, key = await self._measure(index, f"{self._projects[index]} ({number} of {len(pending)})")
            if not key and await self._has_lost_engine():
                return
            self._publish(index, checked, key)

    async def _has_lost_engine(self) -> bool:
        """Whether the container engine is gone; if so, mark the pending projects as not checked.

        That is no student's error, so those projects get no folders of results.
        """
        try:
            await require_engine()
        except SettingsError as error:
            for checked in filter(lambda each: each.is_pending, self.results):
                checked.error, checked.error_code = f"Not checked. {error.detail}", EXIT_FAILED
            self._write_table()
            return True
        return False

    def _fingerprint(self, project: Path) -> str:
        plan = self._plan  # The other options decide only whether a check gets to its end.
        measured = (plan.options.leader, plan.options.quorum_variable, plan.named and plan.named.routes, plan.plots)
        return records.fingerprint(project, measured, plan.runs)

    async def _measure(self, index: int, title: str) -> tuple[Checked, str]:
        """Check a project. Return the result, and the fingerprint under which to keep it if it is finished."""
        project, plan = self._projects[index], self._plan
        key = self._fingerprint(project)
        with progress_of(title) as progress:
            checked = await check_folder(project, plan.options, plan.named, plan.plots, progress)
        checked = records.with_texts(checked, handout.path_remover(project))
        checked.grading = plan.grading
        # An error may not be the student's: a full disk, a registry that is down, too short a timeout.
        is_finished = not checked.error and not checked.has_engine_failed and key == self._fingerprint(project)
        return checked, key if is_finished else ""

    def _publish(self, index: int, checked: Checked, key: str) -> None:
        """Save a project's result, and create its folder atomically.

        Without a fingerprint `key`, it is not reused later.
        """
        if key:
            records.save(self.folder, key, checked)
        name = self._names[index]
        part, folder = self.folder / f".{name}.part", self.folder / PROJECTS / name
        handout.write_handout(part, checked, name)
        try:
            make_directory(folder.parent, mode=None)
            move(part, folder)
        except OSError as error:
            raise not_writable(self.folder, error) from None
        checked.folder, checked.logs = str(folder), {}
        self.results[index] = checked
        self._write_table()

    def _write_table(self) -> None:
        write_file(self.folder, TABLE, graders.as_csv(self.results).encode())
