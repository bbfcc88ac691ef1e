"""`recover`, `move` and the doctor's cures for them, with real node processes on loopback."""

import json
import shlex
import shutil
import time
import uuid
from contextlib import closing

import msgspec
import pytest

from retinue import Client
from retinue.cli import main
from retinue.cluster.home import addresses, founding, process, recovering
from retinue.cluster.home.files import Home
from retinue.core.entries import Configuration, Entry, Kind
from retinue.core.events import SaveEntries, SaveEpoch, SaveState
from retinue.core.keyspace.names import Names
from retinue.core.log import Log
from retinue.core.origin import base_version, restored_cluster_id, supersedes
from retinue.errors import DataDirError, RetinueError
from retinue.node.storage.directory import connect_sqlite
from retinue.node.storage.store import Store
from retinue.plumbing.ports import free_ports
from retinue.server.backup.seeding import seed
from tests.cluster.home.test_leaving import three
from tests.releases.recorded import PREVIOUS, PREVIOUS_VERSION, source_of
from tests.waiting import wait_until


def status(machines, name: str) -> dict:
    home = machines.home(name)
    with Client(home.identity().url, token=home.operator_token(), ca=home.ca_file) as client:
        return client.request("GET", "/status")


def findings(machines, name: str) -> dict[str, dict]:
    main(["doctor", "--json", "--home", str(machines.home(name).path)])
    return {each["check"]: each for each in json.loads(machines.capsys.readouterr().out)["findings"]}


@pytest.mark.main
@pytest.mark.timeout(300)
def test_the_survivor_with_most_data_recovers_and_the_old_cluster_stays_out(machines) -> None:
    three(machines)
    url = machines.run("a", "token", "create", "--role", "write", "--name", "app").strip().partition("=")[2]
    assert "without a loss" in machines.run("c", "recover", "--yes", code=1)
    with Client(url, timeout_s=20) as client:
        machines.run("b", "stop")
        last = client.put("session", "kept", ttl=600).version
        machines.kill("a")

        wait_until(lambda: "majority" in findings(machines, "c"), "the doctor misses a majority", 60, poll_s=0.2)
        [cure] = findings(machines, "c")["majority"]["cures"]
        words = shlex.split(cure["steps"][0]["command"])
        assert (cure["when"], cure["steps"][0]["machine"], words[1]) == ("machine_lost", "c", "recover")
        question = machines.run("c", "recover", code=2)
        assert "All locks are lost. If a and b return" in question
        assert "confirm with --yes" in question
        ticket = machines.run("c", *words[1:]).split()[-1]
        recovered = status(machines, "c")["cluster_id"]
        assert not json.loads(machines.run("c", "recover", "--json"))["recovered"]
        assert status(machines, "c")["cluster_id"] == recovered

        assert client.put("after", 1).version > last
        assert client.get("session").value == "kept"
        assert client.get("session").expires_ms
        assert "d has joined: 2 nodes" in machines.create("d", "join", ticket)

        # Out of reach of the new cluster, the old one forms again. The client does not go back to it.
        machines.kill("c"), machines.kill("d")
        machines.run("a", "start"), machines.run("b", "start")
        wait_until(lambda: status(machines, "a")["writable"] or status(machines, "b")["writable"], "a leader", 60, 0.2)
        client._router.timeout_s = 1
        for operation in (lambda: client.put("split", 1), lambda: client.get("color")):
            with pytest.raises(RetinueError) as refused:
                operation()
            assert refused.value.outcome != "unknown"
        machines.run("a", "get", "split", code=3)

    machines.run("c", "start")
    wait_until(lambda: {status(machines, name)["shut_out"] for name in "ab"} == {"superseded"}, "a and b stop", 60, 0.2)
    assert "leave --force" in findings(machines, "a")["machine"]["cures"][0]["steps"][0]["command"]
    assert "has been recovered already" in machines.run("a", "recover", "--yes", code=1)
    assert "has not joined: run `retinue leave" in machines.create("a", "join", ticket, code=1)


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("release", [None, PREVIOUS])
def test_old_members_stay_out_after_rotations_and_can_join_anew(machines, monkeypatch, tmp_path, release) -> None:
    three(machines)
    machines.kill("a"), machines.kill("b")
    machines.run("c", "recover", "--yes")
    for _ in range(2):
        machines.run("c", "rotate"), machines.run("c", "rotate", "--finish")
        machines.run("c", "restart")
    if release:
        monkeypatch.setenv("PYTHONPATH", str(source_of(release)))
    for name in "ab":
        machines.run(name, "start")
        wait_until(lambda name=name: status(machines, name)["shut_out"] == "superseded", f"{name} is shut out")
        assert not release or status(machines, name)["release"] == PREVIOUS_VERSION
        machines.run(name, "leave", "--yes")
    logged = machines.home("c").log_file.read_text()
    assert "run `retinue leave --force` on its machine" in logged
    assert "secrets differ" not in logged
    machines.create("a", "join", machines.invite("c"))
    machines.run("a", "promote")  # Now it dials, and needs the present certificate.
    machines.run("a", "put", "after", "1")


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_survivor_with_less_data_names_the_other(machines) -> None:
    three(machines)
    for name in "de":
        machines.create(name, "join", machines.invite("a"))
    machines.run("e", "stop")
    machines.run("a", "put", "later", "1")
    wait_until(lambda: status(machines, "d")["trusted"] == status(machines, "a")["trusted"], "d has the write")
    for name in "abc":
        machines.kill(name)
    assert "d has more data than e: run `retinue recover` there" in machines.run("e", "recover", "--yes", code=1)
    machines.run("d", "recover", "--yes")
    assert machines.run("d", "get", "later") == "1"


