"""The checks of each end of a TLS connection, against another end that checks nothing."""

import asyncio
import ssl
from contextlib import closing
from pathlib import Path

import pytest
import redis

from retinue import AsyncClient, Client
from retinue.client.blocking import call
from retinue.client.exchange import NotSent
from retinue.client.pool import Pools
from retinue.client.sentinels import redis_access
from retinue.client.trust import Trust
from retinue.errors import Unreachable
from retinue.node.links.frames import encode_frame
from retinue.node.links.handshake import Member, Refusal
from retinue.plumbing.settings import Settings
from retinue.plumbing.tls.credentials import Credentials
from retinue.plumbing.tls.identity import ca_hash, split_certificates
from retinue.server.backup.importing.url import _tls_context
from retinue.server.http.forwarding import Forwarder
from tests.node.links.linking import linked
from tests.node.links.test_watcher import Processes
from tests.plumbing.tls.encrypted import CA, OTHER_CA, OTHER_SECRET, SECRET, plain
from tests.serving import WAIT_S
from tests.waiting import in_loop, until

TLS_1_2, TLS_1_3 = ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3

LISTENERS = pytest.mark.parametrize(
    ("secret", "newest", "is_accepted"),
    [(SECRET, TLS_1_3, True), (OTHER_SECRET, TLS_1_3, False), (SECRET, TLS_1_2, False)],
    ids=["member", "other cluster", "TLS 1.2"],
)


def credentials_of(secret):
    return Credentials(secret, Settings(tls=True, peer_secret_file=Path("unused")))


def trusting_anyone(secret, newest=TLS_1_3):
    """The context of a server that has a certificate of this cluster, and asks for none."""
    context = credentials_of(secret).for_clients()
    context.maximum_version = newest
    return context


@LISTENERS
@in_loop
async def test_a_dialer_needs_tls_1_3_and_a_certificate_of_its_cluster(secret, newest, is_accepted):
    def greet(_, writer):
        writer.write(encode_frame(Refusal("TLS has succeeded")))
        writer.close()

    def outcome():
        status = leader.peers.status()["follower1"]
        return status.refused or status.unreachable

    server = await asyncio.start_server(greet, "127.0.0.1", 0, ssl=trusting_anyone(secret, newest))
    with closing(server):
        async with linked("leader", secret=SECRET, tls=True) as (leader,):
            address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            leader.peers.set_members((leader.member, Member("follower1", address, "")))
            await until(outcome)
            assert (outcome() == "TLS has succeeded") == is_accepted


@LISTENERS
def test_a_watcher_needs_tls_1_3_and_a_certificate_of_its_cluster(secret, newest, is_accepted):
    context = trusting_anyone(secret, newest)
    with Processes({}) as processes:
        peer = processes.watch(processes.start("-c", "while True: pass"), 0, tls=credentials_of(SECRET).for_watcher())
        with peer.accept()[0] as connection:
            connection.settimeout(WAIT_S)
            if is_accepted:
                context.wrap_socket(connection, server_side=True).close()
            else:
                with pytest.raises(ssl.SSLError):
                    context.wrap_socket(connection, server_side=True).close()


@pytest.mark.parametrize(
    ("secret", "newest", "alert"),
    [(OTHER_SECRET, TLS_1_3, "UNKNOWN_CA"), (SECRET, TLS_1_2, "PROTOCOL_VERSION")],
    ids=["other cluster", "TLS 1.2"],
)
def test_an_acceptor_needs_tls_1_3_and_a_certificate_of_its_cluster(encrypted, secret, newest, alert):
    context = credentials_of(secret).for_dialing()
    context.verify_mode, context.minimum_version, context.maximum_version = ssl.CERT_NONE, newest, newest
    with (
        pytest.raises(ssl.SSLError, match=alert),
        context.wrap_socket(plain(encrypted.node.settings.peer_port)) as link,
    ):
        link.recv(1)


# --- clients ---


def certificate_of_a_server():
    return split_certificates(credentials_of(OTHER_SECRET).for_watcher()[0].decode())[0]


@pytest.fixture
def impostor(host, start):
    """A node of another cluster that lists this cluster's CA too, as anyone can."""

    async def add_ca():
        served.node.credentials.replace(OTHER_SECRET, [SECRET])

    served = start(secret=OTHER_SECRET)
    host.run(add_ca())
    return served


def test_a_hash_makes_a_client_trust_only_that_ca(impostor):
    async def put():
        async with AsyncClient(impostor.http.url, ca=ca_hash(CA), retry=False) as client:
            await client.put("a", 1)

    with (
        pytest.raises(Unreachable, match="did not sign"),
        Client(impostor.http.url, ca=ca_hash(CA), retry=False) as client,
    ):
        client.put("a", 1)
    with pytest.raises(Unreachable, match="did not sign"):
        asyncio.run(put())


def test_a_token_goes_to_an_unnamed_node_only_if_cluster_cas_alone_verify_it():
    def may_learn(url, ca):
        with closing(Pools("token", ["https://127.0.0.1:1"], Trust(ca))) as pools:
            return pools.may_learn_token(url)

    assert may_learn("https://127.0.0.1:2", CA + OTHER_CA)
    assert not may_learn("http://127.0.0.1:2", CA)
    assert not may_learn("https://127.0.0.1:2", "")
    assert not may_learn("https://127.0.0.1:2", CA + certificate_of_a_server())


OTHER_NAME = "127.1"
"""It leads to 127.0.0.1, and is in no certificate."""


def test_a_client_checks_the_name_unless_it_trusts_only_cluster_cas(encrypted):
    ca = CA + certificate_of_a_server()
    assert call(encrypted.http.url, "GET", "/livez", ca=ca).status == 200
    with pytest.raises(Unreachable, match="use a name that is in its certificate"):
        call(f"https://{OTHER_NAME}:{encrypted.http.port}", "GET", "/livez", ca=ca)


def test_the_options_for_redis_py_verify_the_certificate_and_its_name(encrypted, impostor):
    ((host, port),), options = redis_access(encrypted.http.url, ca=CA)
    for address in (OTHER_NAME, port), (host, impostor.resp.port):
        with pytest.raises(redis.ConnectionError, match="CERTIFICATE_VERIFY_FAILED"):
            redis.Redis(*address, **options, retry=None).ping()


def test_an_import_checks_the_name_of_its_source(encrypted, tmp_path):
    (tmp_path / "ca.pem").write_text(CA)
    context = _tls_context({"ssl_ca_certs": str(tmp_path / "ca.pem")})
    with pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
        context.wrap_socket(plain(encrypted.resp.port), server_hostname=OTHER_NAME).close()


def test_a_node_with_tls_forwards_nothing_in_plain_text(encrypted, alone, host):
    """The stored URL of a leader may be from before the cluster had TLS."""

    async def forward(url):
        forwarder = Forwarder(encrypted.node)
        try:
            await forwarder._pool_for(url).request("DELETE", "/kv/k")
        finally:
            forwarder.close()

    with pytest.raises(NotSent, match="does not speak TLS"):
        host.run(forward(alone.http.url))
