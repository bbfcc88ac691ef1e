"""An operator's jobs, beside the same jobs on Valkey. A job that starts a server ends when that serves all keys."""

import shutil
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from typing import Any

from bench.survey import fills
from bench.survey.data import Operation
from bench.survey.row import BOTH, KEYS, Row, Sizes, Work
from bench.survey.rows.command_line import retinue, valkey_cli
from bench.survey.servers import connect, local_url, nodes, serving, valkeys, wait_until
from bench.survey.trial import Trial, run
from bench.systems.contract import HOST
from retinue.plumbing.ports import free_ports
from retinue.plumbing.processes import RETINUE

IDLE_S = 0.5
NODE_OPTIONS = "--synchronous", "OFF", "--min-free-bytes", 0, "--log-level", "error"

Server = AbstractContextManager[Any]
Start = Callable[[Path], Server]
"""It starts a server whose data is in a folder."""


def _node(trial: Trial, folder: Path) -> Server:
    port, resp_port = free_ports(2)
    command = [*RETINUE, "serve", "--data-dir", folder, "--port", port, "--resp-port", resp_port, *NODE_OPTIONS]
    return serving(command, resp_port, trial.data.size)


def _valkey(trial: Trial, folder: Path, *options: object) -> Server:
    (port,) = free_ports(1)
    command = [trial.server.programs["valkey-server"], "--dir", folder, "--bind", HOST, "--port", port, "--save", ""]
    return serving([*command, *options], port, trial.data.size)


def _time_starts(trial: Trial, start: Start) -> None:
    for (operation,) in trial.rounds():
        _time_start(trial, start, operation)


def _time_start(trial: Trial, start: Start, operation: Operation) -> None:
    """Start a server in a folder that is empty at first."""
    folder = trial.new_folder()
    with ExitStack() as stack:
        with trial.timed() as sample:
            client = stack.enter_context(start(folder))
        sample.results = client.get(operation.name)
    shutil.rmtree(folder)


def _backup(trial: Trial, folder: Path) -> Path:
    """Save the keys of the shared server into a folder, and return the file."""
    if trial.server.is_peer:
        valkey_cli(trial)("--rdb", file := folder / "dump.rdb")
    else:
        retinue(trial)("backup", file := folder / "backup.jsonl")
    return file


def _restored(trial: Trial, source: object, folder: Path) -> Server:
    """A server with the data of a backup, or of the Valkey at a URL."""
    if not trial.server.is_peer:
        run(*RETINUE, "restore", source, "--for-serve", "--data-dir", folder, *NODE_OPTIONS)
        return _node(trial, folder)
    if isinstance(source, Path):
        shutil.copy(source, folder)
    else:
        run(trial.server.programs["valkey-cli"], "-u", source, "--rdb", folder / "dump.rdb")
    return _valkey(trial, folder)


def _back_up(trial: Trial) -> None:
    fills.keys(trial)
    folder = trial.new_folder()
    for (operation,) in trial.rounds():
        with trial.timed() as sample:
            file = _backup(trial, folder)
        with _restored(trial, file, trial.new_folder()) as client:
            sample.results = client.get(operation.name)
        file.unlink()


def _restore(trial: Trial) -> None:
    fills.keys(trial)
    file = _backup(trial, trial.new_folder())
    _time_starts(trial, lambda folder: _restored(trial, file, folder))


def _start(trial: Trial) -> None:
    fills.keys(trial)
    with _restored(trial, _backup(trial, trial.new_folder()), data := trial.new_folder()):
        pass
    _time_starts(trial, lambda _: (_valkey if trial.server.is_peer else _node)(trial, data))


def _fill(trial: Trial, url: str) -> None:
    with connect(url) as client:
        fills.add(client, "MSET", trial.data.pairs)


def _refill(trial: Trial, url: str, operation: Operation) -> None:
    """Write all keys again. The operation's key gets a new value, which only a replica that has caught up can have."""
    _fill(trial, url)
    with connect(url) as client:
        client.set(operation.name, operation.new_name)


def _import(trial: Trial) -> None:
    _fill(trial, url := local_url(trial.enter_context(valkeys(1)).ports[0]))
    _time_starts(trial, lambda folder: _restored(trial, url, folder))


def _catch_up(trial: Trial) -> None:
    cluster = trial.enter_context(nodes(3))
    follower = cluster.followers[0]
    for (operation,) in trial.rounds():
        follower.stop()
        _refill(trial, cluster.redis_url, operation)
        with trial.timed() as sample:
            follower.start()
        with connect(follower.redis_url) as client:
            sample.results = client.get(operation.name)


def _sync_replica(trial: Trial) -> None:
    port = trial.enter_context(valkeys(1)).ports[0]
    for (operation,) in trial.rounds():
        _refill(trial, local_url(port), operation)
        _time_start(trial, lambda folder: _valkey(trial, folder, "--replicaof", HOST, port), operation)


def _verify(trial: Trial) -> None:
    cluster = trial.enter_context(nodes(3))
    _fill(trial, cluster.redis_url)
    cluster.wait_for_replication()
    for _ in trial.rounds():
        with trial.timed() as sample:
            run(*RETINUE, "verify", "--url", cluster.url)  # It fails unless the nodes agree.
        sample.results = True


def _compare_digests(trial: Trial) -> None:
    urls = [local_url(port) for port in trial.enter_context(valkeys(3)).ports]
    _fill(trial, urls[0])
    clients = [trial.enter_context(connect(url)) for url in urls]
    wait_until(lambda: all(client.dbsize() == trial.data.size for client in clients))
    for _ in trial.rounds():
        with trial.timed() as sample:
            sample.results = len({client.execute_command("DEBUG", "DIGEST") for client in clients}) == 1


def _idle(trial: Trial) -> None:
    trial.enter_context(valkeys(trial.data.size) if trial.server.is_peer else nodes(trial.data.size))
    for _ in trial.rounds():
        with trial.timed() as sample:
            time.sleep(IDLE_S)
        sample.results = True


def _job(name: str, ours: Work, theirs: Work, sizes: Sizes = KEYS) -> Row:
    return Row(f"job: {name}", sizes, "Valkey", ours, theirs, (BOTH,), is_single=True)


ROWS = [
    _job("start of a node", _start, _start),
    _job("backup", _back_up, _back_up),
    _job("restore", _restore, _restore),
    _job("import from Redis", _import, _import),
    _job("catch-up of a follower", _catch_up, _sync_replica),
    _job("verify of three nodes", _verify, _compare_digests),
    _job(f"idling for {IDLE_S} s", _idle, _idle, Sizes("nodes", 3, 6, maximum=6)),
]
