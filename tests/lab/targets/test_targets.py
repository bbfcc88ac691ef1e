"""HTTP targets: a running cluster, a cluster started for the experiment, and third-party servers."""

import asyncio
import os
import sys
from contextlib import AbstractAsyncContextManager, ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from retinue import tokens
from retinue.client.blocking import call
from retinue.cluster.local.cluster import Cluster
from retinue.cluster.local.faults import Action
from retinue.core.events import Outcome
from retinue.errors import ClusterError, InvalidValue, RetinueError, SettingsError, Unreachable
from retinue.lab.histories.replicas import Cell
from retinue.lab.options import Delivery, ExperimentSettings, NetworkConditions
from retinue.lab.targets.contract import Target
from retinue.lab.targets.opening import Where, open_target
from retinue.lab.targets.retinue import local_cluster
from retinue.plumbing.ports import free_ports
from retinue.plumbing.processes import spawn
from tests.lab.serving import rude_server, serving, store_routes
from tests.waiting import in_loop, until, wait_until

STORE = ("POST /write", "GET /read", "GET /dump")
UNUSED = "http://127.0.0.1:1"


def opened(url: str | None, **where: Any) -> AbstractAsyncContextManager[Target]:
    """The target at this address."""
    return open_target(Where(url=url, **where), ExperimentSettings(followers=2, memory=True))


def refused(url: str | None = None, **where: Any) -> str:
    """The error type and message for a target that cannot be opened."""

    async def run() -> None:
        async with opened(url, **where):
            pass

    with pytest.raises(RetinueError) as caught:
        asyncio.run(run())
    return f"{caught.type.__name__}: {caught.value.detail}"


# --- a running cluster ---


@pytest.mark.parametrize("entrance", ["leader", "follower2"])
@in_loop
async def test_a_cluster_is_found_through_any_of_its_nodes(cluster: Cluster, entrance: str) -> None:
    async with opened(cluster.url(entrance)) as target:
        assert target.description == f"retinue cluster at {cluster.url('leader')}, leader and 2 followers"
        assert target.nodes == ("leader", "follower1", "follower2")
        assert (target.conditions, target.delivery) == (NetworkConditions(), Delivery.INDEPENDENT)
        assert target.settings
        assert target.network
        assert target.faults is None
        assert list(target.quorums) == [0, 1, 2]
        assert await target.leader() == "leader"


@in_loop
async def test_only_the_given_followers_are_used(cluster: Cluster) -> None:
    async with opened(cluster.url("leader"), followers=(cluster.url("follower2"),)) as target:
        assert target.nodes == ("leader", "follower2")


@pytest.mark.parametrize("dialect", [None, "set", "write"])
@in_loop
async def test_writes_and_reads(cluster: Cluster, dialect: str | None) -> None:
    async with opened(cluster.url("leader"), dialect=dialect) as target:
        written = await target.write("a/b é", "blue", 2, 20_000, f"first-{dialect}")
        again = await target.write("a/b é", "blue", 2, 20_000, f"first-{dialect}")
        assert (written.outcome, written.detail) == (Outcome.COMMITTED, "")
        assert written.version == again.version > 0
        assert {name for name, _ in written.acked_by} == {"follower1", "follower2"}
        for node in target.nodes:
            seen = await target.read(node, "a/b é", session=written.session)
            assert seen.cell == Cell("blue", written.version), seen
            assert (await target.dump(node))["a/b é"] == Cell("blue", written.version)
        strong = await target.read("leader", "a/b é", level="strong")
        assert strong.cell == Cell("blue", written.version)
        assert not (await target.read("follower1", "a/b é", level="strong")).responded
        deleted, absent = await target.write("a/b é", None), await target.write("a/b é", None)
        assert (deleted.outcome, deleted.version, deleted.absent) == (Outcome.COMMITTED, written.version + 1, False)
        assert (absent.outcome, absent.version, absent.absent) == (Outcome.COMMITTED, 0, True)
        gone = await target.read("follower1", "a/b é", session=deleted.session)
        assert (gone.responded, gone.cell) == (True, None)


@in_loop
async def test_rejected_writes_have_a_reason(cluster: Cluster) -> None:
    async with opened(cluster.url("leader")) as target:
        for key, value in (("", "x"), ("k", "\ud800"), ("k" * 2000, "x")):
            written = await target.write(key, value)
            assert written.outcome is Outcome.NOT_WRITTEN
            assert written.detail
        assert target.settings
        with pytest.raises(InvalidValue):
            await target.settings.set_quorum(3)


