"""Progress of slow subcommands. It is shown on standard error, and only if that is a terminal."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from retinue.server.backup.reading import OnProgress


@contextmanager
def spinner(label: str) -> Iterator[None]:
    """Show a spinner during an operation of unknown length."""
    if not sys.stderr.isatty():
        yield
        return
    from rich.console import Console

    with Console(stderr=True).status(label):
        yield


@contextmanager
def key_progress() -> Iterator[Callable[[str], OnProgress | None]]:
    """Show a progress bar that counts keys. Yields a function that takes a stage's label and returns its callback."""
    if not sys.stderr.isatty():
        yield lambda _label: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TimeElapsedColumn

    columns = ("{task.description}", BarColumn(), "{task.fields[keys]:,} keys", TimeElapsedColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task("waiting", total=None, keys=0)

        def stage(label: str) -> OnProgress:
            return lambda keys, fraction: bar.update(
                task, description=label, keys=keys, completed=fraction, total=None if fraction is None else 1
            )

        yield stage
