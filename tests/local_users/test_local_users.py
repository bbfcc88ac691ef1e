"""The ports of a private store admit only the users who may use its directory."""

import os
import pwd
import socket
import ssl
import struct
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import psutil
import pytest

from retinue.cluster import processes
from retinue.cluster.local import Cluster
from retinue.cluster.ports import free_ports
from retinue.local_users import sockets
from retinue.local_users.gate import LINGERING_LIMIT, REFUSAL
from tests.proxy.process import ProxyProcess
from tests.serving import PEER_SECRET, wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux names the user of a connection")

OWNER, USER, GROUP = os.geteuid(), 100_000 + os.getpid(), 54_321
GET = b"GET /kv/color HTTP/1.1\r\nHost: localhost\r\n\r\n"
WORKER = """
import mmap, os, sys
how, user, group = sys.argv[1], *map(int, sys.argv[2:])
if how != "nothing":
    hold = os.open(f"holders/{os.getpid()}-0-0", os.O_RDWR | os.O_CREAT, 0o600)
if how == "mapped":
    mapped = mmap.mmap(hold, os.write(hold, b"0"))
    os.closerange(3, 100)
if os.fork():
    sys.exit(os.wait()[1])
os.setgroups([group]), os.setgid(user), os.setuid(user)
if how == "exec":
    os.execv("/bin/sh", ["sh", "-c", "echo; exec cat"])
print(flush=True), sys.stdin.read()
"""


@pytest.fixture
def directory(tmp_path, monkeypatch):
    (made := tmp_path / "private").mkdir(0o700)
    (made / "holders").mkdir()
    monkeypatch.setenv("RETINUE_PRIVATE_DIRECTORY", str(made))
    return made


@pytest.fixture
def served(directory, nodes, request):
    if getattr(request, "param", "") == "tls":
        nodes.secret, nodes.settings["tls"] = PEER_SECRET.encode(), True
    nodes.start(1, 2, 0)
    nodes.put("blue")
    return nodes[0]


def connect(port, user=USER):
    sock = socket.socket()
    os.fchown(sock.fileno(), user, -1)
    sock.settimeout(20)
    sock.connect(("127.0.0.1", port))
    return sock


def exchange(port, request, user=USER, ca=None):
    sock = connect(port, user)
    with ssl.create_default_context(cadata=ca).wrap_socket(sock, server_hostname="127.0.0.1") if ca else sock as sock:
        sock.sendall(request)
        return sock.recv(4096).decode("latin-1")


def is_admitted(port):
    return {"+PONG\r\n": True, f"-NOAUTH {REFUSAL}\r\n": False}[exchange(port, b"PING\r\n")]


def is_acknowledged(sock):
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) == b"\5"  # FIN_WAIT2


