"""`retinue lab`: run experiments, list and compare runs, make reports again.

The options of an experiment are made from its settings when its name is met on the command line, so that `retinue
--help` and `retinue lab list` load none of the packages that only measuring needs.
"""

from __future__ import annotations

import argparse
import asyncio
import shlex
import sys
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from retinue.checking.diagnosis import counted
from retinue.errors import EXIT_DONE, EXIT_VIOLATION, RetinueError, SettingsError
from retinue.lab.experiments import EXPERIMENTS, load, packages_missing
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
)
from retinue.lab.reports import folder as folders
from retinue.lab.reports.text import brief, lines_of, print_lines, print_table, told
from retinue.lab.results import Summary, Table
from retinue.lab.urls import http_url, http_urls, refusal
from retinue.redaction import redacted_errors

if TYPE_CHECKING:
    from retinue.lab.measuring import Measured, Plan

    SubParsers = argparse._SubParsersAction[argparse.ArgumentParser]
else:
    SubParsers = argparse._SubParsersAction

RUNS = Path("results")


class _Verbs(SubParsers):
    """The verbs of `retinue lab`. An experiment gets its options when it is chosen. Keeps the words after the verb."""

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: str | Sequence[Any] | None,
        option_string: str | None = None,
    ) -> None:
        """Add the options of the verb, then parse the rest with it."""
        verb, *words = list(values or ())
        if verb in EXPERIMENTS:
            experiment, options = load(verb), self.choices[verb]
            options.description = experiment.question
            _add_common(options)
            add_options(options, experiment.settings_type)
        namespace.words = words
        super().__call__(parser, namespace, values, option_string)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """The verbs of `retinue lab`."""
    verbs = parser.add_subparsers(
        title="experiments and verbs", metavar="NAME", dest="lab_verb", required=True, action=_Verbs
    )
    for name, shows in EXPERIMENTS.items():
        verbs.add_parser(name, help=shows).set_defaults(lab_run=_experiment)
    verb = verbs.add_parser("presets", help="list the set-ups that have names")
    verb.set_defaults(lab_run=_presets)
    verb = verbs.add_parser("list", help="list the runs in a folder")
    verb.add_argument("--out", type=Path, default=RUNS, metavar="DIR", help="folder of the runs (default results)")
    verb.set_defaults(lab_run=_list)
    verb = verbs.add_parser("compare", help="two runs side by side")
    verb.add_argument("a", type=Path, metavar="A", help="folder of a run")
    verb.add_argument("b", type=Path, metavar="B", help="folder of another run")
    verb.add_argument("--out", type=Path, default=RUNS, metavar="DIR", help="where to write it (default results)")
    verb.set_defaults(lab_run=_compare)
    verb = verbs.add_parser("advice", help="what each write quorum would cost on your running cluster")
    verb.add_argument(
        "--url", required=True, help="its leader, as http://... (also of etcd), redis://... or postgresql://..."
    )
    verb.add_argument(
        "--probes",
        default="100",
        metavar="N",
        help="how many for each quorum (default 100); probing ends after a minute",
    )
    verb.add_argument(
        "--quorum",
        metavar="K",
        help="the quorum whose setting to print (default: a majority, or the present one if higher)",
    )
    verb.add_argument("--out", type=Path, default=RUNS, metavar="DIR", help="where to write it (default results)")
    verb.set_defaults(lab_run=_advice)
    verb = verbs.add_parser("loss", help="what becomes of an acknowledged write when the primary dies")
    verb.add_argument("--on", required=True, metavar="ENGINE", help=f"start servers of it: {', '.join(PROMOTING)}")
    verb.set_defaults(lab_run=_loss)
    verb = verbs.add_parser("report", help="make a report again from results.json")
    verb.add_argument("folder", type=Path, metavar="DIR", help="folder of the run")
    verb.set_defaults(lab_run=_report)
    for verb in verbs.choices.values():
        verb.add_argument("--json", action="store_true", help="print JSON on standard output")


def run(arguments: argparse.Namespace) -> int:
    """Run the verb; returns the exit code."""
    try:
        with redacted_errors(arguments):
            return int(arguments.lab_run(arguments))
    except ModuleNotFoundError as error:
        raise packages_missing(error) from None


