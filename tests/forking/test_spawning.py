"""A node from a fork server looks like one in a new interpreter, to the kernel and so to all tests."""

import os
import re
from contextlib import closing
from pathlib import Path

import pytest

from retinue.plumbing import processes
from retinue.plumbing.ports import free_ports
from tests.forking.spawning import ForkServers, can_fork, real_posix_spawn
from tests.waiting import wait_until

pytestmark = pytest.mark.skipif(not can_fork(), reason="this kernel cannot change the command line of a process")


def settled_status(proc):
    """Some fields of a process's status, read while it starts no thread, for which glibc blocks all signals."""
    fields = {}

    def read():
        fields.update(re.findall(r"(PPid|SigBlk|SigCgt):(.*)", (proc / "status").read_text()))
        return not fields["SigBlk"].strip().startswith("fffffff")

    wait_until(read, "the node accepts signals")
    return fields


def observe_node(port, log):
    """Run a node until it serves, and return what can be seen of its process."""
    environment = os.environ | {"PORT": str(port), "WRITE_QUORUM": "0", "RETINUE_MEMORY": "true", "FOLLOWERS": ""}
    node = processes.spawn([*processes.RETINUE, "serve", "--role", "leader"], environment, log)
    try:
        wait_until(lambda: "serves http" in log.read_text())
        proc = Path("/proc", str(node.pid))
        seen = {name: (proc / name).read_bytes() for name in ("cmdline", "environ", "limits")}
        seen |= {name: (proc / name).readlink() for name in ("cwd", "exe", "fd/0", "fd/1", "fd/2")}
        seen |= settled_status(proc)
        seen["pipes"] = sum(file.is_fifo() for file in (proc / "fd").iterdir())
        seen["session"] = {node.pid: "its own", os.getsid(0): "that of the tests"}.get(os.getsid(node.pid))
    finally:
        node.terminate()
    log.unlink()
    return seen | {"exit code": node.wait(20)}


def test_a_forked_node_is_like_a_spawned_one(tmp_path, monkeypatch):
    (port,) = free_ports(1)
    with closing(ForkServers()) as servers:
        monkeypatch.chdir(tmp_path)
        monkeypatch.setattr(os, "posix_spawn", servers.posix_spawn)
        forked = observe_node(port, tmp_path / "log")
        with pytest.raises(FileNotFoundError):
            observe_node(port, tmp_path / "missing" / "log")
    monkeypatch.setattr(os, "posix_spawn", real_posix_spawn)
    assert forked == observe_node(port, tmp_path / "log")
    assert (servers.forks, forked["exit code"]) == (1, 0)