@contextmanager
def worker(directory, how):
    command = [sys.executable, "-Sc", WORKER, how, str(USER), str(GROUP)]
    with subprocess.Popen(command, cwd=directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline()
        yield


@pytest.mark.root
@pytest.mark.parametrize("served", ["plain", "tls"], indirect=True)
def test_another_user_gets_an_error_and_no_data(served, nodes, caplog):
    ca = nodes.access(0)["ca"]
    for port, request, code in (served.http.port, GET, "HTTP/1.1 403"), (served.resp.port, b"GET color\r\n", "-NOAUTH"):
        assert "blue" in exchange(port, request, 0, ca)
        assert (response := exchange(port, request, USER, ca)).startswith(code)
        assert REFUSAL in response
    assert exchange(served.node.settings.peer_port, b"") == ""
    assert caplog.text.count(f"Refused a connection of user {USER}") == 1


@pytest.mark.root
def test_the_proxy_refuses_another_user(served):
    with ProxyProcess([served.http.url]) as proxy:
        assert "blue" in exchange(proxy.port, b"GET color\r\n", 0)
        assert not is_admitted(proxy.port)


@pytest.mark.root
def test_the_present_mode_decides_even_after_a_move(served, directory):
    moved = directory.rename(directory.with_name("moved"))
    admitting = [(USER, 0, 0o700), (0, GROUP, 0o770), (0, 0, 0o707)]
    with worker(moved, "nothing"):
        for owner, group, mode in *admitting, (0, GROUP, 0o755), (0, 0, 0o775), (0, GROUP, 0o707):
            os.chown(moved, owner, group)
            moved.chmod(mode)
            assert is_admitted(served.resp.port) == ((owner, group, mode) in admitting)


@pytest.mark.root
def test_a_member_of_the_group_is_admitted_as_advised_although_the_node_sees_no_process_of_it(
    served, directory, caplog
):
    """That is so under `hidepid`."""
    visible = {each.info["uids"].effective for each in psutil.process_iter(["uids"])}
    member = next(each for each in pwd.getpwall() if each.pw_uid not in visible)
    assert exchange(served.resp.port, b"PING\r\n", member.pw_uid).startswith("-NOAUTH")
    assert "chgrp and chmod" in caplog.text
    os.chown(directory, -1, member.pw_gid)
    directory.chmod(0o770)
    assert exchange(served.resp.port, b"PING\r\n", member.pw_uid) == "+PONG\r\n"
    assert not is_admitted(served.resp.port)


@pytest.mark.root
@pytest.mark.parametrize("how", ["open", "mapped"])
def test_a_worker_that_has_dropped_root_is_admitted_while_it_holds_the_store(served, directory, how):
    with worker(directory, how):
        assert is_admitted(served.resp.port)
    wait_until(lambda: not is_admitted(served.resp.port))


@pytest.mark.root
def test_a_node_that_may_not_inspect_workers_recognises_forks_of_a_holder(directory, tmp_path, monkeypatch):
    cluster = Cluster(tmp_path / "data", free_ports(1), {"write_quorum": "0"})
    as_in_docker = ["/usr/bin/setpriv", "--bounding-set=-sys_ptrace,-sys_admin,-perfmon", "--inh-caps=-all"]
    command = [*as_in_docker, "env", f"RETINUE_PRIVATE_DIRECTORY={directory}", *processes.RETINUE]
    monkeypatch.setattr(processes, "RETINUE", command)
    with cluster, worker(directory, "exec"):
        assert not is_admitted(cluster.redis_port("leader"))
        with worker(directory, "open"):
            wait_until(lambda: is_admitted(cluster.redis_port("leader")))


@pytest.mark.root
@pytest.mark.parametrize("end", ["orphan", "time-wait", "reset"])
def test_a_client_that_has_closed_does_not_pass_as_root(served, host, caplog, end):
    async def send_before_the_node_accepts():
        if end == "time-wait":  # as in a sandbox that forbids socket filters
            sockets.accept_fins(served.resp._server.sockets[0])
        with connect(served.resp.port) as sock:
            sock.sendall(b"SET color red\r\n")
            if end == "time-wait":
                sock.shutdown(socket.SHUT_WR)
                wait_until(lambda: is_acknowledged(sock))
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", end == "reset", 0))

    host.run(send_before_the_node_accepts())
    assert "blue" in exchange(served.resp.port, b"GET color\r\n", 0)
    assert served.resp.accepted == 1
    assert end != "time-wait" or "Refused a connection of an unknown user" in caplog.text


def test_the_owner_may_close_its_sending_side_at_once(served, host):
    async def send_before_the_node_accepts():
        sock = connect(served.resp.port, OWNER)
        sock.sendall(b"SET color red\r\n")
        sock.shutdown(socket.SHUT_WR)
        return sock

    with host.run(send_before_the_node_accepts()) as sock:
        assert sock.recv(100) == b"+OK\r\n"


def test_the_owner_is_advised_to_wait_for_a_reply_if_its_client_has_closed_too_early(served, host, caplog):
    async def send_before_the_node_accepts():
        sockets.accept_fins(served.resp._server.sockets[0])  # Only root has a filter.
        with connect(served.resp.port, OWNER) as sock:
            sock.sendall(b"SET color red\r\n")
            sock.shutdown(socket.SHUT_WR)
            wait_until(lambda: is_acknowledged(sock))

    host.run(send_before_the_node_accepts())
    assert "blue" in exchange(served.resp.port, b"SET color green GET\r\n", OWNER)
    assert "wait for a reply, or pass require_token=True" in caplog.text
    assert "green" in exchange(served.resp.port, b"GET color\r\n", OWNER)


@pytest.mark.root
def test_a_write_of_a_closed_client_does_not_wait_for_its_dropped_fin(served, host):
    """It would overwrite the writes of the next 200 ms."""

    async def send_before_the_node_accepts():
        with connect(served.resp.port, 0) as sock:
            sock.sendall(b"SET color red\r\n")

    host.run(send_before_the_node_accepts())
    assert exchange(served.resp.port, b"PING\r\n", 0) == "+PONG\r\n"
    old = exchange(served.resp.port, b"SET color green GET\r\n", 0)
    assert ("red" if sockets.names_orphans() else "blue") in old


@pytest.mark.root
def test_refused_connections_leave_the_slots_to_the_owner(directory, nodes):
    nodes.start(1, max_connections=2)
    with ExitStack() as stack:
        for _ in range(2 * LINGERING_LIMIT):
            stack.enter_context(connect(nodes[1].resp.port))
        assert exchange(nodes[1].resp.port, b"PING\r\n", 0) == "+PONG\r\n"


@pytest.mark.root
def test_a_system_without_sock_diag_admits_every_user(directory, nodes, monkeypatch):
    monkeypatch.delattr(socket, "AF_NETLINK")
    nodes.start(1)
    assert is_admitted(nodes[1].resp.port)
