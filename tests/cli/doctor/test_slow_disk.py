"""A slow disk in the status, the metrics and the doctor, on real processes whose syncs a preloaded library delays."""

import json
import re
import shlex
import shutil
import subprocess
import sys

import msgspec
import pytest

from retinue import Client
from retinue.cli import main
from retinue.cli.doctor.diagnosis import diagnose
from retinue.cli.doctor.gathering import survey_cluster
from retinue.client.blocking import call
from retinue.node.driver.sync_times import LAST_COMMITS
from tests.waiting import wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux" or not shutil.which("cc"), reason="needs a C compiler")

SLOW_SYNCS = """
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
/* A sync takes 200 ms while the directory SLOW_PROCESSES has a file that is named after the process id. */
static int delayed(long call, int file) {
    char path[4096];
    snprintf(path, sizeof path, "%s/%d", getenv("SLOW_PROCESSES"), getpid());
    if (access(path, F_OK) == 0) usleep(200000);
    return syscall(call, file);
}
int fsync(int file) { return delayed(SYS_fsync, file); }
int fdatasync(int file) { return delayed(SYS_fdatasync, file); }
"""


@pytest.fixture
def cluster(start_cluster, tmp_path, monkeypatch):
    library = tmp_path / "slow.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-", "-o", library], input=SLOW_SYNCS, text=True, check=True)
    monkeypatch.setenv("LD_PRELOAD", str(library))
    monkeypatch.setenv("SLOW_PROCESSES", str(tmp_path))
    return start_cluster(2, write_quorum=1, failover_ms=0, synchronous="FULL")


def write(url, count=LAST_COMMITS):
    with Client(url) as client:
        for number in range(count):
            client.put("key", number, w="all")


def test_a_slow_disk_is_shown_until_it_is_fast_again_and_the_cure_moves_the_leadership(cluster, tmp_path, capsys):
    url, slowness = cluster.url("leader"), tmp_path / str(cluster.find_process("leader").pid)

    def printed(*words):
        capsys.readouterr()
        main([*words, "--url", url])
        return capsys.readouterr().out

    def findings():
        return [each for each in json.loads(printed("doctor", "--json"))["findings"] if each["check"] == "slow_disk"]

    write(url)
    slowness.touch()
    write(url, 1)
    assert findings() == []

    write(url, LAST_COMMITS // 2 + 1)
    [finding] = findings()
    assert (finding["member"], finding["level"]) == ("leader", "warning")
    assert "warning: The disk of leader is slow" in printed("status")
    metrics = call(url, "GET", "/metrics").body.decode()
    assert float(re.search(r"^retinue_sync_seconds (.*)", metrics, re.MULTILINE)[1]) > 0.1

    promotion = shlex.split(finding["cures"][0]["steps"][0]["command"])
    assert main(promotion[1:]) == 0
    wait_until(lambda: call(url, "GET", "/status").json_object["role"] == "follower")
    assert not call(promotion[-1], "GET", "/status").json_object["summary"]["warning"]
    [finding] = findings()
    assert finding["member"] == "leader"
    assert "promote" not in finding["message"]

    slowness.unlink()
    write(promotion[-1])
    assert findings() == []
    assert "is slow" not in printed("status")


def test_a_promotion_is_advised_only_if_it_makes_writes_fast(start_cluster):
    url = start_cluster(2, write_quorum=1).url("leader")
    assert main(["doctor", "--url", url, "--wait", "20"]) == 0
    survey = survey_cluster([url], "")

    def successor(*syncs_ms):
        for name, sync_ms in zip(("leader", "follower1", "follower2"), syncs_ms, strict=True):
            status = msgspec.structs.replace(survey.nodes[name].status, sync_ms=sync_ms)
            survey.nodes[name] = msgspec.structs.replace(survey.nodes[name], status=status)
        [finding] = [each for each in diagnose(survey) if (each.check, each.member) == ("slow_disk", "leader")]
        command = finding.cures[0].steps[0].command
        return command and next(name for name, report in survey.nodes.items() if command.endswith(report.url))

    assert successor(700, 9, 2) == "follower2"
    assert successor(700, 9, None) == "follower1"
    assert successor(700, 700, 2) is None, "the new leader would wait for a slow follower"
    assert successor(700, None, None) is None, "followers that have no figure may be slower still"


@pytest.mark.parametrize(
    ("link", "sync_ms", "probed", "blames_port", "blames_disk"),
    [({}, 3000, "", False, True), ({}, 2, "", False, False), ({"connected": False}, 3000, "", True, False),
     ({}, 3000, "The connection timed out.", True, False),
     ({"unreachable": "The remote node closed the connection during the handshake."}, 2, "", True, False)],
    ids=["slow disk", "disk not yet measured", "no link", "port closed since", "only the follower can dial"],
)  # fmt: skip
def test_a_late_follower_is_blamed_on_its_port_only_if_that_may_be_closed(
    start_cluster, link, sync_ms, probed, blames_port, blames_disk
):
    """A leader that was replaced for its slow disk becomes such a follower."""
    url, replace = start_cluster(2, write_quorum=1).url("leader"), msgspec.structs.replace
    assert main(["doctor", "--url", url, "--wait", "20"]) == 0
    survey = survey_cluster([url], "")
    leader, late = survey.leader, survey.leader.status.followers[0]
    leader.status.followers[0] = replace(late, state="unreachable", link=replace(late.link, **link))
    leader.probes[:] = [replace(each, problem=probed) if each.name == late.name else each for each in leader.probes]
    report = survey.nodes[late.name]
    survey.nodes[late.name] = replace(report, status=replace(report.status, sync_ms=sync_ms))

    [finding] = [each for each in diagnose(survey) if each.level == "wrong"]
    assert (finding.check, finding.member) == ("link", leader.status.node)
    assert ("peer port" in finding.message) == blames_port
    assert ("stop what else loads the disk" in finding.message) == blames_disk
