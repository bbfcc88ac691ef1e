"""Host names: a slow lookup delays nothing else. `tests/system/liveness` tries the same with real name servers."""

import asyncio
import itertools
import os
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest

from retinue import AsyncClient, Client
from retinue.client.dialing import dial
from retinue.core.events import LinkUp
from retinue.core.messages import LongStep
from retinue.errors import Unreachable
from retinue.node.links.handshake import Member
from retinue.plumbing import resolver
from retinue.plumbing.resolver import IpAddress
from retinue.plumbing.tls.identity import ca_hash
from tests.node.links.linking import LinkedNode, linked, listening
from tests.plumbing.tls.encrypted import CA, settings_in, wait_for_leader
from tests.serving import WAIT_S
from tests.waiting import in_loop, until, wait_until

pytestmark = pytest.mark.quick

LOOPBACK = [IpAddress("127.0.0.1")]
NUMBERS = itertools.count()


class Names:
    """Stands in for the system's resolver. The lookups of the `slow` names last until `respond`."""

    def __init__(self):
        self.records, self.slow, self.lookups = {}, set(), Counter()
        self._responds = threading.Event()
        self._original = socket.getaddrinfo

    def new(self, *addresses, is_slow=False):
        """A name that this process has never looked up."""
        name = f"host{next(NUMBERS)}.test"
        self.records[name] = addresses or ("127.0.0.1",)
        self.slow |= {name} if is_slow else set()
        return name

    def respond(self):
        self._responds.set()

    def getaddrinfo(self, host, *arguments, **options):
        is_slow = host in self.slow
        self.lookups[host] += 1
        if is_slow:
            self._responds.wait()
        record = self.records.get(host, (host,))
        if isinstance(record, int):
            raise socket.gaierror(record, "no address")
        return [found for address in record for found in self._original(address, *arguments, **options)]


@pytest.fixture
def names(monkeypatch):
    names = Names()
    monkeypatch.setattr(socket, "getaddrinfo", names.getaddrinfo)
    yield names
    names.respond()


@pytest.fixture
def patient(monkeypatch):
    """No lookup counts as slow because the machine is busy."""
    monkeypatch.setattr(resolver, "SLOW_S", WAIT_S)


@pytest.fixture(params=["blocking", "async"])
def addresses(request):
    return (
        resolver.addresses if request.param == "blocking" else lambda name: asyncio.run(resolver.addresses_async(name))
    )


def test_slow_names_delay_no_other_name_and_have_one_lookup_each(names, addresses, monkeypatch):
    monkeypatch.setattr(resolver, "RETRY_S", WAIT_S)
    slow = [names.new(is_slow=True) for _ in range(50)]
    for name in slow * 3:
        with pytest.raises(TimeoutError, match="name lookup"):
            resolver.addresses(name, 0)
    assert addresses(names.new()) == LOOPBACK
    names.respond()
    wait_until(lambda: all(map(resolver.known_addresses, slow)), "results that have outlived their callers")
    assert {names.lookups[name] for name in slow} == {1}


def test_a_lost_query_is_repeated_for_a_new_caller_but_not_without_end(names, addresses, monkeypatch):
    monkeypatch.setattr(resolver, "RETRY_S", 0)
    lost, hanging = names.new(is_slow=True), names.new(is_slow=True)
    for name in [lost] + [hanging] * 100:
        resolver.refresh(name)
    wait_until(lambda: names.lookups[lost] and names.lookups[hanging] >= resolver.MAX_ATTEMPTS)
    names.slow.remove(lost)
    assert addresses(lost) == LOOPBACK
    assert names.lookups[hanging] == resolver.MAX_ATTEMPTS


def test_all_waiters_get_the_result(names):
    name = names.new(is_slow=True)
    resolver.refresh(name)
    with ThreadPoolExecutor(20) as threads:
        results = [threads.submit(resolver.addresses, name) for _ in range(20)]
        names.respond()
    assert [each.result() for each in results] == [LOOPBACK] * 20


def test_a_known_address_serves_while_its_lookup_is_slow_and_is_then_replaced(names, addresses):
    name = names.new()
    assert addresses(name) == LOOPBACK
    names.slow.add(name)
    names.records[name] = ("127.0.0.2",)
    assert addresses(name) == addresses(name) == LOOPBACK
    names.respond()
    wait_until(lambda: resolver.known_addresses(name) == [IpAddress("127.0.0.2")])


