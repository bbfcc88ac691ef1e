"""The options of `retinue check`, and the order of its work and output.

Exit code 7: a solution violates the exercise. Otherwise 1 or 2 if one could not be checked, then 8 if one
is undecided under `--strict`, and else 0.
"""

import argparse
import os
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from msgspec import Meta

from retinue import tokens
from retinue.errors import EXIT_DONE, EXIT_FAILED, EXIT_UNDECIDED, EXIT_VIOLATION, SettingsError
from retinue.lab.experiments import packages_missing
from retinue.lab.options import Count, parse
from retinue.lab.reports import folder as folders
from retinue.lab.targets.dialects import named_dialect
from retinue.lab.tasks import run_here
from retinue.lab.urls import http_url, http_urls, refusal
from retinue.node.links.network import Delay
from retinue.plumbing.escaping import escape_controls
from retinue.plumbing.files import sync_directory, write_output
from retinue.plumbing.platforms import require_posix
from retinue.plumbing.redaction import redacted_errors

if TYPE_CHECKING:
    from retinue.lab.grader.batch import ClassCheck
    from retinue.lab.grader.grading import Grading
    from retinue.lab.grader.result import Checked
    from retinue.lab.grader.running import Running

STDOUT = "-"
RUNS = Path("results")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of `retinue check`."""
    add = parser.add_argument
    add("folders", nargs="*", metavar="DIR", help="a project with a compose file, or that file; several give a table")
    add("--dialect", metavar="NAME|ROUTES", help='the API, such as "POST /set, GET /get/{key}" (default: discovered)')
    add("--plot", action="store_true", help="add the latency plot and the replica comparison; takes minutes")
    add("--json", nargs="?", const=STDOUT, dest="json_file", metavar="FILE", help="print JSON, or write it to a file")
    add("--junit", metavar="FILE", help="write JUnit XML, a case for each probe")
    add("--csv", metavar="FILE", help="write the table as CSV, a row for each project")
    add("--out", type=Path, metavar="DIR", help="folder for the report (default: results, if outside the project)")
    add = parser.add_argument_group("grading").add_argument
    names: dict[str, Any] = {"action": "append", "default": [], "metavar": "DEFECT,..."}
    add("--fail", **names, help='count these notes as defects, such as "versions restart"; or all')
    add("--ignore", **names, help="do not count these defects, found or undecided; or all that --fail does not name")
    add("--strict", action="store_true", help="exit with code 8 if nothing failed, but a probe is undecided")
    add = parser.add_argument_group("projects").add_argument
    add("--again", action="store_true", help="of several projects, also measure those that an earlier run finished")
    add("--leader", default="", metavar="SERVICE", help="the leader's service (default: discovered)")
    add("--quorum-variable", default="", metavar="NAME", help="the variable of the write quorum (default: discovered)")
    add("--build-timeout", metavar="S", help="the longest that a build may take (900)")
    add(
        "--allow-unsafe",
        action="store_true",
        help="also run projects with privileged containers, the host's network, or mounts outside their folder",
    )
    add = parser.add_argument_group("a server that is running, instead of a project").add_argument
    add("--url", help="its leader; a token is taken from RETINUE_TOKEN")
    add("--followers", default="", metavar="URL,...", help="its followers")
    add("--write-quorum", metavar="K", help="the write quorum that it was started with")
    add("--max-delay-ms", metavar="N", help="the largest simulated delay that it was started with")


def run(arguments: argparse.Namespace) -> int:
    """Check the solutions, write the results, and return the exit code."""
    if arguments.json_file not in (None, STDOUT) and _is_project(Path(arguments.json_file)):  # --json ./project
        arguments.folders, arguments.json_file = [arguments.json_file, *arguments.folders], STDOUT
    arguments.json = arguments.json_file == STDOUT
    try:
        with redacted_errors(arguments):
            return _run(arguments)
    except ModuleNotFoundError as error:
        raise packages_missing(error) from None


def _is_project(path: Path) -> bool:
    return path.is_dir() or path.suffix in (".yml", ".yaml")


def _run(arguments: argparse.Namespace) -> int:
    from retinue.lab.grader import batch  # noqa: F401 - a missing package must not cost a whole check
    from retinue.lab.grader.grading import grading_of

    if arguments.plot:
        import retinue.lab.experiments.quorum  # noqa: F401 - likewise
    server = _running(arguments)
    if server is None:
        require_posix(
            "retinue check DIR",
            "use WSL, or start the project with `docker compose up -d` and check it with `retinue check --url URL "
            "--followers URL,URL,...`.",
        )
    grading = grading_of(arguments.fail, arguments.ignore, arguments.strict)
    for option, name in (("--json", arguments.json_file), ("--junit", arguments.junit), ("--csv", arguments.csv)):
        if name not in (None, STDOUT):
            _check_output(option, Path(name))
    if arguments.out is not None:
        folders.create(arguments.out, "check").rmdir()
    results = _check_projects(arguments, grading) if server is None else _check_server(arguments, server, grading)
    codes = {checked.exit_code for checked in results}
    if EXIT_VIOLATION in codes:
        return EXIT_VIOLATION
    if errors := codes - {EXIT_DONE, EXIT_UNDECIDED}:
        return EXIT_FAILED if results[1:] else errors.pop()
    return max(codes)


def _check_output(option: str, file: Path) -> None:
    """Raise `SettingsError` if the output file of `option` cannot be written, or must not be replaced.

    An existing file may be replaced only if it is empty, or begins as an earlier result of that option does.
    """
    from retinue.lab.grader.graders import BEGINNINGS

    if file.is_dir() or not file.parent.is_dir():
        raise SettingsError(f"{option}={file} cannot be written: name a file in a folder that exists.")
    if not file.is_file():
        return
    try:
        with file.open("rb") as opened:
            beginning = opened.read(len(BEGINNINGS[option]))
    except OSError as error:
        raise SettingsError(f"{option}={file} cannot be read ({error.strerror}): name another file.") from None
    if beginning not in (b"", BEGINNINGS[option]):
        raise SettingsError(
            f"{option}={file} exists, and is not as `retinue check {option}` writes it: name another file, or delete "
            "it first."
        )


def _running(arguments: argparse.Namespace) -> Running | None:
    """The server that the options describe; `None` if they name projects. Raises `SettingsError`."""
    from retinue.lab.grader.running import Running

    if bool(arguments.folders) == (arguments.url is not None):
        raise SettingsError(
            "Give either a project's folder, as in `retinue check ./project`, or --url and --followers."
        )
    of_server = ("followers", "write_quorum", "max_delay_ms")
    for name in of_server if arguments.folders else ("leader", "quorum_variable", "allow_unsafe", "again"):
        if getattr(arguments, name):
            kind = (
                "a running server, and the check sets up a project itself"
                if arguments.folders
                else "a project's folder"
            )
            raise SettingsError(f"--{name.replace('_', '-')} is about {kind}: leave it out.")
    if arguments.folders:
        return None
    if arguments.build_timeout:
        print("Not applied: --build-timeout, because nothing is built for a running server.", file=sys.stderr)
    followers = http_urls("--followers", arguments.followers)
    if not followers or any(url.isdecimal() for url in followers):
        remedy = "give the followers' addresses, such as http://127.0.0.1:8001,http://127.0.0.1:8002."
        raise refusal("--followers", arguments.followers, remedy)
    quorum = None if arguments.write_quorum is None else parse("--write-quorum", arguments.write_quorum, Count)
    if quorum is not None and quorum > len(followers):
        raise SettingsError(f"--write-quorum={quorum} is above the number of followers ({len(followers)}): list all.")
    if arguments.plot and quorum is None:
        raise SettingsError("--plot needs the quorum of a running server: add --write-quorum, or give its folder.")
    delay_ms = None if arguments.max_delay_ms is None else parse("--max-delay-ms", arguments.max_delay_ms, Delay)
    return Running(http_url("--url", arguments.url), followers, quorum, delay_ms, tokens.from_environment())


def _check_server(arguments: argparse.Namespace, server: Running, grading: Grading) -> list[Checked]:
    from retinue.lab.grader.page import write_report
    from retinue.lab.grader.running import check_url
    from retinue.lab.grader.screen import progress_of

    named = None if arguments.dialect is None else named_dialect(arguments.dialect)
    with progress_of("") as progress:
        checked = run_here(check_url(server, named, arguments.plot, progress))
    checked.grading = grading
    if checked.findings:
        checked.report = str(write_report(_report_folder(arguments), [checked]))
    _show(arguments, [checked])
    return [checked]


def _check_projects(arguments: argparse.Namespace, grading: Grading) -> list[Checked]:
    from retinue.lab.grader.batch import CheckPlan, ClassCheck
    from retinue.lab.grader.compose.stack import Options

    named = None if arguments.dialect is None else named_dialect(arguments.dialect)
    timeout_s = parse("--build-timeout", arguments.build_timeout or "900", Annotated[float, Meta(gt=0, le=1e6)])
    options = Options(arguments.leader, arguments.quorum_variable, arguments.allow_unsafe, timeout_s)
    runs = arguments.out or RUNS
    # In `retinue check *`, the shell's wildcard also matches the results folder of an earlier run.
    if any(runs.glob("*Z-check*")):
        others = [name for name in arguments.folders if os.path.realpath(name) != os.path.realpath(runs)]
        arguments.folders = others or arguments.folders
    plan = CheckPlan(options, named, arguments.plot, grading, runs)
    batch = ClassCheck([*map(Path, arguments.folders)], plan, lambda: _report_folder(arguments))
    try:
        run_here(batch.check_all(again=arguments.again) if arguments.folders[1:] else batch.check_one())
    except KeyboardInterrupt:
        if not all(checked.is_pending for checked in batch.results):
            _finish(arguments, batch)
        raise
    _finish(arguments, batch)
    return batch.results


def _report_folder(arguments: argparse.Namespace) -> Path:
    """Create the folder for the report. By default it is never inside a project, which the check must not change."""
    given = [Path(name).resolve() for name in arguments.folders]
    given = [*filter(_is_project, given)] if given[1:] else given  # `*` may name other files too.
    is_inside = any(RUNS.resolve().is_relative_to(path.parent if path.is_file() else path) for path in given)
    if arguments.out is not None or not is_inside:
        try:
            return folders.create(arguments.out or RUNS, "check")
        except SettingsError:
            if arguments.out is not None:
                raise
    folder = Path(tempfile.mkdtemp(prefix="retinue-report-"))
    sync_directory(folder.parent)
    return folder


def _finish(arguments: argparse.Namespace, batch: ClassCheck) -> None:
    from retinue.lab.grader.page import write_report

    if batch.results[1:]:
        write_report(batch.folder, batch.results)
    for checked in batch.results:
        checked.report = str(batch.folder / folders.REPORT) if batch.results[1:] or checked.folder else ""
    _show(arguments, batch.results)


def _show(arguments: argparse.Namespace, results: Sequence[Checked]) -> None:
    from retinue.lab.grader import graders, screen
    from retinue.lab.grader.batch import PROJECTS, TABLE
    from retinue.lab.reports.text import print_lines

    is_single, done = len(results) == 1, [checked for checked in results if not checked.is_pending]
    for option, name, text in (
        ("--json", arguments.json_file, graders.as_json(done)),
        ("--junit", arguments.junit, graders.as_junit(done)),
        ("--csv", arguments.csv, graders.as_csv(results)),
    ):
        if name == STDOUT:
            if hasattr(sys.stdout, "reconfigure"):  # The bytes must be those of the file, whatever the system.
                sys.stdout.reconfigure(encoding="utf-8", errors=sys.stdout.errors, newline="")
            sys.stdout.write(text)
        elif name is not None:
            try:
                write_output(Path(name), text.encode())
            except OSError as error:
                raise SettingsError(
                    f"{option}={name} cannot be written ({error.strerror}): name another file."
                ) from None
    if STDOUT not in (arguments.json_file, arguments.junit, arguments.csv):
        if is_single:
            screen.print_wrapped(screen.screen_of(results[0]))
        else:
            folder = Path(results[0].report).parent
            print_lines(*screen.table_of(results))
            remedy = " without --again" if arguments.again else ""
            if folder.parent != (arguments.out or RUNS):
                remedy += " with --out, which keeps results from then on"
            screen.print_wrapped(screen.advice_on(results, remedy))
            print_lines(f"Table: {folder / TABLE}", f"A folder for each project: {folder / PROJECTS}")
        print_lines(*([f"Report: {results[0].report}"] if results[0].report else []))
    if is_single and results[0].error:
        print("retinue:", "\n  ".join(map(escape_controls, results[0].error.split("\n"))), file=sys.stderr)