def stored_home(folder, base: int, entries: list[Entry], epochs: dict[int, int]) -> tuple[Home, str]:
    """The home of a follower that trusts `base`, and holds these entries above it."""
    home, cluster_id = Home(folder / "home"), restored_cluster_id(base, uuid.uuid4().hex)

    def fill(settings, _meta) -> None:
        with closing(Store(settings.data_dir)) as store:
            configuration = Configuration(1, metadata={"token/app": "kept", "ticket/x": "dropped"})
            seed(store, cluster_id, configuration, [], {}, nodes=3)
            saves = [SaveEntries(entries, []), *(SaveEpoch(*each) for each in epochs.items())]
            store.commit([*saves, SaveState(msgspec.structs.replace(store.load().hard, promised=max(epochs)))])

    founding.create_home(home, addresses.new_identity("c", "127.0.0.1", str(free_ports(1)[0])), fill, lambda _: "")
    return home, cluster_id


@pytest.mark.parametrize("clock_behind_s", [-1000, 1000])
def test_writes_above_the_trusted_prefix_are_kept_but_ghosts_are_not(tmp_path, clock_behind_s) -> None:
    base = int(time.time() + clock_behind_s) * 1_000_000
    entries = [
        Entry(base + 1, 1, Kind.PUT, "acknowledged", b"1", request_id="retry-me"),
        Entry(base + 3, 1, Kind.PUT, "above-a-hole", b"1"),
        Entry(base + 4, 1, Kind.PUT, "ghost", b"1"),
    ]
    home, old = stored_home(tmp_path, base, entries, {1: base + 1, 2: base + 4})

    recovered = recovering.recover(home, old)

    with closing(Store(home.data_dir)) as store:
        log = Log(store.load())
    assert (sorted(log.rows), [*log.requests]) == (["above-a-hole", "acknowledged"], ["retry-me"])
    assert log.configuration == Configuration(0, metadata={"token/app": "kept"})
    assert supersedes(recovered.cluster_id, old)
    assert log.trusted == base_version(recovered.cluster_id) > base + 10**8


@pytest.mark.parametrize(("version", "database"), [(1001, 0), (1002, 5)])
def test_a_key_keeps_its_database_if_the_flag_was_in_a_hole(tmp_path, version, database) -> None:
    name = Names("\x7fany-mark_0").databases[5].name_of(b"k")
    home, old = stored_home(tmp_path, 1000, [Entry(version, 1, Kind.PUT, name, b"1")], {1: 1001})
    recovering.recover(home, old)
    with closing(Store(home.data_dir)) as store:
        log, names = Log(store.load()), Names()
    names.adopt(log.configuration.metadata)
    assert list(map(names.number_of, log.rows)) == [database]


def test_a_database_that_another_program_has_open_stays(tmp_path) -> None:
    home, old = stored_home(tmp_path, 1000, [Entry(1001, 1, Kind.PUT, "k", b"1")], {1: 1001})
    with closing(connect_sqlite(str(home.data_dir / "retinue.db"))) as shell:
        shell.execute("SELECT * FROM meta").fetchall()
        with pytest.raises(DataDirError, match="end it"):
            recovering.recover(home, old)
    assert not (home.data_dir / "restoring").exists()
    assert recovering.recover(home, old).keys == 1