@in_loop
async def test_the_same_seed_draws_the_same_delays(cluster: Cluster) -> None:
    conditions = NetworkConditions(min_delay_ms=1, max_delay_ms=9)
    drawn = []
    async with opened(cluster.url("leader")) as target:
        for _ in range(2):
            assert target.network
            await target.network.simulate(conditions)
            assert target.conditions == conditions
            drawn.append([(await target.write("k", "v")).delays_ms or {} for _ in range(3)])
    assert drawn[0] == drawn[1]
    assert all(len(delays) == 2 and 1 <= min(delays.values()) <= max(delays.values()) <= 9 for delays in drawn[0])


@in_loop
async def test_writes_follow_the_leader(cluster: Cluster) -> None:
    async with opened(cluster.url("leader")) as target:
        await target.write("k", "before")
        cluster.request("follower1", "POST", "/promote", {})
        while (moved := await target.write("k", "after")).outcome is not Outcome.COMMITTED:
            # The old leader may not know the new one yet, or learn of it while the write is in flight.
            assert moved.outcome in (Outcome.NOT_WRITTEN, Outcome.UNKNOWN)
            await asyncio.sleep(0.02)
        assert await target.leader() == "follower1"
        cluster.request("leader", "POST", "/promote", {})
        assert target.settings
        await target.settings.set_quorum(1)


@pytest.mark.parametrize(
    "conditions",
    [
        NetworkConditions(delay_distribution="fixed", max_delay_ms=7.0, in_order_delivery=True),
        pytest.param(NetworkConditions(), id="those of the leader"),
    ],
)
@in_loop
async def test_a_cluster_gets_back_its_quorum_and_the_network_of_each_node(
    cluster: Cluster, conditions: NetworkConditions
) -> None:
    def configurations() -> list[object]:
        return [cluster.request(node, "GET", "/config").json() for node in cluster.names]

    await until(
        lambda: cluster.request("follower2", "GET", "/health").json()["leader"] is not None,
        "the follower knows a leader",
    )
    cluster.request("follower2", "PATCH", "/config", {"max_delay_ms": 5.0})
    before = configurations()
    with suppress(ZeroDivisionError):
        async with opened(cluster.url("follower1")) as target:
            assert target.settings
            assert target.network
            await target.settings.set_quorum(2)
            await target.network.simulate(conditions)
            raise ZeroDivisionError
    await until(lambda: configurations() == before, "followers have the write quorum, too")


def test_a_client_that_may_only_write_requests_its_quorum_with_each_write(tmp_path: Path) -> None:
    file = tmp_path / "tokens"
    write_token, admin_token = tokens.create(file, "write"), tokens.create(file, "admin")
    settings = {"memory": "true", "write_quorum": "1", "failover_ms": "0", "token_file": str(file)}

    async def write(url: str, followers: tuple[str, ...]) -> None:
        async with opened(url, token=write_token, followers=followers) as target:
            assert target.network is None
            assert target.settings is None
            for quorum in (0, 1, 2):
                written = await target.write("k", str(quorum), quorum)
                assert written.outcome is Outcome.COMMITTED, written
                assert len(written.acked_by) >= quorum
            assert "requested with each write" in target.description

    async def change(url: str, followers: tuple[str, ...]) -> None:
        async with opened(url, token=admin_token, named=followers) as target:
            assert target.network
            assert target.settings
            await target.settings.set_quorum(2)

    with Cluster(tmp_path / "nodes", free_ports(3), settings) as cluster:
        url, *others = (cluster.url(name) for name in cluster.names)
        followers = tuple(others)
        assert "A valid token is required" in refused(url, token="")
        assert f"add --followers {','.join(followers)} if" in refused(url, token=write_token)
        asyncio.run(write(url, followers))
        asyncio.run(change(url, followers))
        cluster.stop(["leader"])
        leaderless = refused(followers[0], token=admin_token, named=(url, followers[1]))
        assert leaderless.startswith("NoLeader: No node of the cluster at")


# --- a cluster that is started for the experiment ---


def left_of_clusters_in(folder: Path) -> list[str]:
    """The processes that have this folder in their environment, and what is in it."""
    left = []
    for file in Path("/proc").glob("[0-9]*/environ"):
        with suppress(OSError):
            left += [str(file)] if str(folder).encode() in file.read_bytes() else []
    return left + [str(path) for path in folder.iterdir()]


