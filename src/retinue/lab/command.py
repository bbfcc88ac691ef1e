"""The `retinue lab` command: run experiments, list and compare runs, rebuild reports.

An experiment's options are built from its settings only when it is named on the command line, so `retinue --help` and
`retinue lab list` do not import the packages needed for measuring.
"""

import argparse
import os
import re
import shlex
import sys
import tempfile
import textwrap
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from retinue.errors import EXIT_DONE, EXIT_VIOLATION, RetinueError, SettingsError
from retinue.lab.experiments import EXPERIMENTS, load, packages_missing
from retinue.lab.experiments.delay_variables import Delays, read_delays
from retinue.lab.histories.diagnosis import counted
from retinue.lab.options import (
    ENGINES,
    PRESETS,
    PROMOTING,
    Count,
    Delivery,
    Followers,
    add_options,
    given_options,
    parse,
    preset,
    with_implied,
)
from retinue.lab.reports import folder as folders
from retinue.lab.reports.text import (
    SIMULATED,
    WIDTH,
    analysis_lines,
    brief,
    lines_of,
    print_lines,
    print_table,
    verdict_line,
)
from retinue.lab.results import UNDECIDED, ResultTable, RunSummary
from retinue.lab.tasks import run_client, run_here
from retinue.lab.urls import http_url, http_urls, refusal
from retinue.plumbing.platforms import MEASURE_BY_URL, json_for_stdout, require_posix
from retinue.plumbing.redaction import redacted_errors

if TYPE_CHECKING:
    from retinue.lab.experiments.contract import Experiment
    from retinue.lab.measuring import Measured, Plan

    SubParsers = argparse._SubParsersAction[argparse.ArgumentParser]
else:
    SubParsers = argparse._SubParsersAction

RUNS = Path("results")

_WITHOUT_SAMPLES = re.compile(r"\w+-(check|advice|compare)(-\d+)?")
"""The name of the folder of a run that has a report, but no `results.json`."""


