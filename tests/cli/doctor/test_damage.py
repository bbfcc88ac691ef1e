"""The doctor, the status, the metrics and the commands that start nodes, with damaged files."""

import json
import re
import shlex
import shutil
from functools import partial

import msgspec
import pytest

from retinue import Client, LocalCluster
from retinue.cli import main
from retinue.cli.doctor.diagnosis import diagnose
from retinue.cli.doctor.gathering import survey_cluster
from retinue.client.blocking import call
from retinue.cluster.home.process import own_url
from retinue.errors import ClusterError
from tests.cli.doctor.test_doctor import doctor, finds, metrics  # noqa: F401
from tests.cluster.home.test_leaving import three
from tests.cluster.home.test_repairs import findings
from tests.system.disks.damages import flip_bit_in, read_files, roll_back
from tests.waiting import wait_until

# ruff: noqa: F811


def wreck(data_dir):
    """Leave nothing from which the node could tell who it was."""
    content = (data_dir / "retinue.db").read_bytes()
    (data_dir / "retinue.db").write_bytes(content[:4096].ljust(len(content), b"\0"))
    (data_dir / "watermark").unlink()


def follow(machines, finding):
    """Run the commands of a finding's unconditional cure, and return their output."""
    steps = next(cure["steps"] for cure in finding["cures"] if cure["when"] == "always")
    commands = [(each["machine"], *shlex.split(each["command"])[1:]) for each in steps if each["command"]]
    return "".join(machines.run(*words) for words in commands)


def test_a_waiting_node_is_its_member_and_heals_when_the_others_are_back(start_cluster, doctor, finds, capsys):
    cluster = start_cluster(2, write_quorum=1)
    cluster.stop()
    wreck(cluster.node_dir("follower1"))
    cluster.launch(["follower1", "follower2"])
    url, damaged = cluster.url("follower2"), cluster.url("follower1")
    found = finds(url, ("damage", "follower1"), ("node", "leader"), ("majority", None))
    assert [check for check, member in found if member == "follower1"] == ["damage"]
    assert re.search("Bring back leader if .* with follower2 alone.* If gone for good", found["majority", None])
    assert "retinue_damaged 1.0" in metrics(damaged)
    assert main(["status", "--url", damaged]) == 0
    assert re.fullmatch(r"damaged files \(waiting\): .*\n", capsys.readouterr().out)

    survey = survey_cluster([url], "")
    report, replace = survey.waiting["follower1"], msgspec.structs.replace
    for obstacle, cure in (None, "doctor --wait"), ("no_space", "free some space"), ("failing_disk", "a new disk"):
        status = replace(report.status, damage=replace(report.status.damage, obstacle=obstacle))
        survey.waiting["follower1"] = replace(report, status=status)
        messages = {each.check: each.message for each in diagnose(survey)}
        assert cure in messages["damage"]
        assert "majority" not in messages

    cluster.start()
    code, text = doctor(url, "--wait", "30")
    assert code == 0
    assert "warn   follower1 had damaged files" in text
    assert "restart" not in text
    shutil.rmtree(re.search(r"then delete (\S+/damaged)", text)[1])
    assert "damaged files" not in doctor(url)[1]
    assert {"retinue_damaged 0.0", "retinue_damage_found_total 1.0"} <= {*metrics(damaged).splitlines()}


def test_the_advice_for_a_copy_of_a_running_cluster_promotes_its_last_voter(start_cluster, finds):
    cluster = start_cluster(2, write_quorum=1, scrub_interval_s=0)
    cluster.stop(["follower1"])
    with Client(cluster.url("leader")) as client:
        client.put("color", "kept")
        copies = {folder: read_files(folder) for folder in map(cluster.node_dir, ["leader", "follower2"])}
        client.put("color", "missing")
    cluster.stop()
    for folder, files in copies.items():
        roll_back(folder, files | {"watermark": (folder / "watermark").read_bytes()})
    cluster.launch()
    url = cluster.url("follower1")
    found = finds(url, ("majority", None), ("damage", "leader"), ("damage", "follower2"))
    assert f"promote --accept-loss --url {url}" in found["majority", None]
    cluster.request("follower1", "POST", "/promote?timeout_ms=1000", {"accept_loss": True}).checked()
    with Client(url) as client:
        client.put("later", "1")
        assert client.get("color").value == "kept"