@in_loop
async def test_faults_of_a_cluster_of_its_own(tmp_path: Path) -> None:
    async def committed() -> bool:
        return (await target.write("k", "again")).outcome is Outcome.COMMITTED

    async def has_all() -> bool:
        cell = (await target.read("leader", "k")).cell
        return cell is not None and cell.value == "moved"

    settings = ExperimentSettings(
        followers=2, memory=True, distribution="exponential", min_delay_ms=1.0, max_delay_ms=3.0
    )
    async with local_cluster(settings, tmp_path) as target:
        assert target.description == "3 local processes (leader and 2 followers), in memory"
        assert target.conditions == NetworkConditions(delay_distribution="exponential", min_delay_ms=1, max_delay_ms=3)
        await target.set_quorum(1)
        await target.simulate(NetworkConditions(delay_distribution="fixed", max_delay_ms=5))

        await target.do(Action.PAUSE, "follower1")
        await target.do(Action.ISOLATE, "follower2")
        alone = await target.write("k", "alone", timeout_ms=300)
        assert alone.outcome in (Outcome.UNKNOWN, Outcome.NOT_WRITTEN)
        await target.do(Action.RESUME, "follower1")
        await target.do(Action.HEAL, "follower2")
        await until(committed)

        await target.do(Action.KILL, "leader")
        assert await target.leader() is None
        lost = await target.write("k", "nobody")
        assert (lost.outcome, lost.detail) == (Outcome.NOT_WRITTEN, "leader did not respond: Connection refused.")
        await target.do(Action.PROMOTE, "follower1")
        written = await target.write("k", "moved")
        assert written.outcome is Outcome.COMMITTED, written
        assert await target.leader() == "follower1"
        assert set((written.delays_ms or {}).values()) == {5.0}

        await target.do(Action.START, "leader")
        await until(has_all)
    assert left_of_clusters_in(tmp_path) == []


@in_loop
async def test_an_isolation_outlasts_the_restart_of_a_node_in_memory(tmp_path: Path) -> None:
    async def has_the_write() -> bool:
        return (await target.read("follower2", "k")).cell is not None

    async with local_cluster(ExperimentSettings(followers=2, memory=True), tmp_path, write_quorum=1) as target:
        for action in (Action.ISOLATE, Action.KILL, Action.START):
            await target.do(action, "follower2")
        await target.do(Action.HEAL, "follower1")  # This waits until follower2 listens.
        written = await target.write("k", "v", quorum=2, timeout_ms=500)
        assert written.outcome is not Outcome.COMMITTED
        assert (await target.write("k", "v")).outcome is Outcome.COMMITTED
        assert not await has_the_write()
        await target.do(Action.HEAL, "follower2")
        await until(has_the_write)


@pytest.mark.parametrize("timeout_s", [0.05, 30.0], ids=["while it starts", "while it runs"])
@in_loop
async def test_nothing_is_left_of_a_cluster_whose_experiment_is_cancelled(tmp_path: Path, timeout_s: float) -> None:
    async def experiment() -> None:
        async with local_cluster(ExperimentSettings(followers=2, memory=True), tmp_path):
            running.set()
            await asyncio.sleep(60)

    running = asyncio.Event()
    task = asyncio.create_task(experiment())
    with suppress(TimeoutError):
        await asyncio.wait_for(running.wait(), timeout_s)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert running.is_set() == (timeout_s > 1)
    assert left_of_clusters_in(tmp_path) == []


# --- a server of another kind ---


@in_loop
async def test_a_store_without_versions() -> None:
    routes = store_routes("POST /set", "GET /get/{key}", "GET /all", delete="DELETE /delete/{key}", wrapped="data")
    with serving(routes) as url, serving(store_routes("POST /set", "GET /get/{key}", "GET /all")) as follower:
        async with opened(url, followers=(follower,), dialect="set", write_quorum=1) as target:
            assert target.nodes == ("leader", "follower1")
            assert "dialect set (POST /set, GET /get/{key}, GET /all, DELETE /delete/{key})" in target.description
            assert target.description.endswith("with 1 follower, write quorum 1 as configured there")
            assert (target.settings, target.network, target.faults) == (None, None, None)
            assert (target.quorums, target.conditions, target.delivery) == ((1,), None, Delivery.UNKNOWN)
            assert target.deletes
            written = await target.write("a b", "blue", 1, 5000, "x")
            assert (written.outcome, written.version, written.acked_by) == (Outcome.COMMITTED, 0, ())
            assert (await target.read("leader", "a b", session="1.1", level="strong")).cell == Cell("blue", 0)
            assert await target.dump("leader") == {"a b": Cell("blue", 0)}
            assert await target.dump("follower1") == {}
            assert (await target.write("a b", None)).outcome is Outcome.COMMITTED
            assert (await target.read("leader", "a b")).cell is None


@in_loop
async def test_a_server_is_measured_at_every_quorum_by_restarting_it(tmp_path: Path) -> None:
    restart = f"test {{quorum}} -lt 3 && echo {{quorum}} >> {tmp_path / 'started'}"
    with serving(store_routes(*STORE)) as url:
        async with opened(url, dialect="write", restart=restart) as target:
            assert target.settings
            for quorum in (1, 2):
                assert quorum in target.quorums
                await target.settings.set_quorum(quorum)
            with pytest.raises(ClusterError, match="the command for quorum 3 ended with exit code 1"):
                await target.settings.set_quorum(3)
    assert (tmp_path / "started").read_text() == "1\n2\n"


