"""The rules for the users of a private store, each in a case where no other rule gives the same result."""

import os
import socket
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import psutil
import pytest

from retinue.plumbing.local_users import sockets, users
from tests.plumbing.local_users.test_local_users import GROUP, USER, connect, directory, is_admitted  # noqa: F401
from tests.system.cluster.test_disk_full import may_mount

# ruff: noqa: F811

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")

NAMES_A_HOLD = """
import os, sys
os.open("holders/1-0-0", os.O_PATH)
os.setgroups([]), os.setgid(int(sys.argv[1])), os.setuid(int(sys.argv[1]))
print(flush=True), sys.stdin.read()
"""

USES_THE_LAST_DESCRIPTOR = """
import asyncio, contextlib, os, resource, socket, sys
from retinue.plumbing.local_users import gate, users

class Greeter(asyncio.Protocol):
    def connection_made(self, transport):
        transport.write(b"admitted")

async def main():
    port = await gate.listen(users.users_of(sys.argv[1]), gate.PortProtocols(Greeter, b""), "127.0.0.1", 0)
    client = socket.socket()
    resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
    with contextlib.suppress(OSError):
        while True:
            last = os.dup(0)
    os.close(last)
    client.connect(port.sockets[0].getsockname())
    client.setblocking(False)
    print(await asyncio.get_running_loop().sock_recv(client, 100))

asyncio.run(main())
"""

ASKS_FOR_NOBODY = """
import os, sys
from retinue.plumbing.local_users.users import Users
print(Users(os.open(sys.argv[1], os.O_PATH), names_orphans=True)._may_use(65534))
"""


@pytest.fixture
def port(directory, nodes):
    nodes.start(1, memory=True, is_private=True)
    return nodes[1].resp.port


@contextmanager
def running_as(user):
    os.seteuid(user)
    try:
        yield
    finally:
        os.seteuid(0)


@pytest.mark.root
@pytest.mark.parametrize("user", [0, USER], ids=["root", "its own"])
def test_a_node_admits_this_user_to_the_directory_of_another(port, directory, user):
    os.chown(directory, USER + 1, USER + 1)
    with socket.socket() as sock:
        os.fchown(sock.fileno(), user, -1)
        sock.settimeout(20)
        with running_as(USER):
            sock.connect(("127.0.0.1", port))
            sock.sendall(b"PING\r\n")
            assert sock.recv(100) == b"+PONG\r\n"


@pytest.mark.root
def test_an_owner_who_may_not_write_is_refused(port, directory):
    os.chown(directory, USER, 0)
    directory.chmod(0o500)
    assert not is_admitted(port)


@pytest.mark.root
def test_a_descriptor_that_only_names_a_hold_admits_nobody(port, directory):
    (directory / "holders/1-0-0").touch(0o600)
    command = [sys.executable, "-Sc", NAMES_A_HOLD, str(USER)]
    with subprocess.Popen(command, cwd=directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline()
        assert not is_admitted(port)


@pytest.mark.root
@pytest.mark.skipif(not may_mount(), reason="only root may mount")
def test_in_a_user_namespace_the_users_from_outside_are_not_members_of_a_group_from_outside(tmp_path):
    os.chown(tmp_path, 0, GROUP)
    tmp_path.chmod(0o770)
    namespace = ["unshare", "--map-root-user", "--pid", "--fork", "--mount-proc"]
    assert subprocess.check_output([*namespace, sys.executable, "-c", ASKS_FOR_NOBODY, tmp_path]) == b"False\n"


def test_a_hold_belongs_only_to_the_process_that_has_made_it(tmp_path):
    process = psutil.Process()
    own, of_another = tmp_path / f"{process.pid}-0-0", tmp_path / f"{process.pid}0-0-0"
    for hold in own, of_another:
        hold.touch()
        os.utime(hold, (0, process.create_time() + 60))
    assert users._has_inherited(process, [own])
    assert not users._has_inherited(process, [of_another])
    os.utime(own, (0, 0))  # An earlier process had the same id.
    assert not users._has_inherited(process, [own])


@pytest.fixture
def sock_diag():
    with sockets.open_sock_diag() as opened:
        yield opened


def test_neither_a_listener_nor_an_error_passes_for_a_missing_client(sock_diag):
    with socket.create_server(("127.0.0.1", 0)) as server:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            assert sockets.find_client(sock_diag, address := listener.getsockname(), server.getsockname()) is None
        assert sockets.find_client(sock_diag, address, server.getsockname()) is None


def test_an_orphan_has_no_user_on_a_kernel_that_reports_it_as_roots(tmp_path, sock_diag):
    with socket.create_server(("127.0.0.1", 0)) as server, ExitStack() as stack:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
        with socket.create_connection(server.getsockname()) as client:
            ends = client.getsockname(), server.getsockname()
            stack.callback(os.close, descriptor := os.open(tmp_path, os.O_PATH))
            on_old_kernel = users.Users(descriptor, names_orphans=False)
            assert on_old_kernel.user_of(sock_diag, *ends) == os.geteuid()
            client.send(bytes(1 << 16), socket.MSG_DONTWAIT)  # The orphan lasts while it has unsent data.
        assert on_old_kernel.user_of(sock_diag, *ends) is None


def test_the_owner_is_admitted_on_the_last_file_descriptor(directory):
    command = [sys.executable, "-c", USES_THE_LAST_DESCRIPTOR, directory]
    assert subprocess.check_output(command, text=True, timeout=60) == "b'admitted'\n"
