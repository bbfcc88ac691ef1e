"""Experiment registry. Each experiment is a module, imported on demand because it needs numpy, scipy and matplotlib.

To add a column to `retinue lab quorum`, add an entry to the dictionary that `_row` in `quorum_report.py` returns:

    "fastest (ms)": min((write.latency_ms for write in done), default=None),

It then appears in the report, `results.json`, `--details` and `retinue lab compare`; without `--details` the command
prints only the columns of `_key_row`. `retinue lab report FOLDER` adds it to an earlier run. A new measurement also
needs a field with a default in `QuorumSample`, set in `_Load`. The other experiments have the same structure.
"""

import importlib
from typing import Any

from retinue.errors import EXIT_USAGE, RetinueError, SettingsError
from retinue.lab.experiments.contract import Experiment

EXPERIMENTS = {
    "quorum": "write latency against write quorum",
    "consistency": "replicas compared after the last write",
    "staleness": "stale reads at followers, by time and quorum",
    "throughput": "requests per second by number of clients",
    "faults": "writes while nodes are killed, paused and cut off",
    "ordering": "write latency with and without in-order delivery",
}
"""Help text by experiment. The module `quorum` defines the class `Quorum`, and so on."""

PACKAGES = {
    "lab": ("contourpy", "jinja2", "matplotlib", "numpy", "scipy", "yaml"),
    "lab,engines": ("psycopg", "rattler"),
}
"""The packages installed by each extra."""


class PackagesMissing(RetinueError):
    """The lab's optional dependencies are not installed."""

    title = "Laboratory not installed"
    exit_code = EXIT_USAGE


def load(name: str) -> Experiment[Any, Any]:
    """Import and instantiate an experiment. Raises `SettingsError` for an unknown name, and `PackagesMissing`."""
    if name not in EXPERIMENTS:
        raise SettingsError(f"There is no experiment {name}: choose one of {', '.join(EXPERIMENTS)}.")
    try:
        module = importlib.import_module(f"{__name__}.{name}")
    except ModuleNotFoundError as error:
        raise packages_missing(error) from None
    experiment = getattr(module, name.capitalize())()
    assert isinstance(experiment, Experiment)
    return experiment


def packages_missing(error: ModuleNotFoundError) -> Exception:
    """Convert `error` to `PackagesMissing` if the module is one of the lab's dependencies."""
    package = (error.name or "").split(".")[0]
    for extras, packages in PACKAGES.items():
        if package in packages:
            return PackagesMissing(
                f"This subcommand needs the optional package {package}: run pip install '.[{extras}]' in a checkout, "
                f"or pip install 'WHEEL[{extras}]' with the path of retinue's wheel."
            )
    return error