@pytest.mark.timeout(300)
@pytest.mark.slow
def test_one_machine_moves_then_all_and_a_clone_may_not(machines) -> None:
    three(machines)
    assert "is not an address" in machines.run("b", "move", "b=10.0.0.2", code=2)
    assert json.loads(machines.run("b", "move", "--address", "127.0.0.2", "--json"))["committed"]
    assert f"https://127.0.0.2:{machines.ports['b']}" in [each["url"] for each in status(machines, "c")["members"]]

    shutil.copytree(machines.home("b").path, machines.home("clone").path, ignore=shutil.ignore_patterns("pid"))
    assert "is a clone" in machines.run("clone", "move", "--address", "127.0.0.9", code=1)

    for name in "abc":
        machines.kill(name)
    assert "No response from b, c" in machines.run("a", "move", "--address", "127.0.1.1")
    machines.run("c", "move", "127.0.1.1", "--address", "127.0.1.3")
    machines.run("b", "move", f"127.0.1.3:{machines.ports['c']}", "--address", "127.0.1.2")
    for name in "abc":
        machines.run(name, "restart")
    assert "3 of 3 nodes" in machines.run("a", "doctor", "--wait", "60")
    assert machines.run("b", "get", "color") == "blue"


@pytest.mark.slow
def test_a_former_member_learns_of_a_recovery_at_a_new_address(machines) -> None:
    three(machines)
    machines.kill("a"), machines.kill("b")
    machines.run("c", "move", "--address", "127.0.0.3")
    machines.run("c", "recover", "--yes")
    machines.run("b", "start")
    cures = {cure["when"]: cure["steps"][0] for cure in findings(machines, "b")["node"]["cures"]}
    assert list(cures)[:2] == ["network_blocked", "address_changed"]
    assert "`retinue recover`: b." in machines.run("c", *shlex.split(cures["address_changed"]["command"])[1:])
    wait_until(lambda: status(machines, "b")["shut_out"] == "superseded", "b is shut out", 60)


def test_the_only_node_hangs_and_its_doctor_restarts_it(machines) -> None:
    machines.create("a", "init")
    process.running(machines.home("a")).suspend()
    [step] = findings(machines, "a")["machine"]["cures"][0]["steps"]
    machines.run("a", *shlex.split(step["command"])[1:])
    assert "1 of 1 nodes" in machines.run("a", "doctor", "--wait", "60")


def test_a_single_node_moves_and_then_grows(machines) -> None:
    machines.create("a", "init")
    machines.run("a", "move", "--address", "127.0.0.2")
    machines.create("b", "join", machines.invite("a"))
    assert status(machines, "b")["members"][0]["url"] == f"https://127.0.0.2:{machines.ports['a']}"


def test_an_application_machine_gets_the_cures_of_homes_from_the_leader(machines) -> None:
    machines.create("b", "join", machines.create("a", "init").split()[-1])
    url = machines.run("a", "token", "create", "--role", "read", "--name", "app").strip().partition("=")[2]
    machines.kill("b")
    main(["doctor", "--url", url])
    advice = machines.capsys.readouterr().out
    assert "on b: retinue restart" in advice
    assert "on a: retinue invite --replace b" in advice


def test_a_node_that_may_have_the_only_copy_is_not_told_to_leave(machines) -> None:
    machines.create("a", "init")
    machines.kill("a")
    cures = findings(machines, "a")["machine"]["cures"]
    assert [step["command"].split()[1] for cure in cures for step in cure["steps"]] == ["start", "logs"]


def test_a_cluster_without_any_data_is_told_to_restore(machines) -> None:
    machines.create("a", "init")
    machines.kill("a")
    shutil.rmtree(machines.home("a").data_dir)
    machines.run("a", "start")
    [finding] = findings(machines, "a").values()
    assert "retinue restore FILE --home" in finding["message"]


def test_a_refused_move_leaves_the_node_running(machines) -> None:
    machines.create("a", "init")
    with closing(addresses.listen("127.0.0.2", machines.ports["a"])):
        assert "choose another --address" in machines.run("a", "move", "--address", "127.0.0.2", code=2)
    machines.run("a", "put", "color", "blue")


@pytest.mark.slow
def test_a_wiped_node_at_another_members_old_address_does_not_take_its_name(machines) -> None:
    three(machines)
    machines.run("b", "stop"), machines.kill("c")
    shutil.rmtree(machines.home("b").data_dir)
    home, c = machines.home("b"), machines.home("c").identity()
    home.write_identity(msgspec.structs.replace(home.identity(), port=c.port))
    machines.run("b", "start")
    wait_until(lambda: "Refused a peer" in home.log_file.read_text() or status(machines, "b")["cluster_id"], "a calls")
    assert not status(machines, "b")["cluster_id"]
    machines.run("c", "move", "--address", "127.0.0.3")
    machines.run("b", "move")
    assert "3 of 3 nodes" in machines.run("b", "doctor", "--wait", "60")


@pytest.mark.slow
def test_the_advice_names_the_machine_that_is_to_leave(machines) -> None:
    three(machines)
    machines.run("c", "leave", "--force", "--yes")
    machines.create("c", "init")
    found = findings(machines, "a")
    assert "If this machine is a clone" in found["machine"]["message"]
    assert "If c is a clone" in found["node"]["message"]
