"""Rotations that are interrupted, or that meet a member change. Each node has its own secret file."""

import shutil

import pytest

from retinue import tokens
from retinue.client.blocking import call
from retinue.settings import Settings
from retinue.tls import secret_files
from retinue.tls.envelope import Recipient, enclose
from tests.serving import ports_in_a_row, wait_until

OLD = b"o" * 40


class Nodes:
    """Three nodes that require a token. Node 0 leads."""

    def __init__(self, host, folder):
        self.host, self.folder, self.port = host, folder, ports_in_a_row(4)
        self.running = {}
        for number in (1, 2, 0):
            self.start(number)
        self.wait_for_followers()

    def url(self, number):
        return f"http://127.0.0.1:{self.port + number}"

    def file(self, number):
        return self.folder / str(number) / "secret"

    def start(self, number):
        if not (file := self.file(number)).exists():
            file.parent.mkdir()
            file.write_bytes(OLD)
        own = {"role": "follower"} if number else {"followers": f"{self.url(1)},{self.url(2)}", "write_quorum": 1}
        shared = {"require_token": True, "resp": False, "failover_ms": 0, "synchronous": "OFF"}
        settings = Settings(port=self.port + number, peer_secret_file=file, data_dir=file.parent / "d", **own, **shared)
        self.running[number] = self.host.start(settings)

    def stop(self, number):
        self.host.stop(self.running.pop(number))

    def send(self, method, path, body=None, secret=None, number=0):
        token = tokens.operator_token(secret or tokens.read_secret(self.file(0)))
        return call(self.url(number), method, path, body, token=token)

    def wait_for_followers(self):
        def are_live():
            followers = self.send("GET", "/status").json_object.get("followers") or ()
            return {each["state"] for each in followers} == {"live"} and self.send("GET", "/readyz").status == 200

        wait_until(are_live)

    def rotate(self, stage):
        """The message of the response, which is the error's if it failed."""
        response = self.send("POST", "/rotation", {"stage": stage}).json_object
        return response.get("detail") or response["message"]

    def trusted(self, *numbers):
        return {self.running[number].node.credentials.trusted for number in numbers}


@pytest.fixture
def nodes(host, tmp_path):
    started = Nodes(host, tmp_path)
    yield started
    for number in list(started.running):
        started.stop(number)


def test_a_removed_machine_is_locked_out_and_a_new_one_is_not(nodes):
    assert "trust" in nodes.rotate("begin")
    [(_, first)] = nodes.trusted(0, 1, 2)
    assert nodes.send("GET", "/kv", secret=first, number=2).status == 200
    nodes.start(3)
    wait_until(lambda: nodes.send("POST", "/members", {"url": nodes.url(3)}).status == 200)
    assert "retinue rotate" in nodes.send("DELETE", "/members/follower2").json_object["message"]
    assert "follower2 got the new secret too" in nodes.rotate("finish")
    assert "trust" in nodes.rotate("begin")
    assert "refuse the old one" in nodes.rotate("finish")
    [(new,)] = nodes.trusted(0, 1, 3)
    assert nodes.trusted(2) == {(OLD, first)}
    assert new not in (OLD, first)
    assert {tokens.read_secret(nodes.file(number)) for number in (0, 1, 3)} == {new}
    assert [nodes.send("GET", "/kv", secret=each, number=1).status for each in (OLD, first, new)] == [401, 401, 200]
    nodes.stop(3)
    nodes.file(3).write_bytes(OLD)
    nodes.start(3)
    wait_until(lambda: "secrets differ" in nodes.send("GET", "/status").body.decode())


@pytest.mark.parametrize(
    "stages",
    [
        ("drop", "sign", "drop"),
        pytest.param(("sign", "trust", "trust"), marks=pytest.mark.long),
        pytest.param(("sign", "drop", "sign"), marks=pytest.mark.long),
    ],
)
def test_an_interrupted_end_is_repeated_after_a_restart(nodes, stages):
    nodes.rotate("begin")
    rotation = secret_files.read_rotation(nodes.file(0), OLD)
    for number in (2, 1, 0):
        nodes.stop(number)
        stage = stages[number]
        secret_files.save(
            nodes.file(number), OLD if stage == "trust" else rotation.new, None if stage == "drop" else rotation
        )
    for number in (1, 2, 0):
        nodes.start(number)
    nodes.wait_for_followers()
    assert "--finish` first" in nodes.rotate("begin")
    assert "refuse the old one" in nodes.rotate("finish")
    assert nodes.trusted(0, 1, 2) == {(rotation.new,)}
    assert list(nodes.folder.glob("*/*.rotation")) == []


def test_a_file_that_cannot_be_written_stops_the_rotation(nodes):
    obstacle = nodes.file(2).with_name("secret.rotation")
    obstacle.mkdir()
    assert f"needs follower2. {obstacle} cannot be written" in nodes.rotate("begin")
    assert "cannot be written" in nodes.rotate("finish")
    assert {trusted[0] for trusted in nodes.trusted(0, 1, 2)} == {OLD}
    shutil.rmtree(obstacle)
    assert "refuse the old one" in nodes.rotate("finish")


def test_only_its_recipient_opens_an_envelope():
    recipient = Recipient()
    envelope = enclose(b"the content", recipient.public_key, OLD)
    assert recipient.open(envelope, OLD) == b"the content"
    for other, secret in ((Recipient(), OLD), (recipient, b"another")):
        with pytest.raises(ValueError, match="another key"):
            other.open(envelope, secret)


def test_a_member_that_is_added_by_hand_gets_the_new_secret_at_once(nodes):
    nodes.rotate("begin")
    nodes.start(3)
    wait_until(lambda: nodes.send("POST", "/members", {"url": nodes.url(3)}).status == 200)
    added = nodes.send("POST", "/members", {"url": nodes.url(3)})
    assert "`retinue rotate --finish`" in added.json_object["message"]
    assert len(nodes.trusted(0, 1, 2, 3)) == 1
    assert nodes.send("GET", "/status", number=3).json_object["rotation"] == "trusting"


def test_a_repeat_removes_the_secret_that_a_killed_write_has_left(tmp_path):
    file = tmp_path / "secret"
    file.write_bytes(OLD)
    file.chmod(0o440)
    for name in ".secret.new", ".secret.rotation.new":
        (tmp_path / name).write_bytes(b"x" * 100)
    secret_files.save(file, b"n" * 40, None)
    assert (list(tmp_path.iterdir()), file.read_bytes()) == ([file], b"n" * 40 + b"\n")
    assert file.stat().st_mode & 0o777 == 0o440
