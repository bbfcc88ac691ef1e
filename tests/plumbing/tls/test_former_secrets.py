"""What a recovered cluster does with the secret that it has rotated away, with and without TLS."""

import base64
import uuid
from contextlib import closing

import pytest

from retinue.cli.doctor.diagnosis import diagnose
from retinue.cli.doctor.gathering import survey_cluster
from retinue.core.entries import Configuration
from retinue.core.origin import successor_id
from retinue.node.storage.store import Store
from retinue.plumbing.parsing import join_address
from retinue.plumbing.settings import peer_address
from retinue.server.backup.seeding import seed
from tests.plumbing.tls.encrypted import OTHER_SECRET, SECRET
from tests.serving import wait_until

FIRST, SECOND, THIRD = (successor_id("0" * 32, base, uuid.uuid4().hex) for base in (1000, 2000, 3000))


@pytest.fixture(params=[False, True], ids=["plain", "tls"])
def nodes(request, nodes):
    nodes.settings |= {"tls": request.param, "require_token": True, "resp": False}
    return nodes


def start(nodes, name, secret, cluster_id="", *, calls="", metadata=None):
    """Start the first node of a cluster, whose other member is at the address of `calls`; or a blank follower."""
    followers = (nodes.url(calls),) if calls else ()
    with closing(Store(nodes.directory(name))) as store:
        if cluster_id:
            seed(store, cluster_id, Configuration(0, metadata=metadata or {}), [], {}, nodes=1 + len(followers))
            nodes.own[name] = {"role": "leader", "followers": followers, "write_quorum": 0}
    nodes.secret = secret
    nodes.start(name)
    return nodes.node(name)


def rotate(nodes, name):
    wait_until(lambda: nodes.node(name).replica.serving)
    for stage in ("begin", "finish"):
        nodes.send("POST", "/rotation", {"stage": stage}, name).checked()
    return nodes.node(name).credentials.secret


def ask(nodes, caller, name):
    address = join_address(*peer_address(nodes.url(name)))
    return nodes.host.run(nodes.node(caller).driver.peers.inquiries.ask("leader", address))[0]


def findings_of(nodes, name):
    return diagnose(survey_cluster([nodes.url(name)], **nodes.access(name)))


def test_a_later_member_shuts_out_the_members_of_all_earlier_clusters(nodes):
    second = start(nodes, "second", SECRET, SECOND)
    of_second = rotate(nodes, "second")
    third = start(nodes, "third", of_second, THIRD, metadata=second.member_requests.metadata)
    between, newest = rotate(nodes, "third"), rotate(nodes, "third")
    later = start(nodes, "later", newest)
    wait_until(lambda: nodes.send("POST", "/members", {"url": nodes.url("later")}, "third").status == 200)
    assert later.credentials.former() == (of_second, SECRET)
    for cluster_id, secret in (FIRST, SECRET), (SECOND, of_second):
        start(nodes, cluster_id, secret, cluster_id, calls="later")
        standing = ask(nodes, cluster_id, "later")
        assert standing == type(standing)("", "", THIRD)
        wait_until(lambda name=cluster_id: nodes.status(name)["shut_out"] == "superseded")
    logged = b"".join(map(base64.b64decode, third.member_requests.metadata.values()))
    assert not any(base64.b64encode(each) in logged for each in (SECRET, of_second, between, newest))


@pytest.mark.parametrize("secret", [SECRET, OTHER_SECRET], ids=["former", "unknown"])
def test_another_secret_gets_no_link_and_no_standing_and_shuts_nobody_out(nodes, secret):
    recovered = start(nodes, "recovered", SECRET, SECOND)
    rotate(nodes, "recovered")
    for cluster_id in (SECOND, THIRD):
        caller = start(nodes, cluster_id, secret, cluster_id, calls="recovered")
        assert ask(nodes, cluster_id, "recovered") is None
        assert ask(nodes, "recovered", cluster_id) is None
        wait_until(lambda node=caller: "secrets differ" in str(node.driver.peers.refusals()))
    assert not recovered.driver.peers.is_dialed_by("leader")
    assert nodes.status("recovered")["shut_out"] is None


def test_the_doctor_reports_a_refused_peer_until_it_is_stopped(nodes, monkeypatch):
    start(nodes, "recovered", SECRET, SECOND)
    start(nodes, "old", OTHER_SECRET, FIRST, calls="recovered")
    # Without TLS, its inquiries and its links are refused for different reasons, and each reason becomes a finding.
    wait_until(lambda: {each.check for each in findings_of(nodes, "recovered")} == {"refused_peer"}, poll_s=0.1)
    findings = findings_of(nodes, "recovered")
    assert findings
    assert all("on 127.0.0.1: stop the node that calls" in each.message for each in findings)
    nodes.stop("old")
    monkeypatch.setattr("retinue.node.links.refused.REFUSAL_TTL_S", 0.2)
    wait_until(lambda: not findings_of(nodes, "recovered"), poll_s=0.1)
