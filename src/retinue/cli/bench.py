"""`retinue bench`: the closed-loop benchmark of `retinue lab throughput`, with the first release's options and output.

The laboratory is imported when the subcommand runs, because its dependencies are optional.
"""

import argparse
import itertools
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import msgspec
from msgspec import Meta

from retinue import tokens
from retinue.client.blocking import call
from retinue.errors import EXIT_DONE, ClusterError, RetinueError, SettingsError
from retinue.plumbing.parsing import node_url
from retinue.plumbing.platforms import MEASURE_BY_URL, json_for_stdout, require_posix
from retinue.plumbing.redaction import redacted_errors
from retinue.plumbing.settings import DEFAULT_WRITE_QUORUM, MIB

if TYPE_CHECKING:
    from retinue.lab.experiments.throughput import Case, LoadSample

Point = dict[str, Any]
"""One measured case, as stored in `bench.json`."""

RESULTS = "bench.json"
WARM_UP_S = 1.0

_CASE = ("storage", "value_bytes", "door", "operation", "quorum", "pipeline")
_QUANTILES = ("p50_ms", "p95_ms", "p99_ms")
_UP_TO_1000 = Annotated[int, Meta(ge=1, le=1000)]

# Options that take a list: item type, default, help.
_LISTS: dict[str, tuple[Any, tuple[object, ...], str]] = {
    "clients": (_UP_TO_1000, (1, 4, 16, 64, 128, 256), "concurrent clients, 1 to 1000"),
    "quorum": (Annotated[int, Meta(ge=0)], (DEFAULT_WRITE_QUORUM,), "write quorums, 0 to the number of followers"),
    "value_bytes": (Annotated[int, Meta(ge=1, le=MIB)], (100,), "bytes of each value, up to 1 MiB"),
    "operation": (Literal["write", "read"], ("write",), "write, read"),
    "door": (Literal["http", "resp"], ("http",), "http, resp (the Redis protocol)"),
    "pipeline": (_UP_TO_1000, (1,), "requests in flight on each Redis connection, up to 1000"),
    "storage": (Literal["disk", "memory"], ("disk",), "disk (synced), memory"),
}


