"""A proxy whose memory has a limit: it closes the clients that hold the most, and serves the others."""

import os
import select
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress

import psutil
import pytest

from retinue import LocalCluster
from retinue.plumbing.settings import MIB
from retinue.server.proxy.relay import OUTAGE_S
from retinue.server.proxy.server import TICK_S
from tests.server.proxy.process import ProxyProcess
from tests.server.proxy.serving import ask
from tests.server.resp.serving import encoded
from tests.waiting import wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces RLIMIT_DATA")

CLOSED = "it holds the most of the 48 MiB for all buffers"


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(1) as running:
        yield running


@pytest.fixture
def proxy(cluster):
    with ProxyProcess(cluster.urls, memory_mib=256) as running:
        bystander = running.connect()
        assert ask(bystander, "FLUSHALL") == "+OK"
        yield running
        assert ask(bystander, "INCR bystander") == ":1"
        assert "MemoryError" not in running.log


def unfinished(size_bytes):
    return encoded("ECHO", b"x" * size_bytes)[:-3]


def test_closed_clients_free_their_memory_and_the_largest_goes_first(proxy):
    small = proxy.connect()
    small.send(unfinished(MIB))
    for _ in range(20):
        with suppress(ConnectionError):
            proxy.connect().send(unfinished(20 * MIB))
    wait_until(lambda: proxy.log.count(CLOSED) == 18, "only two of the large ones are left")
    small.send(b"x\r\n")
    assert small.reply().count(b"x") == MIB


@pytest.mark.slow
def test_a_request_that_could_not_be_copied_closes_its_client(proxy):
    conn = proxy.connect()
    assert conn("SET", "fits", b"x" * (20 * MIB)) == b"+OK"
    with suppress(ConnectionError):
        conn.send(encoded("MSET", "a", b"x" * (20 * MIB), "b", b"x" * (20 * MIB)))
    assert conn.rest() == b""
    assert "its request exceeds 24 MiB" in proxy.log
    assert ask(proxy.connect(), "EXISTS fits a b") == ":1"


@pytest.mark.slow
def test_input_that_arrives_from_all_clients_at_once_stays_within_the_limit(proxy):
    conns, request = [proxy.connect() for _ in range(150)], unfinished(4 * MIB)
    assert {ask(conn, "PING") for conn in conns} == {"+PONG"}
    os.kill(proxy.process.pid, signal.SIGSTOP)
    try:
        for conn in conns:
            conn.socket.send(request)  # As much as the kernel takes.
    finally:
        os.kill(proxy.process.pid, signal.SIGCONT)
    wait_until(lambda: CLOSED in proxy.log)


@pytest.mark.slow
@pytest.mark.parametrize("value_mib", [4.2, 15])
def test_unread_replies_count_whole_although_the_kernel_has_taken_a_part(proxy, value_mib):
    assert proxy.connect()("SET", "large", b"x" * int(value_mib * MIB)) == b"+OK"
    for _ in range(80):
        conn = proxy.connect()
        conn.send(encoded("GET", "large"))
        assert select.select([conn.socket], [], [], 20)[0], "it gets its reply, or is closed"
    assert CLOSED in proxy.log


@pytest.mark.main
@pytest.mark.skipif("CS_GNU_LIBC_VERSION" not in os.confstr_names, reason="needs glibc")
def test_the_memory_of_unread_replies_is_returned_after_the_last_client_has_left(cluster):
    with ProxyProcess(cluster.urls) as proxy:
        process, conns = psutil.Process(proxy.process.pid), [proxy.connect() for _ in range(60)]
        assert conns[0]("SET", "large", b"x" * MIB) == b"+OK"
        before_bytes = process.memory_info().rss
        for conn in conns:
            conn.send(encoded("GET", "large") * 8)
        wait_until(lambda: process.memory_info().rss > before_bytes + 30 * MIB, "the replies are buffered")
        time.sleep(2 * TICK_S)
        for conn in conns:
            conn.close()
        wait_until(lambda: process.memory_info().rss < before_bytes + 10 * MIB, "the memory is returned")


@pytest.mark.slow
def test_an_open_transaction_counts(proxy):
    conn = proxy.connect()
    with suppress(ConnectionError):
        conn.send(encoded("MULTI") + encoded("SET", "queued", b"x" * MIB) * 60 + encoded("EXEC"))
    assert b"*" not in conn.rest()
    assert CLOSED in proxy.log
    assert ask(proxy.connect(), "EXISTS queued") == ":0"


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_pipeline_beyond_the_read_ahead_waits_for_its_client_to_read_but_not_forever(proxy):
    stuck, value = proxy.connect(), b"x" * 10_000
    request, reply = encoded("ECHO", value), b"$10000\r\n%b\r\n" % value
    stuck.send(request * 100)
    time.sleep(3)  # TCP's own timeout begins with these unread replies.
    stuck.socket.settimeout(OUTAGE_S + 30)
    begun_s = time.monotonic()
    with pytest.raises(ConnectionError):
        stuck.send(request * 10_000)
    assert time.monotonic() - begun_s > OUTAGE_S
    assert "it has read no reply for 120 s" in proxy.log
    later = proxy.connect()
    later.send(request * 2000)
    assert later.read(2000 * len(reply)) == reply * 2000


@pytest.mark.slow
def test_a_paused_pipeline_is_read_again_when_other_clients_have_made_room(proxy):
    hoarders, busy, paused = [proxy.connect() for _ in range(2)], proxy.connect(), proxy.connect()
    for each in hoarders:
        each.send(unfinished(14 * MIB))
    time.sleep(0.6)
    with ThreadPoolExecutor() as pool:
        sending = pool.submit(paused.send, encoded("ECHO", b"x" * 100_000) * 250)
        assert not wait([sending], timeout=1).done
        for each in hoarders:
            each.close()
        while not sending.done():
            busy("ECHO", b"y" * MIB)
        sending.result()