def _add_common(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("what to measure, and where")
    group.add_argument("--preset", metavar="NAME", help="a set-up by name; see `retinue lab presets`")
    group.add_argument("--url", help="leader of a running cluster or server, instead of starting a cluster here")
    group.add_argument(
        "--on", default="", metavar="ENGINE", help=f"start servers of another engine instead: {', '.join(ENGINES)}"
    )
    group.add_argument(
        "--followers",
        metavar="N|URL,...",
        help="how many followers the cluster has (default 5); or, with --url, their addresses, where the leader does "
        "not tell them",
    )
    group.add_argument("--dialect", metavar="NAME", help="what the server at --url speaks (default: found out)")
    group.add_argument(
        "--write-quorum", metavar="K", help="the write quorum that a server at --url was set up with and cannot change"
    )
    group.add_argument(
        "--restart",
        default="",
        metavar="COMMAND",
        help="a command that starts the server at --url again, in the background, with the write quorum {quorum}",
    )
    group.add_argument("--simulated", action="store_true", help="run in the simulator, on virtual time: takes seconds")
    group.add_argument("--out", type=Path, default=RUNS, metavar="DIR", help="where to write it (default results)")
    group.add_argument("--details", action="store_true", help="print everything that the report has, not 15 lines")


def _experiment(arguments: argparse.Namespace) -> int:
    from retinue.lab.measuring import measure

    measured = measure(_plan(arguments))
    summary, stopped_by = measured.record.summary, measured.stopped_by
    if arguments.json:
        _print_json(measured)
    else:
        last = [ENGINES[arguments.on]] if arguments.on and arguments.lab_verb == "quorum" else []
        last.append(f"The option --seed {measured.record.seed} draws the same again.")
        last.append(f"Report: {measured.folder / 'report.html'}")
        if arguments.details:
            for table in summary.tables:
                print_table(table)
            print_lines(*(told(name, verdict) for name, verdict in summary.verdicts.items()))
            print_lines(*(f"Violation: {sentence}" for sentence in summary.violations))
            print_lines(*([f"Not complete: {measured.record.note}"] if measured.record.note else []), *last)
        else:
            print_lines(*brief(summary, last, measured.record.note))
    if stopped_by is not None:
        raise stopped_by
    return EXIT_VIOLATION if summary.violations else EXIT_DONE


def _print_json(measured: Measured) -> None:
    """Print the summary; an error that ended the run carries it instead, so that there is one JSON text only."""
    record = measured.record
    shown: dict[str, Any] = {"folder": str(measured.folder), "state": record.state, "note": record.note}
    shown |= {"experiment": record.experiment, "preset": record.preset, "settings": record.settings}
    shown["summary"] = msgspec.to_builtins(record.summary)
    if isinstance(measured.stopped_by, RetinueError):
        measured.stopped_by.fields |= shown
    else:
        print(msgspec.json.encode(shown).decode())


def _plan(arguments: argparse.Namespace) -> Plan:
    from retinue.lab.measuring import Plan
    from retinue.lab.targets.opening import Where

    experiment = load(arguments.lab_verb)
    values: dict[str, Any] = {}
    if arguments.preset is not None:
        values |= preset(arguments.preset, experiment.name).settings
    values |= (given := given_options(arguments, experiment.settings_type))
    if arguments.on:
        usual = experiment.settings_type.on_engines
        if usual is None:
            raise SettingsError(f"--on={arguments.on} is not possible with {experiment.name}: leave it out.")
        if given.get("delivery", Delivery.IN_ORDER) is not Delivery.IN_ORDER:
            raise SettingsError(f"--delivery={given['delivery']} and --on exclude each other: TCP delivers in order.")
        values = {**usual, **values, "delivery": Delivery.IN_ORDER}
    count, urls = _followers(arguments.followers)
    if count is not None:
        values["followers"] = count
    elif "distances_ms" in values:
        values["followers"] = len(values["distances_ms"])
    write_quorum = None if arguments.write_quorum is None else parse("--write-quorum", arguments.write_quorum, Count)
    if write_quorum is not None:
        names = experiment.settings_type.__struct_fields__
        values |= {
            name: value for name, value in (("quorums", (write_quorum,)), ("quorum", write_quorum)) if name in names
        }
    settings = experiment.settings_type(**values)
    words = arguments.words if "seed" in values else [*arguments.words, "--seed", str(settings.seed)]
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
            data_parent=arguments.out,
        ),
        given=frozenset(values),
        preset=arguments.preset or "",
        command=shlex.join(["retinue", "lab", arguments.lab_verb, *words]),
        out=arguments.out,
        quiet=arguments.json,
    )


def _followers(text: str | None) -> tuple[int | None, tuple[str, ...]]:
    """What `--followers` says: how many there are, and their addresses, if addresses were given."""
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
        {"preset": name, "experiment": found.experiment, "what it is": found.says} for name, found in PRESETS.items()
    )
    return _show(arguments, "presets", rows)


