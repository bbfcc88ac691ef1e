"""Experiments on other engines, whose servers are started for the run and leave nothing behind."""

import asyncio
import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

import psutil
import pytest

from retinue import cli
from retinue.client.redis_connection import info
from retinue.core.events import Outcome
from retinue.errors import ClusterError
from retinue.lab.loss import Successor
from retinue.lab.options import ENGINES, PROMOTING, Delivery, ExperimentSettings
from retinue.lab.targets.engines import etcd, postgres, valkey
from retinue.lab.theory import delay_dist, latency_dist
from tests.lab.engines import started
from tests.waiting import in_loop, until, wait_until

ERROR_MS = 10
"""Five standard errors of the mean of 20 draws from 0 to 40 ms, as far as quorums change them."""


@pytest.fixture(scope="module", params=ENGINES)
def engine(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def output_of(capsys: pytest.CaptureFixture[str], *words: str) -> str:
    """The output of an experiment. Skips the test if the engine is unavailable."""
    code = cli.main(["lab", *words])
    printed = capsys.readouterr()
    if code and "cannot be fetched" in printed.out + printed.err:
        pytest.skip(printed.err)
    assert code == 0, printed
    return printed.out


def measured(capsys: pytest.CaptureFixture[str], *words: str) -> dict[str, object]:
    """The same as JSON."""
    document = json.loads(output_of(capsys, *words, "--json"))
    assert isinstance(document, dict)
    return document


@pytest.mark.slow(unless=["valkey", "etcd"])
@pytest.mark.slow
def test_latency_grows_with_the_quorum(
    engine: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ETCD_NAME", "of the user's own server")
    out = tmp_path / "my results"
    options = ["--followers", "2", "--writes", "20", "--max-delay-ms", "40"]
    document = measured(capsys, "quorum", "--on", engine, *options, "--out", str(out))
    summary, settings = document["summary"], document["settings"]
    assert isinstance(summary, dict)
    assert isinstance(settings, dict)
    assert (settings["concurrency"], settings["memory"]) == (1, True)
    assert summary["verdicts"]["writes_acknowledged"]["answer"] == "yes"
    assert summary["verdicts"]["replicas_equal"]["answer"] == "yes"
    columns, rows = summary["tables"][0]["columns"], summary["tables"][0]["rows"]
    for row in rows:
        found = dict(zip(columns, row, strict=True))
        soonest_ms = latency_dist(delay_dist("uniform", 0, 40), found["quorum"], 2).mean()
        assert found["mean (ms)"] > soonest_ms - ERROR_MS
    assert not [path for path in out.iterdir() if path.name.startswith("retinue-engine")]


@pytest.mark.slow(unless=["valkey"])
@pytest.mark.parametrize("engine", ["valkey", "postgres", "etcd"])
def test_each_replica_has_its_distance(engine: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    options = ["--distances-ms", "200,5", "--writes", "5", "--concurrency", "1", "--memory", "--out", str(tmp_path)]
    document = measured(capsys, "quorum", "--on", engine, *options)
    summary = document["summary"]
    assert isinstance(summary, dict)
    columns, rows = summary["tables"][0]["columns"], summary["tables"][0]["rows"]
    found = [dict(zip(columns, row, strict=True)) for row in rows]
    assert [row["expected (ms)"] for row in found] == pytest.approx([5, 200][: len(found)])
    assert 5 <= found[0]["p50 (ms)"] < 200
    assert len(found) == (1 if engine == "etcd" else 2)  # A write to etcd waits for one of two followers.
    assert all(row["p50 (ms)"] >= 200 for row in found[1:])


def test_the_quorum_of_etcd_cannot_be_chosen(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    options = ["--followers", "2", "--memory", "--out", str(tmp_path)]
    printed = output_of(capsys, "quorum", "--on", "etcd", "--writes", "1", "--max-delay-ms", "1", *options)
    assert "you choose the members, not the quorum" in printed
    assert cli.main(["lab", "quorum", "--on", "etcd", "--quorums", "2", *options]) == 2
    assert "there a write waits for a majority of the members, so choose --followers" in capsys.readouterr().err


KILLED = """
import asyncio, importlib, os, pathlib, psutil, signal, sys
from retinue.lab.options import ExperimentSettings
from retinue.lab.targets.engines.programs import ProgramMissing

async def main():
    engine = importlib.import_module(f"retinue.lab.targets.engines.{sys.argv[1]}")
    async with engine.cluster(ExperimentSettings(followers=1, memory=True), pathlib.Path(sys.argv[2])) as target:
        assert (await target.write("key", "value", 1)).detail == ""
        print(target._servers.folder, *(each.pid for each in psutil.Process().children(recursive=True)), flush=True)
        os.kill(os.getpid(), signal.SIGKILL)

try:
    asyncio.run(main())
except ProgramMissing as error:
    sys.exit(error.detail)
"""


def runs(pid: int) -> bool:
    """Whether a process is still running. One that has exited may be a zombie until its new parent reaps it."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.mark.slow(unless=["postgres"])
def test_servers_end_with_a_program_that_is_killed(engine: str, tmp_path: Path) -> None:
    command = [sys.executable, "-c", KILLED, engine, str(tmp_path)]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    if "cannot be fetched" in ended.stderr:
        pytest.skip(ended.stderr)
    assert ended.returncode == -signal.SIGKILL, ended.stderr
    folder, *pids = ended.stdout.split()
    assert len(pids) > 2
    wait_until(lambda: not any(runs(int(pid)) for pid in pids), "the servers have ended")
    wait_until(lambda: not Path(folder).exists(), "their folder is gone")
    assert not list(tmp_path.iterdir())
    memory = [line.split() for line in Path("/proc/sysvipc/shm").read_text().splitlines()[1:]]
    assert not {made_by for _, _, _, _, made_by, *_ in memory} & {*pids}


@pytest.mark.slow(unless=["valkey"])
@pytest.mark.parametrize("name", PROMOTING)
def test_promoting_the_wrong_replica_loses_a_write_but_not_on_retinue(
    name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    document = measured(capsys, "loss", "--on", name)
    slowest, most_advanced, without_it = map(str, Successor)
    assert document["on_engine"] == {slowest: "lost", most_advanced: "kept", without_it: "lost"}
    assert document["on_retinue"] == {slowest: "kept", most_advanced: "kept", without_it: "take-over refused"}
    assert "3 nodes must take part" in str(document["refusal"])


def test_staleness_is_not_measured_where_followers_hide_what_they_have(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    code = cli.main(["lab", "staleness", "--on", "etcd", "--followers", "2", "--memory", "--out", str(tmp_path)])
    printed = capsys.readouterr().err
    if "cannot be fetched" in printed:
        pytest.skip(printed)
    assert code == 2
    assert "followers expose a write only after a commit notification" in printed


@pytest.mark.parametrize("name", ["faults", "ordering"])
def test_what_other_engines_cannot_do_is_refused_at_once(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["lab", name, "--on", "valkey"]) == 2
    assert f"--on=valkey is not possible with {name}" in capsys.readouterr().err


def test_etcd_lets_no_member_lead_that_lacks_a_write(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["lab", "loss", "--on", "etcd"]) == 2
    assert "it elects its own leader, and never one that lacks a write" in capsys.readouterr().err


@pytest.mark.parametrize("confirm_ms", [valkey.CONFIRM_MS, 2000], ids=["default", "one wait spans the snapshot"])
@in_loop
async def test_all_replicas_of_valkey_follow_from_the_beginning(tmp_path, monkeypatch, confirm_ms):
    monkeypatch.setattr(valkey, "CONFIRM_MS", confirm_ms)
    async with started(valkey.cluster(ExperimentSettings(followers=5, memory=True), tmp_path)) as target:
        for replica in target.nodes[1:]:  # Only the command stream brings a message, and it may start a second late.
            assert "cmdstat_publish" in await info(target._readers[replica], "commandstats")
        written = await target.write("key", "value", 5)
        assert written.outcome is Outcome.COMMITTED, written.detail


@in_loop
async def test_a_write_to_valkey_that_is_given_up_closes_its_connection(tmp_path: Path) -> None:
    async with started(valkey.ValkeyServers(1, parent=tmp_path)) as servers:
        target = valkey.ValkeyTarget(servers, "Valkey")

        async def waiting_clients(count: int) -> bool:
            return (await servers.primary_info())["blocked_clients"] == str(count)

        writing = asyncio.create_task(target.write("key", "value", 2, timeout_ms=600_000))
        await until(lambda: waiting_clients(1), "the write waits for a second replica")
        writing.cancel()
        await until(lambda: waiting_clients(0), "its connection is closed")


@in_loop
async def test_all_standbys_of_postgresql_can_be_read_from_the_beginning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(postgres.OPTIONS, "recovery_min_apply_delay", "500ms")
    async with started(postgres.cluster(ExperimentSettings(followers=2, memory=True), tmp_path)) as target:
        assert [await target.dump(node) for node in target.nodes] == [{}, {}, {}]


@contextmanager
def paused(pid: int) -> Iterator[None]:
    process = psutil.Process(pid)
    process.suspend()
    try:
        yield
    finally:
        process.resume()


@in_loop
async def test_writes_of_postgresql_wait_for_a_quorum_of_standbys(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PGOPTIONS", "-c synchronous_commit=off")  # for the user's own servers
    settings = ExperimentSettings(followers=2, memory=True, distances_ms=(0, 400), delivery=Delivery.IN_ORDER)
    async with started(postgres.cluster(settings, tmp_path)) as target:
        await target.simulate(settings.conditions)
        ((receiver,),) = await target.execute("replica2", "SELECT pid FROM pg_stat_wal_receiver")
        for quorum, least_ms in ((1, 0), (2, 400), (1, 0)):
            await target.set_quorum(quorum)
            with paused(receiver) if quorum == 1 else nullcontext():
                written = await target.write("key", f"value {quorum}")
            assert written.outcome is Outcome.COMMITTED
            assert least_ms <= written.latency_ms < 5000
        await target.set_quorum(2)
        with paused(receiver):
            late = await target.write("key", "kept", timeout_ms=300)
        assert late.outcome is Outcome.UNKNOWN
        assert "the primary keeps it" in late.detail
        assert (await target.dump("primary"))["key"].value == "kept"
        assert (await target.write("key", None)).outcome is Outcome.COMMITTED

        async def deleted() -> bool:
            seen = await target.read("replica2", "key")
            return seen.responded and seen.cell is None

        await until(deleted, "the standby shows what it has confirmed")


async def write_until_the_leader_dies(folder: Path) -> None:
    async with started(etcd.cluster(ExperimentSettings(followers=2, memory=True), folder)) as target:
        assert (await target.write("key", "value")).outcome is Outcome.COMMITTED
        assert (await target.dump("primary"))["key"].value == "value"
        assert (await target.write("key", None)).outcome is Outcome.COMMITTED
        assert (await target.read("primary", "key")).cell is None
        assert await target.leader() == "primary"
        await target.kill("primary")
        assert await target.leader() is None
        assert (await target.write("key", "value")).outcome is Outcome.UNKNOWN


@in_loop
async def test_what_another_member_of_etcd_led_does_not_count(tmp_path: Path) -> None:
    with pytest.raises(ClusterError, match="did not lead all the time"):
        await write_until_the_leader_dies(tmp_path)