def test_a_node_that_has_lost_its_tokens_shows_a_scrape_only_that_it_is_damaged(machines):
    machines.create("a", "init")
    token = json.loads(machines.run("a", "token", "create", "--role", "read", "--name", "r", "--json"))["token"]
    machines.run("a", "stop")
    wreck((home := machines.home("a")).data_dir)
    machines.run("a", "start", code=1)
    get = partial(call, own_url(home), "GET", ca=home.ca_file)
    lines = get("/metrics", token=token).body.decode().splitlines()
    assert [line for line in lines if not line.startswith("#")] == ["retinue_damaged 1.0"]
    assert (get("/metrics").status, get("/status", token=token).status) == (401, 503)


def test_a_local_cluster_names_the_cure_for_its_last_copy(tmp_path):
    with LocalCluster(directory=tmp_path) as cluster:
        cluster.client().put("color", "ultramarine")
        cluster.nodes[0].stop()
        assert flip_bit_in(tmp_path / "leader", b"ultramarine")
        with pytest.raises(ClusterError, match=r"^Node leader .*retinue salvage"):
            cluster.nodes[0].start()


def test_a_local_cluster_without_a_leader_names_its_lost_commits(tmp_path):
    with LocalCluster(directory=tmp_path) as cluster:
        for color in "ultramarine", "blue":
            cluster.client().put("color", color)
        cluster.nodes[0].kill()
        wal = tmp_path / "leader/retinue.db-wal"
        wal.write_bytes(wal.read_bytes().replace(b"ultramarine", b"ultramarinX", 1))
        with pytest.raises(ClusterError, match=r"^Node leader .*--accept-loss"):
            cluster.nodes[0].start()
        with pytest.raises(ClusterError, match=r"^No node leads\. Node leader .*retinue salvage"):
            cluster.wait_for_leader()


@pytest.mark.slow
def test_a_start_fails_soon_without_a_source_and_a_failing_disk_is_replaced(start_cluster, doctor, finds):
    cluster = start_cluster(2, write_quorum=1)
    url, data_dir = cluster.url("leader"), cluster.node_dir("follower1")
    with Client(url) as client:
        cluster.wait_replicated(client.put("color", "ultramarine").version)
    cluster.stop()
    assert flip_bit_in(data_dir, b"ultramarine")
    with pytest.raises(ClusterError, match=r"^Node follower1 .*start the others"):
        cluster.start(["follower1"])
    assert "If gone for good" in finds(cluster.url("follower1"), ("last_copy", None))["last_copy", None]
    for _ in range(3):
        cluster.start()
        assert doctor(url, "--wait", "30")[0] == 0
        cluster.stop(["follower1"])
        assert flip_bit_in(data_dir, b"ultramarine")
    with pytest.raises(ClusterError, match=r"^Node follower1 .*replace the disk"):
        cluster.start()
    assert f"without {data_dir}/damaged" in finds(url, ("damage", "follower1"))["damage", "follower1"]
    cluster.stop(["follower1"])
    shutil.rmtree(data_dir / "damaged")
    cluster.start()
    assert doctor(url, "--wait", "30")[0] == 0