class _Subcommands(SubParsers):
    """Subparsers of `retinue lab`. Adds an experiment's options lazily, and records the raw arguments."""

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: str | Sequence[Any] | None,
        option_string: str | None = None,
    ) -> None:
        """Add the subcommand's options, then parse the remaining arguments with it."""
        subcommand, *argv = list(values or ())
        if subcommand in EXPERIMENTS:
            experiment, options = load(subcommand), self.choices[subcommand]
            options.description = experiment.question
            _add_common(options)
            add_options(options, experiment.settings_type)
        namespace.argv = argv
        super().__call__(parser, namespace, values, option_string)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the subcommands of `retinue lab`."""
    subcommands = parser.add_subparsers(
        title="experiments and subcommands", metavar="NAME", dest="lab_subcommand", required=True, action=_Subcommands
    )
    for name, about in EXPERIMENTS.items():
        subcommands.add_parser(name, help=about).set_defaults(lab_run=_experiment)
    subcommand = subcommands.add_parser("presets", help="list the named set-ups")
    subcommand.set_defaults(lab_run=_presets)
    subcommand = subcommands.add_parser("list", help="list the runs in a folder")
    subcommand.add_argument(
        "--out", type=Path, default=RUNS, metavar="DIR", help="folder of the runs (default results)"
    )
    subcommand.set_defaults(lab_run=_list)
    subcommand = subcommands.add_parser("compare", help="compare two runs side by side")
    subcommand.add_argument("a", type=Path, metavar="A", help="folder of a run")
    subcommand.add_argument("b", type=Path, metavar="B", help="folder of another run")
    subcommand.add_argument("--out", type=Path, default=RUNS, metavar="DIR", help="output folder (default results)")
    subcommand.set_defaults(lab_run=_compare)
    subcommand = subcommands.add_parser("advice", help="estimate the latency of each write quorum on a running cluster")
    subcommand.add_argument(
        "--url", required=True, help="the leader: http://... (retinue, etcd), redis://... or postgresql://..."
    )
    subcommand.add_argument(
        "--probes",
        default="100",
        metavar="N",
        help="probes per quorum (default 100); probing stops after a minute",
    )
    subcommand.add_argument(
        "--quorum",
        metavar="K",
        help="the quorum to print settings for (default: a majority, or the current quorum if higher)",
    )
    subcommand.add_argument("--out", type=Path, default=RUNS, metavar="DIR", help="output folder (default results)")
    subcommand.set_defaults(lab_run=_advice)
    subcommand = subcommands.add_parser("loss", help="show whether an acknowledged write survives a failover")
    subcommand.add_argument("--on", required=True, metavar="ENGINE", help=f"engine to start: {', '.join(PROMOTING)}")
    subcommand.set_defaults(lab_run=_loss)
    subcommand = subcommands.add_parser("report", help="rebuild a report from results.json")
    subcommand.add_argument("folder", type=Path, metavar="DIR", help="folder of the run")
    subcommand.set_defaults(lab_run=_report)
    for subcommand in subcommands.choices.values():
        subcommand.add_argument("--json", action="store_true", help="print JSON on standard output")


def run(arguments: argparse.Namespace) -> int:
    """Run the subcommand and return its exit code."""
    try:
        with redacted_errors(arguments):
            return int(arguments.lab_run(arguments))
    except ModuleNotFoundError as error:
        raise packages_missing(error) from None


def _add_common(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("what to measure, and where")
    group.add_argument("--preset", metavar="NAME", help="a named set-up; see `retinue lab presets`")
    group.add_argument("--url", help="leader of a running cluster or server, instead of starting a cluster here")
    group.add_argument(
        "--on", default="", metavar="ENGINE", help=f"start servers of another engine instead: {', '.join(ENGINES)}"
    )
    group.add_argument(
        "--followers",
        metavar="N|URL,...",
        help="number of followers (default 5); or, with --url, their addresses if the leader does not report them",
    )
    group.add_argument("--dialect", metavar="NAME", help="HTTP API of the server at --url (default: detected)")
    group.add_argument(
        "--write-quorum", metavar="K", help="the fixed write quorum that the server at --url was started with"
    )
    group.add_argument(
        "--restart",
        default="",
        metavar="COMMAND",
        help="a command that restarts the server at --url in the background with the write quorum {quorum}; "
        "sh runs it, or cmd.exe on Windows",
    )
    group.add_argument(
        "--clean-up",
        action="store_true",
        help="write only new keys to the retinue cluster at --url, and delete them at the end",
    )
    group.add_argument("--simulated", action="store_true", help="run in the simulator, on virtual time: takes seconds")
    group.add_argument("--out", type=Path, default=RUNS, metavar="DIR", help="output folder (default results)")
    group.add_argument("--details", action="store_true", help="print the whole report instead of a short summary")


def _experiment(arguments: argparse.Namespace) -> int:
    from retinue.lab.measuring import measure

    if arguments.url is None:
        own_nodes = " --simulated" if arguments.simulated else f" --on {arguments.on}" if arguments.on else ""
        require_posix(f"retinue lab {arguments.lab_subcommand}{own_nodes}", MEASURE_BY_URL)
    measured = measure(_plan(arguments))
    summary, stopped_by = measured.record.summary, measured.stopped_by
    if arguments.json:
        _print_summary(measured)
    else:
        last = [ENGINES[arguments.on]] if arguments.on and arguments.lab_subcommand == "quorum" else []
        if measured.record.is_simulated:
            last.append(SIMULATED)
        last += textwrap.wrap(measured.record.delay_note, WIDTH, break_on_hyphens=False)
        if measured.record.not_applied:
            last.append(f"Not applied: {', '.join(measured.record.not_applied)}. The report says why.")
        if arguments.url is None:  # A running server may draw its delays without this seed.
            last.append(f"To repeat this run, pass --seed {measured.record.seed}.")
        last.append("The report has the plots, and explains them.")
        last.append(f"Report: {measured.folder / 'report.html'}")
        if arguments.details:
            print_lines(*analysis_lines(summary))
            for table in summary.tables:
                print_table(table)
            print_lines(*(verdict_line(name, verdict) for name, verdict in summary.verdicts.items()))
            print_lines(*(f"Violation: {violation}" for violation in summary.violations))
            print_lines(*(f"Undecided: {part}" for part in summary.undecided))
            print_lines(*([f"Not complete: {measured.record.note}"] if measured.record.note else []), *last)
        else:
            print_lines(*brief(summary, last, measured.record.note))
    if stopped_by is not None:
        raise stopped_by
    return summary.exit_code


def _print_summary(measured: Measured) -> None:
    """Print the summary, or attach it to the error that ended the run, so that stdout has one JSON document."""
    record = measured.record
    output: dict[str, Any] = {"folder": str(measured.folder), "state": record.state, "note": record.note}
    output |= {"experiment": record.experiment, "preset": record.preset, "settings": record.settings}
    output |= {"not_applied": record.not_applied, "delay_source": record.delay_source}
    output["summary"] = msgspec.to_builtins(record.summary)
    if isinstance(measured.stopped_by, RetinueError):
        measured.stopped_by.fields |= output
    else:
        _print_json(output)


def _print_json(document: object) -> None:
    print(json_for_stdout(msgspec.json.encode(document).decode()))


def _plan(arguments: argparse.Namespace) -> Plan:
    from retinue.lab.measuring import Plan
    from retinue.lab.targets.opening import Where

    experiment = load(arguments.lab_subcommand)
    values = {} if arguments.preset is None else dict(preset(arguments.preset, experiment.name).settings)
    given = given_options(arguments, experiment.settings_type)
    delays = _delays(arguments, given)
    values |= with_implied({**delays.values, **given}, experiment.settings_type)
    requested = dict(values)
    if arguments.on:
        values = _on_engine(arguments.on, experiment, values, given)
    count, urls = _followers(arguments.followers)
    if count is not None:
        values["followers"] = requested["followers"] = count
    elif values.get("distances_ms"):
        values["followers"] = len(values["distances_ms"])
    write_quorum = None if arguments.write_quorum is None else parse("--write-quorum", arguments.write_quorum, Count)
    if write_quorum is not None:
        names = experiment.settings_type.__struct_fields__
        values |= {
            name: value for name, value in (("quorums", (write_quorum,)), ("quorum", write_quorum)) if name in names
        }
    settings = experiment.settings_type(**values)
    argv = arguments.argv if "seed" in values else [*arguments.argv, "--seed", str(settings.seed)]
    return Plan(
        experiment=experiment,
        settings=settings,
        where=Where(
            url=None if arguments.url is None else http_url("--url", arguments.url),
            engine=arguments.on,
            followers=urls,
            dialect=arguments.dialect,
            simulated=arguments.simulated,
            write_quorum=write_quorum,
            restart=arguments.restart,
            clean_up=arguments.clean_up,
            data_parent=arguments.out,
        ),
        given=frozenset(values),
        preset=arguments.preset or "",
        command=shlex.join(["retinue", "lab", arguments.lab_subcommand, *argv, *delays.options]),
        out=arguments.out,
        quiet=arguments.json,
        requested=requested,
        delay_source=delays.source,
        typed=frozenset(given),
    )


def _delays(arguments: argparse.Namespace, given: Mapping[str, Any]) -> Delays:
    """Read the variables of the delays, and print what they set."""
    delays = read_delays(arguments.preset, given, os.environ) if arguments.preset else Delays()
    for notice in delays.notices:
        print(notice, file=sys.stderr)
    return delays


def _on_engine(
    engine: str, experiment: Experiment[Any, Any], values: Mapping[str, Any], given: Mapping[str, Any]
) -> dict[str, Any]:
    """The settings `values`, adapted to another engine. `given` are the settings that came from options."""
    defaults = experiment.settings_type.on_engines
    if defaults is None:
        raise SettingsError(f"--on={engine} is not possible with {experiment.name}: leave it out.")
    if given.get("delivery", Delivery.IN_ORDER) is not Delivery.IN_ORDER:
        raise SettingsError(f"--delivery={given['delivery']} and --on exclude each other: TCP delivers in order.")
    return {**defaults, **values, "delivery": Delivery.IN_ORDER}


def _followers(text: str | None) -> tuple[int | None, tuple[str, ...]]:
    """Parse `--followers` into a count and, if given, addresses."""
    if text is None:
        return None, ()
    parts = http_urls("--followers", text)
    if len(parts) == 1 and parts[0].isdecimal():
        return parse("--followers", parts[0], Followers), ()
    if parts and all("://" in part for part in parts):
        return len(parts), parts
    raise refusal(
        "--followers", text, "give a number, or addresses such as http://127.0.0.1:8001,http://127.0.0.1:8002."
    )


def _presets(arguments: argparse.Namespace) -> int:
    rows = (
        {"preset": name, "experiment": found.experiment, "what it is": found.description}
        for name, found in PRESETS.items()
    )
    return _show(arguments, "presets", rows)


def _list(arguments: argparse.Namespace) -> int:
    rows = [row for folder in sorted(arguments.out.glob("*/")) if (row := _run_row(folder))]
    if rows or arguments.json:
        return _show(arguments, "runs", rows)
    print_lines(f"There are no runs in {arguments.out}: run an experiment, or name another folder with --out.")
    return EXIT_DONE


def _run_row(folder: Path) -> dict[str, Any] | None:
    """The `lab list` row of one run; `None` if the folder holds no run."""
    row: dict[str, Any] = {"folder": folder.name, "experiment": "-", "preset": "-", "state": "cannot be read"}
    if not (folder / folders.RESULTS).exists():
        named = _WITHOUT_SAMPLES.fullmatch(folder.name)
        if named and (folder / folders.REPORT).exists():
            return row | {"experiment": named[1], "state": "see its report", "samples": None, "target": "-"}
        return None
    try:
        record = folders.read_record(folder)
    except SettingsError as error:
        return row | {"samples": None, "target": error.detail}
    violations = len(record.summary.violations)
    state = counted(violations, "violation") if violations else UNDECIDED if record.summary.undecided else record.state
    row |= {"experiment": record.experiment, "preset": record.preset or "-", "state": state}
    return row | {"samples": len(record.samples.rows), "target": record.target}


def _show(arguments: argparse.Namespace, name: str, rows: Iterable[Mapping[str, Any]]) -> int:
    output = list(rows)
    if arguments.json:
        _print_json({name: output})
    else:
        columns = list(output[0])
        print_table(ResultTable(title=name.capitalize(), columns=columns, rows=[[*row.values()] for row in output]))
    return EXIT_DONE


def _compare(arguments: argparse.Namespace) -> int:
    from retinue.lab.experiments.legacy import comparable
    from retinue.lab.reports.comparison import Compared, compare, conclusion, simulation_notices, write_comparison

    a, b = (
        Compared(label, given.resolve(), comparable(folders.read_record(given)))
        for label, given in (("A", arguments.a), ("B", arguments.b))
    )
    tables = compare(a, b)
    folder = folders.create(arguments.out, "compare")
    page = write_comparison(folder, a, b, tables)
    if arguments.json:
        _print_json({"folder": str(folder), "conclusion": conclusion(a, b), "tables": tables})
    else:
        last = [*textwrap.wrap(conclusion(a, b), WIDTH), *simulation_notices(a, b), f"Report: {page}"]
        print_lines(*brief(RunSummary(tables=tables), last))
    return EXIT_DONE


def _advice(arguments: argparse.Namespace) -> int:
    from retinue.lab.advice.quorums import advise, summary_of
    from retinue.lab.advice.report import write_report

    probes = parse("--probes", arguments.probes, Count)
    quorum = None if arguments.quorum is None else parse("--quorum", arguments.quorum, Count)
    folder = folders.create(arguments.out, "advice")
    if not arguments.json:
        print(f"Probing {counted(probes, 'time')}; this takes at most about a minute ...", file=sys.stderr)
    try:
        advice = run_client(advise(arguments.url, probes, quorum))
    except BaseException:
        folder.rmdir()
        raise
    if arguments.json:
        write_report(folder, advice)
        _print_json({"folder": str(folder), **msgspec.to_builtins(advice)})
    else:
        # Print before the report is written, so that the result is not lost if that fails.
        print_lines(*summary_of(advice))
        print_lines(f"Report: {write_report(folder, advice)}")
    return EXIT_DONE


def _loss(arguments: argparse.Namespace) -> int:
    require_posix("retinue lab loss", "use WSL, because it starts and kills servers of its own.")
    from retinue.lab.loss import Fate, lesson_of, lose, table_of

    if not arguments.json:
        print("Starting two clusters and killing their primaries; this takes about 15 seconds ...", file=sys.stderr)
    losses = run_here(lose(arguments.on, Path(tempfile.gettempdir())))
    if arguments.json:
        _print_json(losses)
    else:
        print_lines(*lines_of(table_of(losses)), *lesson_of(losses))
    return EXIT_VIOLATION if Fate.LOST in losses.on_retinue.values() else EXIT_DONE


def _report(arguments: argparse.Namespace) -> int:
    from retinue.lab.experiments.legacy import restore
    from retinue.lab.measuring import report

    record = folders.read_record(arguments.folder)
    experiment, settings, samples = restore(record)
    if not samples:
        raise SettingsError(f"{arguments.folder} holds no samples: measure again.")
    report(arguments.folder, record, experiment, settings, samples)
    if arguments.json:
        _print_json({"folder": str(arguments.folder), "summary": record.summary})
    else:
        print_lines(f"Report: {arguments.folder / folders.REPORT}")
    return record.summary.exit_code