def test_a_changed_address_is_followed_at_once(names, addresses, patient):
    name = names.new()
    assert addresses(name) == LOOPBACK
    names.records[name] = ("127.0.0.2",)
    assert addresses(name) == [IpAddress("127.0.0.2")]


def test_an_address_outlasts_every_failed_lookup(names, addresses, patient):
    name = names.new()
    assert addresses(name) == LOOPBACK
    for failure in socket.EAI_AGAIN, socket.EAI_MEMORY, socket.EAI_NONAME:
        names.records[name] = failure
        assert addresses(name) == LOOPBACK
    unknown = names.new()
    names.records[unknown] = socket.EAI_NONAME
    with pytest.raises(socket.gaierror, match="no address"):
        addresses(unknown)


def test_an_ip_address_needs_no_lookup_and_a_malformed_name_fails(names, addresses):
    assert list(addresses("::1")) == [IpAddress("::1")]
    assert not names.lookups
    with pytest.raises(UnicodeError):
        addresses("a..b")


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_a_forked_process_does_not_wait_for_a_lookup_of_its_parent(names):
    name = names.new(is_slow=True)
    resolver.refresh(name)
    wait_until(lambda: names.lookups[name])
    if not (pid := os.fork()):
        code = 1
        try:
            names.slow.clear()
            code = int(resolver.addresses(name, WAIT_S) != LOOPBACK)
        finally:
            os._exit(code)
    assert os.waitpid(pid, 0)[1] == 0


GEVENT = """
import sys
if sys.argv[1] == "late":
    import retinue.plumbing.resolver
import gevent, gevent.monkey
gevent.monkey.patch_all(thread=sys.argv[1] != "sockets")
import threading
from retinue.plumbing import resolver

class NameServer:
    lookups = 0
    def getaddrinfo(self, host, *arguments):
        self.lookups += 1
        gevent.sleep(3600 if host == "slow.test" else 0.01)
        return [(2, 1, 6, "", ("127.0.0.1", 0))]

ended = threading.Thread(target=resolver.refresh, args=("localhost",))
ended.start()
ended.join()
assert resolver.addresses("localhost", 30)

resolver.RETRY_S = 3600
gevent.get_hub().resolver = server = NameServer()
slow = gevent.spawn(resolver.addresses, "slow.test")
callers = [gevent.spawn(resolver.addresses, "fast.test", 30) for _ in range(100)]
print({caller.get()[0].text for caller in callers}, server.lookups, slow.ready())
"""

AT_EXIT = """
import atexit
from retinue.plumbing import resolver
atexit.register(lambda: print(bool(resolver.addresses("localhost", 30))))
"""