@dataclass(frozen=True)
class _Grid:
    """The benchmark cases: all combinations of `values`."""

    values: dict[str, tuple[Any, ...]]
    """The values of each option in `_LISTS`."""
    duration_s: float
    followers: int
    url: str | None

    @property
    def warm_up_s(self) -> float:
        return min(WARM_UP_S, self.duration_s)

    def cases(self) -> Iterator[Case]:
        """Yield the cases to measure. Only the Redis protocol has pipelines, and only writes have a quorum."""
        from retinue.lab.experiments.throughput import Case

        values = self.values
        for size, door, operation in itertools.product(values["value_bytes"], values["door"], values["operation"]):
            quorums = values["quorum"] if operation == "write" else (0,)
            for quorum, pipeline in itertools.product(quorums, values["pipeline"] if door == "resp" else (1,)):
                yield Case(operation, quorum, door, pipeline, size)

    def __len__(self) -> int:
        return len(self.values["storage"]) * len(list(self.cases())) * len(self.values["clients"])


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of `retinue bench`."""
    parser.add_argument("--quick", action="store_true", help="writes over HTTP by 1 and by 64 clients; no files")
    lists = parser.add_argument_group("what to measure: one value or several, such as 1,16,64 or 0..5")
    for name, (_, default, help_text) in _LISTS.items():
        lists.add_argument(_flag(name), metavar="LIST", help=f"{help_text} (default {','.join(map(str, default))})")
    parser.add_argument("--memory", action="store_true", help="the same as --storage memory")
    parser.add_argument("--duration", metavar="S", help="seconds for each case (default 5; with --quick 3)")
    parser.add_argument("--followers", metavar="N", help="followers of the local cluster, 0 to 16 (default 5)")
    parser.add_argument("--url", help="the leader of a running cluster, instead of starting one here")
    parser.add_argument("--out", type=Path, metavar="DIR", help="where to write JSON and plots (default results)")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")


def run(arguments: argparse.Namespace) -> int:
    """Measure and print the results; returns the exit code."""
    from retinue.lab.experiments import packages_missing

    if arguments.url is None:
        require_posix("retinue bench", MEASURE_BY_URL)
    try:
        with redacted_errors(arguments):
            grid = _grid(arguments)
            (_run_quick if arguments.quick else _run_grid)(arguments, _with_running_cluster(grid))
    except ModuleNotFoundError as error:
        raise packages_missing(error) from None
    return EXIT_DONE


# --- options ---


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def _grid(arguments: argparse.Namespace) -> _Grid:
    from retinue.lab.options import parse

    followers = parse("--followers", arguments.followers or "5", Annotated[int, Meta(ge=0, le=16)])
    values = {name: default for name, (_, default, _) in _LISTS.items()}
    values["quorum"] = (min(DEFAULT_WRITE_QUORUM, followers),)
    values |= {"clients": (1, 64)} if arguments.quick else {}
    values |= {"storage": ("memory",)} if arguments.memory else {}
    for name, (kind, _, _) in _LISTS.items():
        if (text := getattr(arguments, name)) is not None:
            items = parse(_flag(name), text, Annotated[tuple[kind, ...], Meta(min_length=1)])  # type: ignore[valid-type]
            values[name] = tuple(sorted(set(items), reverse=name == "operation"))
    duration = arguments.duration or ("3" if arguments.quick else "5")
    duration_s = parse("--duration", duration, Annotated[float, Meta(ge=0.1, le=3600)])
    grid = _Grid(values, duration_s, followers, arguments.url)
    _check_conflicts(arguments, grid)
    return grid


def _check_conflicts(arguments: argparse.Namespace, grid: _Grid) -> None:
    values = grid.values
    if max(values["quorum"]) > grid.followers:
        raise SettingsError(f"--quorum={arguments.quorum} is above the number of followers ({grid.followers}).")
    if max(values["pipeline"]) > 1 and "resp" not in values["door"]:
        raise SettingsError(f"--pipeline={arguments.pipeline} is for the Redis protocol: add --door resp.")
    if arguments.memory and values["storage"] != ("memory",):
        raise SettingsError(f"--memory and --storage={arguments.storage} conflict: omit one.")
    for name in ("quorum", "followers", "storage", "memory"):
        if grid.url is not None and getattr(arguments, name):
            raise SettingsError(f"--{name} applies only to a cluster that bench starts: omit it, or omit --url.")
    for name in ("door", "operation", "pipeline", "out") if arguments.quick else ():
        if getattr(arguments, name) is not None:
            raise SettingsError(f"--quick measures HTTP writes and saves no files: omit --{name}, or --quick.")
    for name in ("value_bytes", "quorum", "storage") if arguments.quick else ():
        if len(values[name]) > 1:
            raise SettingsError(f"--quick takes one value for {_flag(name)}: omit the others, or --quick.")


def _with_running_cluster(grid: _Grid) -> _Grid:
    """Fill in the write quorum, storage and number of followers of the cluster at `--url`."""
    from retinue.lab.urls import http_url, refusal

    if grid.url is None:
        return grid
    try:
        url = node_url(http_url("--url", grid.url))
    except ValueError as error:
        raise refusal("--url", grid.url, f"{error}.") from None
    try:
        config: Any = call(url, "GET", "/config", token=tokens.from_environment()).checked().json_object
    except RetinueError as error:
        raise ClusterError(f"The node at {url} cannot be measured: {error.detail}") from None
    if not {"write_quorum", "memory", "members", "resp_port"} <= config.keys():
        raise ClusterError(f"The server at {url} is not a retinue node: use the address of one.")
    if "resp" in grid.values["door"] and config["resp_port"] is None:
        raise SettingsError(f"The node at {url} does not serve the Redis protocol: omit --door resp.")
    actual = {"quorum": (config["write_quorum"],), "storage": ("memory" if config["memory"] else "disk",)}
    return replace(grid, values=grid.values | actual, followers=len(config["members"]) - 1, url=url)


# --- measuring ---


def _measure(grid: _Grid, keep: Callable[[Point], None]) -> None:
    from retinue.lab.experiments.contract import choose_quorum
    from retinue.lab.experiments.throughput import Meter
    from retinue.lab.options import ExperimentSettings
    from retinue.lab.targets.opening import Where, open_target
    from retinue.lab.tasks import run_here

    async def measure(storage: str) -> None:
        settings = ExperimentSettings(followers=grid.followers, memory=storage == "memory")
        # Only the given node of a running cluster is contacted, so the others need not be reachable from here.
        where = Where() if grid.url is None else Where(url=grid.url, followers=(grid.url,))
        async with open_target(where, settings) as target:
            meter = Meter(target, grid.duration_s, grid.warm_up_s, readers=target.nodes[:1])
            for case in grid.cases():
                if case.kind == "read":
                    await meter.fill(case)
                elif grid.url is None:
                    await choose_quorum(target, case.quorum)
                for clients in grid.values["clients"]:
                    keep(_point(storage, await meter.closed(case, clients)))

    for storage in grid.values["storage"]:
        run_here(measure(storage))


def _point(storage: str, sample: LoadSample) -> Point:
    quorum = sample.quorum if sample.kind == "write" else None
    case = (storage, sample.value_bytes, sample.door, sample.kind, quorum, sample.pipeline)
    return {
        **dict(zip(_CASE, case, strict=True)),
        "clients": sample.clients,
        "duration_s": round(sample.duration_s, 4),
        "requests": sample.count,
        "per_second": round(sample.per_second, 4),
        **{name: getattr(sample, name) if sample.count else None for name in _QUANTILES},
        "generator_cpu": sample.client_cpu,
        "failures": dict(sample.failure_kinds),
    }


# --- output ---


def _run_quick(arguments: argparse.Namespace, grid: _Grid) -> None:
    points: list[Point] = []
    _measure(grid, points.append)
    if not arguments.json:
        _print_table(grid, points)
        return
    rows = [
        {name: point[name] for name in ("clients", "duration_s", *_QUANTILES, "failures")}
        | {"writes": point["requests"], "writes_per_second": round(point["per_second"], 1)}
        for point in points
    ]
    print(json_for_stdout(msgspec.json.encode(rows).decode()))


def _run_grid(arguments: argparse.Namespace, grid: _Grid) -> None:
    """Measure all cases, and save each result at once. On an error or Ctrl-C, print the results so far and re-raise."""
    from retinue.lab.reports import folder as folders
    from retinue.lab.reports.text import print_lines

    points: list[Point] = []
    report = {"begun": folders.utc_now(), "complete": False, "followers": grid.followers, "url": grid.url}
    report |= {"warm_up_s": grid.warm_up_s, "generator": "python", "host": folders.describe_host()}
    report |= {"versions": folders.describe_versions(), "points": points}
    folder = folders.create(arguments.out or Path("results"), "bench")

    def keep(point: Point) -> None:
        points.append(point)
        report["complete"] = len(points) == len(grid)
        folders.write_file(folder, RESULTS, msgspec.json.format(msgspec.json.encode(report)) + b"\n")

    stopped_by: BaseException | None = None
    try:
        _measure(grid, keep)
        if not any(point["requests"] for point in points):
            raise ClusterError(f"No request succeeded; the failures are counted by kind in {folder / RESULTS}.")
    except (Exception, KeyboardInterrupt) as error:
        if not points:
            folder.rmdir()
            raise
        stopped_by = error
    files = [RESULTS, *_write_plots(folder, points)]
    document = report | {"folder": str(folder), "files": files}
    if not arguments.json:
        _print_table(grid, points)
        print_lines(f"Results: {', '.join(str(folder / name) for name in files)}")
    elif isinstance(stopped_by, RetinueError):
        stopped_by.fields |= document
    else:
        print(json_for_stdout(msgspec.json.encode(document).decode()))
    if stopped_by is not None:
        raise stopped_by


def _varying(points: list[Point]) -> list[str]:
    return [name for name in _CASE if len({point[name] for point in points}) > 1]


def _describe(point: Point, names: list[str]) -> str:
    return ", ".join(f"{name.replace('_', ' ')} {point[name]}" for name in names if point[name] is not None)


def _print_table(grid: _Grid, points: list[Point]) -> None:
    from retinue.lab.reports.text import print_table
    from retinue.lab.results import table

    varying = _varying(points)
    rows = [
        {name.replace("_", " "): point[name] for name in (*varying, "clients")}
        | {"requests/s": round(point["per_second"])}
        | {f"{name.removesuffix('_ms')} (ms)": point[name] for name in _QUANTILES}
        | {"failures": sum(point["failures"].values()), "generator CPU (%)": round(100 * point["generator_cpu"])}
        for point in points
    ]
    fixed = _describe(points[0], [name for name in _CASE if name not in varying])
    notes = [f"Incomplete: {len(points)} of {len(grid)} cases were measured."] if len(points) < len(grid) else []
    print_table(table(f"Followers {grid.followers}, {fixed}; {grid.duration_s:g} s a row", rows, *notes))


def _write_plots(folder: Path, points: list[Point]) -> Iterator[str]:
    """Write `writes.png` and `reads.png`, with a line for each case, and yield the file names."""
    from retinue.lab.reports.figures import Panel, PlotSeries, plot, png
    from retinue.lab.reports.folder import write_file

    for operation in ("write", "read"):
        matching = [point for point in points if point["operation"] == operation and point["requests"]]
        if not matching:
            continue
        varying, lines = _varying(matching), dict[str, list[Point]]()
        for point in matching:
            lines.setdefault(_describe(point, varying) or f"{operation}s", []).append(point)
        clients, panels = sorted({point["clients"] for point in matching}), []
        for heading, unit, field in (("Throughput", "requests/s", "per_second"), ("p99 latency", "ms", "p99_ms")):
            series = [
                PlotSeries(name, [(point["clients"], point[field]) for point in line], joined=True)
                for name, line in lines.items()
            ]
            panels.append(Panel(heading, "clients", unit, series, clients, "x"))
        write_file(folder, f"{operation}s.png", png(plot(f"{operation}s", "", *panels).figure))
        yield f"{operation}s.png"