def _list(arguments: argparse.Namespace) -> int:
    rows = [_described(file.parent) for file in sorted(arguments.out.glob(f"*/{folders.RESULTS}"))]
    if rows or arguments.json:
        return _show(arguments, "runs", rows)
    print_lines(f"There are no runs in {arguments.out}: measure something, or name another folder with --out.")
    return EXIT_DONE


def _described(folder: Path) -> dict[str, Any]:
    """One run, as a row."""
    row: dict[str, Any] = {"folder": folder.name, "experiment": "-", "preset": "-", "state": "cannot be read"}
    try:
        record = folders.read_record(folder)
    except SettingsError as error:
        return row | {"samples": None, "target": error.detail}
    violations = len(record.summary.violations)
    state = counted(violations, "violation") if violations else record.state
    row |= {"experiment": record.experiment, "preset": record.preset or "-", "state": state}
    return row | {"samples": len(record.samples.rows), "target": record.target}


def _show(arguments: argparse.Namespace, name: str, rows: Iterable[Mapping[str, Any]]) -> int:
    shown = list(rows)
    if arguments.json:
        print(msgspec.json.encode({name: shown}).decode())
    else:
        columns = list(shown[0])
        print_table(Table(title=name.capitalize(), columns=columns, rows=[[*row.values()] for row in shown]))
    return EXIT_DONE


def _compare(arguments: argparse.Namespace) -> int:
    from retinue.lab.experiments.legacy import comparable
    from retinue.lab.reports.page import REPORT, Compared, compare, draw_comparison, write_page

    a, b = (
        Compared(label, given.resolve(), comparable(folders.read_record(given)))
        for label, given in (("A", arguments.a), ("B", arguments.b))
    )
    tables = compare(a, b)
    folder = folders.create(arguments.out, "compare")
    write_page(folder, draw_comparison(a, b), title="Two runs compared", question=a.record.question, tables=tables)
    if arguments.json:
        print(msgspec.json.encode({"folder": str(folder), "tables": tables}).decode())
    else:
        print_lines(*brief(Summary(tables=tables, reading=[]), [f"Report: {folder / REPORT}"]))
    return EXIT_DONE


def _advice(arguments: argparse.Namespace) -> int:
    from retinue.lab.advice import advise, summary_of, write_report

    probes = parse("--probes", arguments.probes, Count)
    quorum = None if arguments.quorum is None else parse("--quorum", arguments.quorum, Count)
    folder = folders.create(arguments.out, "advice")
    if not arguments.json:
        print(f"Probing {counted(probes, 'time')}, for about a minute at most ...", file=sys.stderr)
    try:
        advice = asyncio.run(advise(arguments.url, probes, quorum))
    except BaseException:
        folder.rmdir()
        raise
    if arguments.json:
        write_report(folder, advice)
        print(msgspec.json.encode({"folder": str(folder), **msgspec.to_builtins(advice)}).decode())
    else:
        print_lines(*summary_of(advice))  # first, so that the result is not lost if the report cannot be written
        print_lines(f"Report: {write_report(folder, advice)}")
    return EXIT_DONE


def _loss(arguments: argparse.Namespace) -> int:
    from retinue.lab.loss import Fate, lesson_of, lose, table_of
    from retinue.lab.measuring import run_here

    if not arguments.json:
        print("Starting two clusters, whose primaries will be killed: some 15 seconds ...", file=sys.stderr)
    with tempfile.TemporaryDirectory(prefix="retinue-loss-") as folder:
        losses = run_here(lose(arguments.on, Path(folder)))
    if arguments.json:
        print(msgspec.json.encode(losses).decode())
    else:
        print_lines(*lines_of(table_of(losses)), *lesson_of(losses))
    return EXIT_VIOLATION if Fate.LOST in losses.on_retinue.values() else EXIT_DONE


def _report(arguments: argparse.Namespace) -> int:
    from retinue.lab.experiments.legacy import restore
    from retinue.lab.measuring import report
    from retinue.lab.reports.page import REPORT

    record = folders.read_record(arguments.folder)
    experiment, settings, samples = restore(record)
    if not samples:
        raise SettingsError(f"{arguments.folder} holds no samples: measure again.")
    report(arguments.folder, record, experiment, settings, samples)
    if arguments.json:
        print(msgspec.json.encode({"folder": str(arguments.folder), "summary": record.summary}).decode())
    else:
        print_lines(f"Report: {arguments.folder / REPORT}")
    return EXIT_VIOLATION if record.summary.violations else EXIT_DONE
