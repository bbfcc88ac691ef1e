"""Which links of a proxy a leader accepts, and which clients and clusters a proxy accepts."""

from contextlib import ExitStack
from types import SimpleNamespace

import msgspec
import pytest

from retinue import tokens
from retinue.server.proxy.discovery import Discovery
from retinue.server.resp.connections.leader_end import PortableState
from retinue.server.resp.protocol import frames
from tests.lab.serving import serving
from tests.server.proxy.links import ID, Client
from tests.server.proxy.process import ProxyProcess
from tests.server.proxy.test_links import kill_unnoticed
from tests.server.resp.serving import encoded
from tests.serving import PEER_SECRET
from tests.waiting import in_loop, until, wait_until

pytestmark = pytest.mark.main


def open_link(leader, conn, **changes):
    cluster = leader.node.cluster
    words = {"version": frames.VERSION, "cluster_id": cluster.cluster_id, "epoch": cluster.epoch, "id": ID} | changes
    return conn("PROXY", "OPEN", *words.values(), 1, "NEW").decode()


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"version": frames.VERSION + 1}, "another release"),
        ({"cluster_id": "another"}, "another cluster"),
        ({"epoch": 1000}, "another epoch"),
        ({"id": "short"}, "only for `retinue proxy`"),
    ],
    ids=["version", "cluster", "epoch", "id"],
)
def test_a_leader_refuses_a_link_that_is_not_meant_for_it(leader, changes, reason):
    assert reason in open_link(leader, leader.connect(), **changes)
    assert open_link(leader, leader.connect()) == "+OK"


@pytest.fixture
def token(leader, tmp_path):
    """A token of the leader, which requires one from now on."""
    created = tokens.create(tmp_path / "tokens", "write")
    leader.nodes.secret = PEER_SECRET.encode()
    leader.restart(token_file=tmp_path / "tokens")
    return created


@pytest.fixture
def authenticated(leader, token):
    client = Client(leader)
    assert client.ask(f"AUTH {token}") == "+OK"
    return client


def test_a_circuit_does_not_resume_with_a_revoked_token(leader, authenticated, tmp_path):
    authenticated.lose_link()
    (tmp_path / "tokens").write_text("")
    leader.restart(token_file=tmp_path / "tokens")
    authenticated.connect()
    assert authenticated.reason == "its token is no longer accepted"


def test_a_link_without_a_token_does_not_displace_that_of_its_circuit(leader, authenticated):
    assert authenticated.ask("SET n 1") == "+OK"
    other = Client(leader)
    other.circuit.lose_link()
    other.connect()  # A later link has a higher number.
    assert other.ask("GET n").startswith("-NOAUTH")
    assert authenticated.ask("INCR n") == ":2"


def test_a_link_without_a_token_watches_no_keys(authenticated, token):
    assert authenticated.ask("WATCH n") == "+OK"
    authenticated.lose_link()
    state = msgspec.msgpack.decode(authenticated.circuit._state, type=PortableState)
    authenticated.circuit._state = msgspec.msgpack.encode(msgspec.structs.replace(state, token=b""))
    authenticated.connect()
    assert authenticated.ask(f"AUTH {token}") == "+OK"
    assert authenticated.ask("MULTI; PING; EXEC") == "+OK +QUEUED *-1"


def test_a_link_without_a_token_has_the_lower_limits(leader, token):
    assert "unauthenticated multibulk length" in Client(leader).ask("MGET" + " k" * 11)


def test_a_circuit_that_was_killed_while_its_proxy_did_not_read_gets_no_new_link(leader, client):
    (connection,) = leader.nodes[0].resp.connections.values()
    assert leader.connect()("SET", "large", bytes(1 << 20)) == b"+OK"
    client.send(";".join(["GET large"] * 100))
    wait_until(lambda: connection.write_paused)
    kill_unnoticed(leader, client)
    (conn := leader.connect()).send(client.opening())
    assert b"the node has closed it" in conn.line()


def test_a_replica_cannot_become_a_link(leader):
    conn, server, cluster = leader.connect(), leader.nodes[0].resp, leader.node.cluster
    assert conn("REPLCONF", "CAPA", "EOF") == b"+OK"
    (replica,) = server.connections.values()
    conn.send(encoded("PSYNC", "?", "-1"))
    wait_until(lambda: replica.psync_replica)
    conn.send(encoded("PROXY", "OPEN", frames.VERSION, cluster.cluster_id, cluster.epoch, ID, 1, "NEW"))
    wait_until(lambda: server.calls["proxy"])
    assert list(server.connections.values()) == [replica]


# --- the proxy ---


def test_the_proxy_closes_a_browser_without_a_reply(alone):
    with ProxyProcess([alone.http.url]) as proxy:
        conn = proxy.connect()
        conn.send(b"POST / HTTP/1.1\r\nHost: localhost\r\n\r\nSET from-a-page 1\r\n")
        assert conn.rest() == b""
        assert "it speaks HTTP" in proxy.log


class Stub:
    """The HTTP port of a node, with a status that the test sets."""

    def __init__(self, stack, cluster_id):
        self.polls, self.is_down = 0, False
        self.status = {"cluster_id": cluster_id, "node": "", "serving": False, "epoch": 1, "trusted": 0, "members": []}
        config = {"resp_port": 1, "require_token": False, "token_file": None}
        self.url = stack.enter_context(serving({"GET /status": self._status, "GET /config": lambda *_: (200, config)}))

    def _status(self, *_):
        self.polls += 1
        return (500, {}) if self.is_down else (200, self.status)

    def lead(self, *followers, epoch=1):
        members = [{"name": str(number), "url": each.url} for number, each in enumerate((self, *followers))]
        self.status = self.status | {"serving": True, "epoch": epoch, "members": members}

    async def wait_for_polls(self, discovery):
        """Wait until the proxy has handled the present status."""
        enough = self.polls + 3
        await until(lambda: discovery.search() or self.polls >= enough)


async def discover(stack, *given, on_leader=lambda: None):
    access = SimpleNamespace(urls=tuple(each.url for each in given), token="", ca=None)
    discovery = Discovery(lambda: access, on_leader, needs_tokens=False)
    stack.callback(discovery.stop)
    await until(lambda: discovery.leader)
    return discovery


@in_loop
async def test_the_proxy_ignores_another_cluster_while_its_own_responds():
    with ExitStack() as stack:
        own, other, follower_of_other = Stub(stack, "own"), Stub(stack, "other"), Stub(stack, "other")
        own.lead()
        leaderships = []
        discovery = await discover(stack, own, other, on_leader=lambda: leaderships.append(None))
        other.lead(follower_of_other, epoch=9)
        await other.wait_for_polls(discovery)
        assert (discovery.leader.cluster_id, len(leaderships), follower_of_other.polls) == ("own", 1, 0)


@in_loop
async def test_the_proxy_changes_to_another_cluster_only_at_a_given_address():
    with ExitStack() as stack:
        own, at_a_members_address = Stub(stack, "own"), Stub(stack, "other")
        own.lead(at_a_members_address)
        discovery = await discover(stack, own)
        own.is_down = True
        await own.wait_for_polls(discovery)
        at_a_members_address.lead()
        await at_a_members_address.wait_for_polls(discovery)
        assert discovery.leader.cluster_id == "own"
