"""The peer port, contacted by a local program that is not a node."""

import socket
from collections.abc import Iterator
from contextlib import closing, suppress

import pytest

from retinue import tokens
from retinue.client.blocking import call
from retinue.cluster.local.cluster import Cluster
from retinue.core.entries import Configuration, Entry, Kind
from retinue.core.messages import Ack, Append, Fetch, Heartbeat, Snapshot
from retinue.node.links.frames import FrameReader, Ping, SnapshotHead, encode_frame
from retinue.node.links.handshake import (
    HANDSHAKE_LIMIT_BYTES,
    Challenge,
    HandshakeFrame,
    Member,
    PeerIdentity,
    Refusal,
    Welcome,
    decode_handshake,
    make_hello,
)
from retinue.plumbing.ports import free_ports
from retinue.plumbing.settings import PEER_PORT_OFFSET
from tests.waiting import wait_until


class Intruder:
    """Connects to a node's peer port and claims to be a member."""

    def __init__(self, cluster: Cluster, target: str) -> None:
        port = cluster.ports[cluster.names.index(target)] + PEER_PORT_OFFSET
        self.socket = socket.create_connection(("127.0.0.1", port), 20)
        self.target = target
        self.reader = FrameReader(HANDSHAKE_LIMIT_BYTES)

    def receive(self) -> HandshakeFrame:
        while True:
            for payload in self.reader.feed(self.socket.recv(65536)):
                return decode_handshake(payload)

    def introduce(self, name: str, members: tuple[str, ...], secret: bytes, node_id: str = "spy") -> HandshakeFrame:
        challenge = self.receive()
        assert isinstance(challenge, Challenge)
        listed = tuple(Member(member, "127.0.0.1:1", "http://127.0.0.1:1") for member in members)
        identity = PeerIdentity(name, node_id, "", 1, "http://x")
        self.socket.sendall(encode_frame(make_hello(challenge, identity, self.target, listed, secret)))
        return self.receive()


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes with tokens for clients, and no peer secret in their settings."""
    folder = tmp_path_factory.mktemp("guarded")
    tokens.create(folder / "tokens", "admin")
    with Cluster(folder / "cluster", free_ports(3), {"token_file": str(folder / "tokens")}) as cluster:
        yield cluster


def test_a_cluster_with_tokens_refuses_unauthenticated_peers(guarded: Cluster) -> None:
    for name, caller in (("leader", "follower1"), ("follower1", "leader")):
        intruder = Intruder(guarded, name)
        with closing(intruder.socket):
            assert isinstance(intruder.introduce(caller, guarded.names, b""), Refusal)
    assert (guarded.data_dir / "peer-secret").stat().st_mode & 0o777 == 0o600
    guarded.restart("follower2")
    guarded.wait_healthy()


def test_invalid_peer_messages_do_not_stop_a_node(guarded: Cluster) -> None:
    """A peer that knows the secret may still be faulty."""
    secret = (guarded.data_dir / "peer-secret").read_bytes().strip()
    pids = [guarded.pid(name) for name in guarded.names]
    batch, huge = Entry(3, 1, Kind.BATCH, value=b"no batch"), 1 << 63
    invalid = [
        Ack(1, [2], 1 << 40, 1),
        Ack(1, [-5], 1, 1),
        Fetch(1, huge),
        Heartbeat(huge, 1, 1, 1),
        Append(1, 1, 1, [batch]),
        Append(1, 1, 1, [Entry(-1, 1, Kind.PUT, "k")]),
        Append(1, 1, 1, [Entry(4, 1, Kind.CONFIG, value=b"{}")]),
        SnapshotHead(1, Snapshot(1, 1, huge, 0, Configuration(1), 0)),
    ]
    for name, caller in (("leader", "follower1"), ("follower1", "leader")):
        # Under another id, it would be refused whenever the real leader has its link.
        node_id = call(guarded.url(caller), "GET", "/status", token=tokens.operator_token(secret)).json_object[
            "node_id"
        ]
        for members in (("leader", "follower1", "x"), ("follower1", "leader", "follower2")):
            intruder = Intruder(guarded, name)
            with closing(intruder.socket):
                assert isinstance(intruder.introduce(caller, members, secret, node_id), Refusal)
        for message in invalid:
            intruder = Intruder(guarded, name)
            # A node that closes the connection before reading the ping resets it.
            with closing(intruder.socket), suppress(ConnectionResetError):
                assert isinstance(intruder.introduce(caller, guarded.names, secret, node_id), Welcome)
                intruder.socket.sendall(encode_frame(message) + encode_frame(Ping(1)))
                while intruder.socket.recv(65536) and not isinstance(message, Ack):
                    pass
    guarded.wait_healthy()
    assert [guarded.pid(name) for name in guarded.names] == pids
    assert not any("Traceback" in guarded.log_file(name).read_text() for name in guarded.names)


def test_peers_cannot_forge_log_lines(guarded: Cluster) -> None:
    secret = (guarded.data_dir / "peer-secret").read_bytes().strip()
    intruder = Intruder(guarded, "leader")
    with closing(intruder.socket):
        name = "intruder\n2026-01-01 00:00:00,000 INFO retinue: forged\x1b[2J"
        assert isinstance(intruder.introduce(name, (), secret), Refusal)
    log = guarded.log_file("leader")
    wait_until(lambda: "forged" in log.read_text(), "the refusal in the log")
    (line,) = [line for line in log.read_text().splitlines() if "forged" in line]
    assert "intruder" in line
    assert "\x1b" not in line