@pytest.mark.slow
def test_a_running_node_shows_its_scrubs_and_its_healing(start_cluster, doctor, capsys):
    cluster = start_cluster(0, scrub_interval_s=0.1)
    url = cluster.url("leader")
    main(["put", "color", "ultramarine", "--url", url])
    cluster.restart("leader")
    wait_until(lambda: "retinue_scrubs_total 0.0" not in metrics(url))
    (cluster.node_dir("leader") / "retinue.db").write_bytes(b"")
    wait_until(lambda: "warn   leader had damaged files" in doctor(url)[1], poll_s=0.1)
    main(["status", "--url", url])
    assert "damaged files (healed)" in capsys.readouterr().out
    cluster.restart("leader")
    assert doctor(url)[0] == 0


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_two_wrecked_homes_heal_from_the_third_by_the_printed_advice(machines):
    three(machines)
    machines.run("c", "doctor", "--wait", "30")
    url = re.search(r"RETINUE_URL=(\S+)", machines.run("c", "token", "create", "--role", "read", "--name", "r"))[1]
    for name in "cba":
        machines.run(name, "stop")
    machines.run("c", "start")
    for name in "ab":
        wreck(machines.home(name).data_dir)
        assert "keeps running" in machines.run(name, "start", code=1)
    assert "files of a are damaged" in machines.run("a", "recover", "--yes", "--force", code=1)
    assert "they stay" in machines.run("a", "resync", "--yes", code=4)
    for name in "abc":
        wait_until(lambda name=name: "majority" in findings(machines, name), poll_s=0.2)
        assert findings(machines, name).keys() <= {"damage", "majority", "leader", "health", "tolerance"}
    assert main(["doctor", "--url", url]) == 7
    remote = " ".join(machines.capsys.readouterr().out.split())
    assert "its store is damaged" in remote
    assert "leave --force" not in remote
    majority = findings(machines, "a")["majority"]
    assert re.search("try `retinue salvage .* then on c: retinue promote --accept-loss", majority["message"])
    follow(machines, majority)
    assert "3 of 3 nodes" in machines.run("a", "doctor", "--wait", "30")
    assert machines.run("a", "get", "color").strip() == "blue"

    machines.run("b", "stop")
    wreck(machines.home("b").data_dir)
    machines.run("b", "restart")
    assert json.loads(machines.run("b", "status", "--json"))["damage"]["state"] != "waiting"
    assert "has caught up" in machines.run("b", "resync", "--yes")


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("damaged_again", ["", "b", "abc"])
def test_the_advice_finds_the_only_files_that_have_the_last_writes(machines, damaged_again):
    three(machines)
    machines.run("c", "doctor", "--wait", "30")
    machines.run("c", "stop")
    machines.run("a", "put", "color", "ultramarine")
    machines.run("a", "put", "shape", "round")
    for name in "ab":
        machines.kill(name)
    truncated, altered = (machines.home(name).data_dir / "retinue.db-wal" for name in "ab")
    truncated.write_bytes(truncated.read_bytes().partition(b"ultramarine")[0])
    altered.write_bytes(altered.read_bytes().replace(b"ultramarine", b"ultramarinX", 1))
    for name in "cab":
        machines.run(name, "start")
    for name in damaged_again:
        machines.run(name, "stop")
        database = machines.home(name).data_dir / "retinue.db"
        database.write_bytes(bytes(4096) + database.read_bytes()[4096:])
    for name in damaged_again:
        machines.run(name, "start", code=1)

    check = "last_copy" if "c" in damaged_again else "majority"
    wait_until(lambda: check in findings(machines, "c"), poll_s=0.2)
    commands = re.findall(r"try `retinue (.+?/homes/(\w)/.+?)`", findings(machines, "c")[check]["message"])
    reports = [(json.loads(machines.run(name, *shlex.split(line), "--json")), name) for line, name in commands]
    best, name = max(reports, key=lambda each: each[0]["version"])
    for other in "abc":
        machines.run(other, "stop")
    leave, restore, *_ = map(shlex.split, re.findall("`retinue (.+?)`", " ".join(best["next_steps"])))
    machines.run(name, *leave, "--yes")
    machines.run(name, *restore, "--background")
    assert [machines.run(name, "get", key).strip() for key in ("color", "shape")] == ["ultramarine", "round"]


@pytest.mark.slow
def test_the_last_home_is_salvaged_by_the_printed_advice(machines):
    machines.create("a", "init")
    for color in "ultramarine", "blue":
        machines.run("a", "put", "color", color)
    machines.run("a", "stop")
    assert flip_bit_in(machines.home("a").data_dir, b"ultramarine")
    assert "retinue salvage" in machines.run("a", "start", code=1)
    found = findings(machines, "a")
    assert list(found) == ["last_copy", "damage"]
    for words in map(shlex.split, re.findall("`retinue (.+?)`", follow(machines, found["last_copy"]))):
        machines.run("a", *words, "--yes" if words[0] == "leave" else "--background")
    assert machines.run("a", "get", "color").strip() == "blue"