def output_of(program, *arguments):
    done = subprocess.run([sys.executable, "-c", program, *arguments], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.full
@pytest.mark.parametrize("patched", ["all", "late", "sockets"])
def test_under_gevent_a_slow_name_blocks_no_other_greenlet(patched):
    assert output_of(GEVENT, patched) == "{'127.0.0.1'} 2 False"


def test_an_exit_handler_may_look_up_a_name():
    assert output_of(AT_EXIT) == "True"


# --- those that connect ---


def put(kind, urls, **options):
    async def put_async():
        async with AsyncClient(urls, **options) as client:
            return await client.put("k", 1)

    if kind is AsyncClient:
        return asyncio.run(put_async())
    with Client(urls, **options) as client:
        return client.put("k", 1)


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_a_client_passes_over_a_slow_name_and_says_so_if_it_has_no_other(names, host, tmp_path, kind):
    slow, fast = names.new(is_slow=True), names.new("::1", "127.0.0.1")
    node = wait_for_leader(host.start(settings_in(tmp_path, allowed_hosts=(fast,))))
    urls = [f"https://{name}:{node.http.port}" for name in (slow, fast)]
    try:
        assert put(kind, urls, ca=ca_hash(CA)).committed
        with pytest.raises(Unreachable, match="name lookup timed out"):
            put(kind, urls[0], ca=ca_hash(CA), timeout_s=0.2)
    finally:
        host.stop(node)


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_a_certificate_is_verified_for_the_name_and_not_for_its_address(names, host, tmp_path, kind, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    (tmp_path / "ca.pem").write_text(CA)
    monkeypatch.setattr("retinue.client.trust.tls_context", ssl.create_default_context)
    node = wait_for_leader(host.start(settings_in(tmp_path)))
    try:
        assert put(kind, f"https://127.0.0.1:{node.http.port}", ca="").committed
        with pytest.raises(Unreachable, match="use a name that is in its certificate"):
            put(kind, f"https://{names.new('127.0.0.1', '::1')}:{node.http.port}", ca="", retry=False)
    finally:
        host.stop(node)


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_a_client_looks_up_all_its_nodes_when_it_connects(names, alone, kind):
    other = names.new()
    assert put(kind, [alone.http.url, f"http://{other}:1"]).committed
    wait_until(lambda: resolver.known_addresses(other))


@contextmanager
def dropping(host, port):
    """Make a second loopback address drop all packets for this port, as a firewall does."""
    if sys.platform != "linux":
        pytest.skip("needs a second loopback address")
    with socket.create_server((host, port), backlog=0) as server, socket.create_connection((host, port)):
        yield server  # The connection has filled the backlog.


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_a_client_passes_over_addresses_that_are_silent_or_refuse(names, host, tmp_path, kind):
    name = names.new("127.0.0.2", "127.0.0.3", "127.0.0.1")
    node = wait_for_leader(host.start(settings_in(tmp_path, allowed_hosts=(name,))))
    try:
        with dropping("127.0.0.2", node.http.port):
            assert put(kind, f"https://{name}:{node.http.port}", ca=ca_hash(CA), retry=False).committed
    finally:
        host.stop(node)


@pytest.fixture(params=["blocking", "async"])
def connect(request):
    """Connect to a name and a port, and return the IP address that was reached."""

    def blocking(name, port):
        with dial(name, port, WAIT_S) as sock:
            return sock.getpeername()[0]

    async def in_a_loop(name, port):
        transport, _ = await resolver.connect(asyncio.Protocol, name, port)
        with closing(transport):
            return transport.get_extra_info("peername")[0]

    return blocking if request.param == "blocking" else lambda name, port: asyncio.run(in_a_loop(name, port))


def test_a_slow_address_keeps_its_chance_while_the_next_ones_are_tried(names, connect):
    with socket.create_server(("127.0.0.1", 0)) as unused, ThreadPoolExecutor() as pool:
        port = unused.getsockname()[1]
        with dropping("127.0.0.2", port) as slow, dropping("127.0.0.3", port):
            reached = pool.submit(connect, names.new("127.0.0.2", "127.0.0.3"), port)
            time.sleep(2 * resolver.NEXT_ADDRESS_S)
            slow.accept()[0].close()  # The kernel repeats the dropped packet.
            assert reached.result(WAIT_S) == "127.0.0.2"


def test_a_name_whose_addresses_all_refuse_is_refused(names, connect):
    with pytest.raises(ConnectionRefusedError):
        connect(names.new("127.0.0.1", "127.0.0.1"), 1)


def named(node, name):
    return Member(node.name, f"{name}:{node.peers.port}", node.member.http_url)


@in_loop
async def test_a_node_links_with_members_whose_name_servers_have_failed_since_its_start(names):
    async with listening(LinkedNode("follower1", tls=True), LinkedNode("follower2", tls=True)) as (candidate, voter):
        known = names.new()
        dead = [Member(f"follower{n}", f"{names.new(is_slow=True)}:1", "") for n in range(3, 9)]
        candidate.peers.set_members((*dead, candidate.member, named(voter, known)))
        await until(lambda: resolver.known_addresses(known))
        names.slow.add(known)
        candidate.peers.open_links()
        await until(lambda: candidate.events_of(LinkUp))


@in_loop
async def test_a_node_passes_over_an_address_of_a_member_that_drops_all_packets(names, monkeypatch):
    monkeypatch.setattr("retinue.node.links.peers.CONNECT_TIMEOUT_S", 0.2)
    async with listening(LinkedNode("follower1"), LinkedNode("follower2")) as (candidate, voter):
        with dropping("127.0.0.2", voter.peers.port):
            candidate.peers.set_members((candidate.member, named(voter, names.new("127.0.0.2", "127.0.0.1"))))
            candidate.peers.open_links()
            await until(lambda: candidate.events_of(LinkUp))


@in_loop
async def test_the_watcher_gets_ip_addresses(names):
    async with linked("leader", "follower1") as (leader, follower):
        follower.peers.set_members((named(leader, names.new("::1", "127.0.0.1")), follower.member))
        await until(lambda: follower.peers.watcher_targets(LongStep(1, 0, 1000)))
        targets = follower.peers.watcher_targets(LongStep(1, 0, 1000))
        assert [address for address, *_ in targets] == [("::1", leader.peers.port), ("127.0.0.1", leader.peers.port)]