@in_loop
async def test_a_server_that_fails_leaves_the_outcome_open() -> None:
    routes = {"POST /write": lambda *_: (500, {"error": "boom"}), "GET /read": lambda *_: (500, {"error": "boom"})}
    with serving(routes) as url:
        async with opened(url, dialect="write") as target:
            assert not target.deletes
            written = await target.write("k", "v")
            assert (written.outcome, written.detail) == (Outcome.UNKNOWN, "boom")
            seen = await target.read("leader", "k")
            assert (seen.responded, seen.detail) == (False, "boom")
            assert await target.dump("leader") == {}, "no write was acknowledged"


@in_loop
async def test_a_server_that_goes_away() -> None:
    with ExitStack() as server:
        url = server.enter_context(serving(store_routes(*STORE), version="HTTP/1.0"))
        async with opened(url, dialect="write") as target:
            server.close()
            lost = await target.write("k", "v")
            assert (lost.outcome, lost.detail) == (Outcome.NOT_WRITTEN, "leader did not respond: Connection refused.")
            assert not (await target.read("leader", "k")).responded
            assert await target.leader() is None
            with pytest.raises(ClusterError, match=r"leader at .* did not respond to GET /dump"):
                await target.dump("leader")


@in_loop
async def test_a_server_that_hangs_up_in_the_middle_of_a_write() -> None:
    not_found = b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n"
    async with rude_server(*[not_found] * 100, None) as server, opened(server.url, dialect="set") as target:
        while (written := await target.write("k", "v")).outcome is Outcome.NOT_WRITTEN:
            pass
    assert written.outcome is Outcome.UNKNOWN
    assert "leader did not respond" in written.detail


# --- what cannot be opened ---


@pytest.mark.parametrize(
    ("where", "message"),
    [
        ({"url": "nonsense://x"}, "'nonsense://x' is not a valid server address"),
        ({"url": UNUSED, "token": "a\nb"}, "RETINUE_TOKEN"),
        ({"url": UNUSED, "simulated": True}, "exclude each other"),
        ({"followers": (UNUSED,)}, "--followers is about a running server"),
        ({"url": "redis://127.0.0.1"}, "`retinue lab advice --url` estimates what write quorums would cost"),
        ({"dialect": "set"}, "--dialect is about a running server"),
        ({"data_parent": Path("/proc/no")}, "The nodes cannot store their data in /proc/no"),
    ],
    ids=["address", "token", "two places", "followers alone", "other engine", "dialect alone", "folder"],
)
def test_invalid_target_options(where: dict[str, Any], message: str) -> None:
    error = refused(**where)
    assert error.startswith("SettingsError")
    assert message in error


def test_no_server_listens() -> None:
    unreachable = f"Unreachable: No server responds at {UNUSED} (Connection refused): start it, or use another address."
    assert refused(UNUSED) == unreachable
    with serving(store_routes(*STORE)) as url:
        assert refused(url, followers=(UNUSED,), dialect="write") == unreachable


def test_a_follower_is_not_taken_for_the_leader() -> None:
    with serving({**store_routes(*STORE), "GET /ping": lambda *_: (200, {"role": "follower"})}) as url:
        assert "it is a follower: give the leader's address" in refused(url, dialect="write")


def test_unresolvable_followers_need_explicit_addresses(tmp_path: Path) -> None:
    def responds() -> bool:
        with suppress(Unreachable):
            return call(url, "GET", "/livez").status == 200
        return False

    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}"
    options = ["--port", str(port), "--write-quorum", "1", "--memory", "--role", "leader"]
    command = [sys.executable, "-m", "retinue", "serve", *options, "--followers", "http://follower1.invalid:8001"]
    process = spawn(command, dict(os.environ), tmp_path / "log")
    try:
        wait_until(responds, "the leader responds")
        assert "follower1 at http://follower1.invalid:8001, a name that is not known here" in refused(url)
    finally:
        process.terminate()
        process.wait(10)


@in_loop
async def test_a_read_uses_the_route_of_the_dialect() -> None:
    routes = store_routes("POST /put", "GET /hidden", "GET /all")
    with serving(routes | {"POST /fetch": lambda _, body: routes["GET /hidden"](body, {})}) as url:
        async with opened(url, dialect="POST /put, POST /fetch, GET /all") as target:
            assert "POST /fetch" in target.description
            await target.write("k", "of k")
            assert (await target.read("leader", "k")).cell == Cell("of k", 0)


@in_loop
async def test_a_restart_command_without_the_quorum_is_refused() -> None:
    with pytest.raises(SettingsError, match="--restart would start the same server each time"):
        async with opened("http://127.0.0.1:1", restart="./restart.sh"):
            pass
