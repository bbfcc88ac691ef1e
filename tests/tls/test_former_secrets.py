"""What a recovered cluster does with the secret that it has rotated away, with and without TLS."""

import base64
import uuid
from contextlib import closing

import pytest

from retinue import tokens
from retinue.backup.seeding import seed
from retinue.cli.doctor.diagnosis import diagnose
from retinue.cli.doctor.gathering import survey_cluster
from retinue.client.blocking import call
from retinue.cluster.ports import free_ports
from retinue.core.entries import Configuration
from retinue.core.origin import successor_id
from retinue.settings import Settings, join_address, peer_address
from retinue.storage.store import Store
from tests.serving import wait_until
from tests.tls.encrypted import OTHER_SECRET, SECRET

FIRST, SECOND, THIRD = (successor_id("0" * 32, base, uuid.uuid4().hex) for base in (1000, 2000, 3000))


class Nodes:
    """Nodes by name, each with its own secret file."""

    def __init__(self, host, folder, tls):
        self.host, self.folder, self.tls = host, folder, tls
        self.running = {}

    def start(self, name, secret, cluster_id="", *, calls="", metadata=None):
        """Start the first node of a cluster, whose other member is at the address of `calls`; or a blank follower."""
        folder, followers = self.folder / name, [self.running[calls].http.url] if calls else []
        with closing(Store(folder)) as store:
            if cluster_id:
                seed(store, cluster_id, Configuration(0, metadata=metadata or {}), [], {}, nodes=1 + len(followers))
        (folder / "secret").write_bytes(secret)
        own = {"followers": tuple(followers), "write_quorum": 0} if cluster_id else {"role": "follower"}
        shared = {"tls": self.tls, "require_token": True, "resp": False, "synchronous": "OFF"}
        settings = Settings(port=free_ports(1)[0], data_dir=folder, peer_secret_file=folder / "secret", **own, **shared)
        self.running[name] = self.host.start(settings)
        return self.running[name].node

    def access(self, name):
        credentials = self.running[name].node.credentials
        return {"token": tokens.operator_token(credentials.secret), "ca": credentials.ca_pem if self.tls else None}

    def post(self, name, path, body):
        return call(self.running[name].http.url, "POST", path, body, **self.access(name))

    def rotate(self, name):
        wait_until(lambda: self.running[name].node.replica.serving)
        for stage in ("begin", "finish"):
            self.post(name, "/rotation", {"stage": stage}).checked()
        return self.running[name].node.credentials.secret

    def ask(self, caller, name):
        address = join_address(*peer_address(self.running[name].http.url))
        return self.host.run(self.running[caller].node.driver.peers.inquiries.ask("leader", address))[0]

    def shut_out(self, name):
        return call(self.running[name].http.url, "GET", "/status", **self.access(name)).json_object["shut_out"]

    def findings(self, name):
        return diagnose(survey_cluster([self.running[name].http.url], **self.access(name)))


@pytest.fixture(params=[False, True], ids=["plain", "tls"])
def nodes(request, host, tmp_path):
    made = Nodes(host, tmp_path, request.param)
    yield made
    for served in made.running.values():
        host.stop(served)


def test_a_later_member_shuts_out_the_members_of_all_earlier_clusters(nodes):
    second = nodes.start("second", SECRET, SECOND)
    of_second = nodes.rotate("second")
    third = nodes.start("third", of_second, THIRD, metadata=second.member_requests.metadata)
    between, newest = nodes.rotate("third"), nodes.rotate("third")
    later = nodes.start("later", newest)
    wait_until(lambda: nodes.post("third", "/members", {"url": nodes.running["later"].http.url}).status == 200)
    assert later.credentials.former() == (of_second, SECRET)
    for cluster_id, secret in (FIRST, SECRET), (SECOND, of_second):
        nodes.start(cluster_id, secret, cluster_id, calls="later")
        standing = nodes.ask(cluster_id, "later")
        assert standing == type(standing)("", "", THIRD)
        wait_until(lambda name=cluster_id: nodes.shut_out(name) == "superseded")
    logged = b"".join(map(base64.b64decode, third.member_requests.metadata.values()))
    assert not any(base64.b64encode(each) in logged for each in (SECRET, of_second, between, newest))


@pytest.mark.parametrize("secret", [SECRET, OTHER_SECRET], ids=["former", "unknown"])
def test_another_secret_gets_no_link_and_no_standing_and_shuts_nobody_out(nodes, secret):
    recovered = nodes.start("recovered", SECRET, SECOND)
    nodes.rotate("recovered")
    for cluster_id in (SECOND, THIRD):
        caller = nodes.start(cluster_id, secret, cluster_id, calls="recovered")
        assert nodes.ask(cluster_id, "recovered") is None
        assert nodes.ask("recovered", cluster_id) is None
        wait_until(lambda node=caller: "secrets differ" in str(node.driver.peers.refusals()))
    assert not recovered.driver.peers.is_dialed_by("leader")
    assert nodes.shut_out("recovered") is None


def test_the_doctor_reports_a_refused_peer_until_it_is_stopped(nodes, monkeypatch):
    nodes.start("recovered", SECRET, SECOND)
    nodes.start("old", OTHER_SECRET, FIRST, calls="recovered")
    # Without TLS, its inquiries and its links are refused for different reasons, and each reason becomes a finding.
    wait_until(lambda: {each.check for each in nodes.findings("recovered")} == {"refused_peer"}, poll_s=0.1)
    findings = nodes.findings("recovered")
    assert findings
    assert all("on 127.0.0.1: stop the node that calls" in each.message for each in findings)
    nodes.host.stop(nodes.running.pop("old"))
    monkeypatch.setattr("retinue.links.refused.REFUSAL_TTL_S", 0.2)
    wait_until(lambda: not nodes.findings("recovered"), poll_s=0.1)
