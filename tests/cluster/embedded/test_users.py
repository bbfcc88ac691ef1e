"""A store belongs to the owner of its directory, also after root has opened it. Other users are kept out."""

import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from urllib.parse import urlsplit

import psutil
import pytest

import retinue
from retinue import LocalCluster
from retinue.errors import RetinueError
from retinue.plumbing import processes
from retinue.plumbing.ports import free_ports
from tests.cluster.embedded.programs import HOLDER, processes_of, program
from tests.plumbing.local_users.test_local_users import is_admitted
from tests.waiting import wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux names the user of a connection")

OWNER = 54_320
AS_OWNER = {"user": OWNER, "group": OWNER, "extra_groups": []}


def admits_others(store):
    return {is_admitted(urlsplit(url).port) for url in (store.redis_url, store.proxy_url)}


@pytest.mark.root
def test_a_store_is_private_while_no_program_names_a_host(directory):
    directory.mkdir()
    directory.chmod(0o755)
    with LocalCluster(directory=directory, port=free_ports(1)[0]) as store:
        assert admits_others(store) == {False}
        with LocalCluster(directory=directory, host="127.0.0.1"):
            assert admits_others(store) == {True}
    with LocalCluster(directory=directory) as store:
        assert admits_others(store) == {False}


@pytest.mark.root
def test_a_temporary_cluster_is_private_also_after_a_reset(retinue_node):
    assert admits_others(retinue_node) == {False}
    retinue_node.reset()
    assert admits_others(retinue_node) == {False}


@pytest.mark.parametrize("port", ["url", "redis_url", "proxy_url"])
@pytest.mark.slow(unless=["redis_url"])
def test_a_client_with_a_token_may_send_and_close_while_the_store_is_paused(directory, port):
    with LocalCluster(directory=directory, require_token=True) as store:
        address, client = urlsplit(getattr(store, port)), store.client()
        if port == "url":
            head = f"Host: localhost\r\nAuthorization: Bearer {store.token}\r\nContent-Type: application/json"
            keys, sent = ["a"], f'PUT /kv/a HTTP/1.1\r\n{head}\r\nContent-Length: 12\r\n\r\n{{"value": 1}}'
        else:
            keys = [f"key{number}" for number in range(40)]
            sent = f"AUTH {store.token}\r\n" + "".join(f"SET {key} 1\r\n" for key in keys)
        processes.send(stalled := processes_of(directory), signal.SIGSTOP)
        with socket.create_connection((address.hostname, address.port)) as sock:
            sock.sendall(sent[:-5].encode())
            sock.send(sent[-5:].encode(), socket.MSG_MORE)  # These bytes share a segment with the FIN.
        time.sleep(0.1)  # By now, the kernel would have acknowledged the FIN.
        processes.send(stalled, signal.SIGCONT)
        wait_until(lambda: {each.key for each in client.scan()} == {*keys}, "all writes have arrived")


@pytest.fixture
def site():
    """A folder that the owner can reach, unlike those of pytest."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)
        (data := Path(folder, "data")).mkdir(0o700)
        os.chown(data, OWNER, OWNER)
        yield Path(folder)
        wait_until(lambda: not processes_of(data), "no process is left")


@pytest.mark.root
@pytest.mark.parametrize("name", ["cluster.lock", "leader.log"])
def test_root_writes_through_no_link_of_the_owner(site, name):
    (site / "data" / name).symlink_to(site / "elsewhere")
    with pytest.raises(RetinueError):
        LocalCluster(directory=site / "data").start()
    assert not (site / "elsewhere").exists()


@pytest.fixture
def public(site):
    """The arguments of a `program` whose Python and packages all users can read."""
    packages = [Path(module.__file__).parents[1] for module in (retinue, psutil)]
    for number, folder in enumerate(packages):
        if not all(each.stat().st_mode & 0o001 for each in (folder, *folder.parents)):
            packages[number] = shutil.copytree(folder, site / f"packages{number}")
            subprocess.run(["chmod", "-R", "a+rX", packages[number]], check=True)
    options = {"env": {"PYTHONPATH": os.pathsep.join(map(str, packages)), "PASSWORD": "secret"}, "cwd": site}
    for python in (os.path.realpath(sys.executable), "/usr/bin/python3"):
        command = ["/usr/bin/env", python, "-c", "import msgspec, psutil, retinue"]
        if subprocess.run(command, capture_output=True, check=False, **options, **AS_OWNER).returncode == 0:
            return {"python": python, **options}
    return pytest.skip("needs a Python of this version that another user may run")


@pytest.mark.root
@pytest.mark.parametrize("is_hidden", [False, True], ids=["the owner can run root's Python", "the owner cannot"])
def test_the_owner_takes_over_the_store_that_root_has_opened(site, public, is_hidden):
    def users():
        return {each.uids().effective for each in processes_of(data)}

    data, roots = site / "data", dict(public)
    (data / "foreign").touch()
    (data / "dashboard.log").symlink_to(data / "foreign")
    if is_hidden:
        (site / "hidden").mkdir(0o700)
        roots["python"] = site / "hidden/python"
        roots["python"].symlink_to(public["python"])
    code = HOLDER.replace("redis_url", "proxy_url").replace(").start", ", tls=True, require_token=True).start")
    with program(data, code, **roots) as script:
        url = script.stdout.readline()
        assert users() == {0 if is_hidden else OWNER}
        assert is_hidden or not any("PASSWORD" in each.environ() for each in processes_of(data))
        with program(data, code + "store.client().put('a', 1)", **public, **AS_OWNER) as application:
            assert application.stdout.readline() == url
            script.communicate()
            assert users() == {OWNER}
    assert (script.returncode, application.returncode, processes_of(data)) == (0, 0, [])
    assert [each.name for each in data.rglob("*") if not each.is_symlink() and each.stat().st_uid == 0] == ["foreign"]


@pytest.mark.root
def test_a_script_of_root_leaves_no_process_of_root_in_a_running_store(site, public):
    data, roots = site / "data", public | {"python": site / "hidden/python"}
    os.chown(data, OWNER + 1, OWNER)  # The application writes as a member of the directory's group.
    data.chmod(0o2770)
    (site / "hidden").mkdir(0o700)
    roots["python"].symlink_to(public["python"])
    with program(data, HOLDER + "store.client().put('a', 1)", **public, **AS_OWNER) as application:
        url = application.stdout.readline()
        with program(data, HOLDER.replace(").start", ", max_data_bytes='64MiB').start"), **roots) as script:
            assert script.stdout.readline() == url
        wait_until(lambda: [each.uids().effective for each in processes_of(data)] == [OWNER] * 2, "it has taken over")
        application.stdin.close()
    assert (script.returncode, application.returncode) == (0, 0)
    assert {each.stat().st_uid for each in data.rglob("*")} == {OWNER}
