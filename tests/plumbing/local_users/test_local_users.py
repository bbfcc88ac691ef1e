"""The ports of a private store admit only the users who may use its directory."""

import os
import pwd
import shutil
import socket
import ssl
import struct
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from urllib.parse import urlsplit

import psutil
import pytest

from retinue import LocalCluster
from retinue.cli import main
from retinue.cluster.local.cluster import Cluster
from retinue.cluster.local.proxy import PROXY
from retinue.dashboard.process import DASHBOARD
from retinue.plumbing import processes
from retinue.plumbing.local_users import gate, sockets
from retinue.plumbing.local_users.gate import LINGERING_LIMIT, REFUSAL
from retinue.plumbing.ports import free_ports
from retinue.plumbing.settings import PEER_PORT_OFFSET
from tests.serving import PEER_SECRET, wait_until
from tests.system.cluster.test_disk_full import may_mount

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
FROM_OUTSIDE = """
import os, subprocess, sys
from urllib.parse import urlsplit
import retinue
ROUTED = "ip link set {0} up; ip address add {1}/24 dev {0}; echo 1 > /proc/sys/net/ipv4/conf/{0}/route_localnet"
CLIENT = (
    "import socket, sys; sock = socket.create_connection(('127.0.0.1', sys.argv[1]), 20); "
    "print('PING', end='\\\\r\\\\n', file=sock.makefile('w'), flush=True); print(sock.recv(100))"
)
subprocess.run("ip link set lo up", shell=True, check=True)
with retinue.LocalCluster() as cluster:
    steps = f"echo; read line; {ROUTED.format('outer', '10.0.0.2')}; ip route add 127.0.0.1 via 10.0.0.1; exec \\"$@\\""
    client = [sys.executable, "-c", CLIENT, str(urlsplit(cluster.redis_url).port)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(["unshare", "--net", "sh", "-ec", steps, "sh", *client], **pipes) as outside:
        outside.stdout.readline()
        pair = f"ip link add inner type veth peer name outer netns {outside.pid}"
        subprocess.run(["sh", "-ec", f"{pair}; {ROUTED.format('inner', '10.0.0.1')}"], check=True)
        print(outside.communicate("\\n")[0], end="")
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
    nodes.start(1, 2, 0, is_private=True)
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
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) != b"\4"  # FIN_WAIT1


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
def test_a_started_cluster_refuses_another_user_at_every_port(tmp_path, monkeypatch):
    monkeypatch.setenv("DATA_DIR", str(tmp_path / "data"))
    with ExitStack() as stack:
        stack.callback(main, ["stop"])
        assert main(["start", "--follower-count", "0", "--port", str(free_ports(1)[0])]) == 0
        cluster = Cluster.load(tmp_path / "data")
        command = [*processes.RETINUE, "proxy", "--port", "0"]
        own_proxy = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        stack.callback(own_proxy.terminate)
        proxies = PROXY.running(cluster.data_dir).port, urlsplit(own_proxy.stdout.readline().split()[-1]).port
        for port in cluster.redis_port("leader"), *proxies:
            assert exchange(port, b"PING\r\n", OWNER) == "+PONG\r\n"
            assert not is_admitted(port)
        for port in cluster.ports[0], DASHBOARD.running(cluster.data_dir).port:
            request = f"GET /status HTTP/1.1\r\nHost: localhost:{port}\r\n\r\n".encode()
            assert exchange(port, request, OWNER).startswith("HTTP/1.1 200")
            assert REFUSAL in exchange(port, request)


@contextmanager
def running(*words, **variables):
    """A subcommand that listens, as a process. This yields a function that stops it and returns its log."""
    command = [*processes.RETINUE, *map(str, words)]
    with subprocess.Popen(command, env=os.environ | variables, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield lambda: process.terminate() or process.communicate()[1]
        finally:
            process.kill()


def status_for(port, user):
    return exchange(port, f"GET /status HTTP/1.1\r\nHost: localhost:{port}\r\n\r\n".encode(), user)


def wait_for_port(port):
    def listens():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    wait_until(listens)


@pytest.mark.root
@pytest.mark.parametrize("option", ["--data-dir=data", "--memory", "--host=127.0.0.1"])
def test_a_served_node_is_private_unless_it_has_a_host(tmp_path, monkeypatch, option):
    monkeypatch.chdir(tmp_path)
    port, redis_port = free_ports(2)
    is_open = option.startswith("--host")
    with running("serve", "--port", port, "--resp-port", redis_port, option) as stop:
        wait_for_port(port)
        assert status_for(port, OWNER).startswith("HTTP/1.1 200")
        assert (REFUSAL not in status_for(port, USER)) == is_admitted(redis_port) == is_open
        if not is_open:
            assert exchange(port + PEER_PORT_OFFSET, b"") == ""
            assert "set host to 127.0.0.1" in stop()


@pytest.mark.root
def test_a_proxy_and_a_dashboard_of_given_nodes_are_private(retinue_node):
    private, public, page = free_ports(3)
    with (
        running("proxy", "--url", retinue_node.url, "--port", private) as stop_proxy,
        running("proxy", "--url", retinue_node.url, "--port", public, "--host", "127.0.0.1"),
        running("dashboard", "--url", retinue_node.url, "--port", page) as stop_dashboard,
    ):
        for port in private, public:
            wait_for_port(port)
            assert exchange(port, b"PING\r\n", OWNER) == "+PONG\r\n"
            assert is_admitted(port) == (port == public)
        wait_for_port(page)
        assert REFUSAL not in status_for(page, OWNER)
        assert REFUSAL in status_for(page, USER)
        assert "--host 127.0.0.1" in stop_proxy()
        assert "RETINUE_TOKEN" in stop_dashboard()


@pytest.mark.root
def test_a_proxy_with_a_token_admits_other_users_only_to_nodes_that_require_tokens(retinue_node):
    [port] = free_ports(1)
    with (
        LocalCluster(require_token=True) as cluster,
        running("proxy", "--url", cluster.url, "--port", port, RETINUE_TOKEN=cluster.token),
    ):
        wait_for_port(port)
        assert exchange(port, f"AUTH {cluster.token}\r\n".encode()) == "+OK\r\n"
    command = [*processes.RETINUE, "proxy", "--url", retinue_node.url, "--port", "0"]
    variables = os.environ | {"RETINUE_TOKEN": "left-over"}
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, "requires no token" in done.stderr) == (2, True)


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


@contextmanager
def stalled(cluster):
    """A paused node sees its clients only after they have left."""
    cluster.pause("leader")
    wait_until(lambda: cluster.paused("leader"))
    yield
    cluster.resume("leader")


def send_and_leave(port, user, end):
    with connect(port, user) as sock:
        sock.sendall(b"SET color red\r\n")
        if end == "time-wait":
            sock.shutdown(socket.SHUT_WR)
            wait_until(lambda: is_acknowledged(sock))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", end == "reset", 0))


@pytest.mark.root
def test_a_client_that_has_closed_passes_neither_as_root_nor_as_one_from_outside(tmp_path):
    with Cluster(tmp_path / "data", free_ports(1)) as cluster:
        port = cluster.redis_port("leader")
        for end in "orphan", "time-wait", "reset":
            send_and_leave(port, USER, end)
            with stalled(cluster):
                send_and_leave(port, USER, end)
        assert exchange(port, b"SET color green GET\r\n", OWNER) == "$-1\r\n"
        assert "total_connections_received:2\r" in exchange(port, b"INFO stats\r\n", OWNER)
        assert "wait for a reply, or set require_token" in cluster.log_file("leader").read_text()


@pytest.mark.root
def test_a_client_that_is_bound_to_the_loopback_device_has_its_user(served):
    for user, reply in (OWNER, b"+PONG"), (USER, b"-NOAUTH"):
        with socket.socket() as sock:
            os.fchown(sock.fileno(), user, -1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
            sock.connect(("127.0.0.1", served.resp.port))
            sock.sendall(b"PING\r\n")
            assert sock.recv(100).startswith(reply)


@pytest.mark.root
@pytest.mark.skipif(not (may_mount() and shutil.which("ip")), reason="needs network namespaces")
def test_a_connection_that_arrives_through_another_device_is_admitted():
    """In the mirrored mode of WSL, the connections of Windows reach 127.0.0.1 in that way."""
    command = ["unshare", "--net", sys.executable, "-c", FROM_OUTSIDE]
    assert subprocess.check_output(command, text=True, timeout=60) == "b'+PONG\\r\\n'\n"


def test_the_owner_may_close_its_sending_side_at_once(served, host):
    async def send_while_the_loop_is_busy():
        sock = connect(served.resp.port, OWNER)
        sock.sendall(b"SET color red\r\n")
        sock.shutdown(socket.SHUT_WR)
        wait_until(lambda: is_acknowledged(sock))
        return sock

    with host.run(send_while_the_loop_is_busy()) as sock:
        assert sock.recv(100) == b"+OK\r\n"


def test_the_owner_may_send_and_close_while_the_loop_is_busy(served, host):
    async def send_while_the_loop_is_busy():
        for count in range(1, 11):
            with connect(served.resp.port, OWNER) as sock:
                sock.sendall(b"INCR count\r\n")
                wait_until(lambda count=count: len(served.resp._server._waiting) == count, "the user is known")
        time.sleep(0.1)  # noqa: ASYNC251 - By then, the kernel has forgotten the users.

    host.run(send_while_the_loop_is_busy())
    wait_until(lambda: exchange(served.resp.port, b"GET count\r\n", OWNER) == "$2\r\n10\r\n")


def test_connections_beyond_the_waiting_limit_stay_in_the_backlog_until_the_loop_is_free(served, host, monkeypatch):
    async def connect_while_the_loop_is_busy():
        clients = [stack.enter_context(connect(served.resp.port, OWNER)) for _ in range(5)]
        wait_until(lambda: served.resp._server._waiting)
        time.sleep(0.05)  # noqa: ASYNC251 - The thread could take more meanwhile.
        assert len(served.resp._server._waiting) <= 2
        return clients

    monkeypatch.setattr(gate, "WAITING_LIMIT", 2)
    with ExitStack() as stack:
        for sock in host.run(connect_while_the_loop_is_busy()):
            sock.sendall(b"PING\r\n")
            assert sock.recv(100) == b"+PONG\r\n"


@pytest.mark.root
def test_refused_connections_leave_the_slots_to_the_owner(directory, nodes):
    nodes.start(1, max_connections=2, is_private=True)
    with ExitStack() as stack:
        for _ in range(2 * LINGERING_LIMIT):
            stack.enter_context(connect(nodes[1].resp.port))
        assert exchange(nodes[1].resp.port, b"PING\r\n", 0) == "+PONG\r\n"


@pytest.mark.root
def test_a_system_without_sock_diag_admits_every_user(directory, nodes, monkeypatch):
    monkeypatch.setattr(sockets, "_NETLINK_SOCK_DIAG", 31)  # No kernel has this protocol.
    nodes.start(1, is_private=True)
    assert is_admitted(nodes[1].resp.port)
