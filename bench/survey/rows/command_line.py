"""Subcommands beside valkey-cli and etcdctl, and the import of the client. A program's start counts."""

import json
import sys
from collections.abc import Callable
from functools import partial
from typing import Any
from urllib.request import urlopen

from bench.survey import fills
from bench.survey.calls import Call, Connect, repeating
from bench.survey.data import Operation
from bench.survey.row import BOTH, FEW_KEYS, KEYS, Row, Sizes, Work
from bench.survey.servers import TIMEOUT_S
from bench.survey.trial import Trial, run
from bench.systems.contract import started
from bench.workloads.commands import command
from retinue.lab.targets.engines.etcd import EtcdServers, in_base64
from retinue.plumbing.processes import RETINUE

Program = Callable[..., bytes]
"""It takes further arguments, and returns the output."""


def retinue(trial: Trial) -> Program:
    """The command, for the shared node."""
    return lambda *words, **options: run(*RETINUE, *words, "--url", trial.url, **options)


def valkey_cli(trial: Trial) -> Program:
    """valkey-cli, for the shared Valkey."""
    return partial(run, trial.server.programs["valkey-cli"], "-u", trial.redis_url)


def _etcdctl(trial: Trial) -> Program:
    """etcdctl, for a new member that has all keys and does not sync."""
    etcd = EtcdServers(0, options={"unsafe-no-fsync": "true", "max-txn-ops": str(fills.CHUNK)})
    url = trial.enter_context(started(etcd)).url(etcd.names[0])
    for chunk in fills.chunks(trial.data.items.items()):
        puts = [{"requestPut": {"key": in_base64(key), "value": in_base64(value)}} for key, value in chunk]
        urlopen(f"{url}/v3/kv/txn", json.dumps({"success": puts}).encode(), TIMEOUT_S).close()  # noqa: S310
    return partial(run, trial.server.programs["etcdctl"], f"--endpoints={url}", f"--command-timeout={TIMEOUT_S}s")


def _row(name: str, sizes: Sizes, ours: Call, peer: str, theirs: Call) -> Row:
    connect: Connect = {"valkey-cli": valkey_cli, "etcdctl": _etcdctl}[peer]
    fill: Work = fills.keys if peer == "valkey-cli" else fills.nothing
    sides = repeating(fills.keys, retinue, ours), repeating(fill, connect, theirs)
    return Row(f"command: {name}", sizes, peer, *sides, (BOTH,), is_single=True)


def _listed(output: bytes, operation: Operation) -> int:
    """The number of keys in a listing, whose values all end alike."""
    return output.count(operation.data.value[-20:].encode())


def _list_with_etcdctl(etcdctl: Program, operation: Operation) -> int:
    return _listed(etcdctl("get", "--prefix", operation.data.prefix), operation)


def _load(program: Connect, words: list[str], encode: Callable[[str, str], bytes]) -> Work:
    def work(trial: Trial) -> None:
        records = b"".join(encode(*item) for item in trial.data.items.items())
        for (operation,) in trial.rounds():
            trial.redis.flushall()
            with trial.timed() as sample:
                program(trial)(*words, stdin=records)
            sample.results = trial.redis.dbsize(), trial.redis.get(operation.name)

    return work


def _python(code: str) -> Work:
    def call(_: Any, operation: Operation) -> bytes:
        return run(sys.executable, "-Pc", code)

    return repeating(fills.nothing, lambda trial: None, call)


ROWS = [
    _row(
        "get",
        FEW_KEYS,
        lambda cli, op: cli("get", op.name).strip(),
        "valkey-cli",
        lambda cli, op: cli("get", op.name).strip(),
    ),
    _row(
        "status",
        FEW_KEYS,
        lambda cli, op: b"leader" in cli("status"),
        "etcdctl",
        lambda cli, op: b"true" in cli("endpoint", "status"),
    ),
    _row("scan", KEYS, lambda cli, op: _listed(cli("scan", op.data.prefix), op), "etcdctl", _list_with_etcdctl),
    _row("export", KEYS, lambda cli, op: _listed(cli("export"), op), "etcdctl", _list_with_etcdctl),
    Row(
        "command: load",
        KEYS,
        "valkey-cli",
        _load(retinue, ["load", "-"], lambda key, value: json.dumps({"key": key, "value": value}).encode() + b"\n"),
        _load(valkey_cli, ["--pipe"], partial(command, "SET")),
        (BOTH,),
        is_single=True,
    ),
    Row(
        "command: import of Client in Python",
        Sizes("process", 1, 1, maximum=1),
        "redis-py",
        _python("from retinue import Client"),
        _python("from redis import Redis"),
        (BOTH,),
        is_single=True,
    ),
]
