"""A command that is killed leaves nothing of its temporary cluster."""

import os
import subprocess

import psutil
import pytest

from retinue.plumbing import processes
from retinue.plumbing.ports import free_ports
from tests.waiting import wait_until

COMMANDS = {"lab": ("lab quorum --followers=1 --writes=5000 --out=.", 2), "dashboard": ("dashboard --port={port}", 6)}


@pytest.mark.slow(unless=["lab"])
@pytest.mark.parametrize("name", COMMANDS)
def test_a_killed_command_leaves_no_nodes_and_no_data(name, tmp_path):
    line, nodes = COMMANDS[name]
    command = [*processes.RETINUE, *line.format(port=free_ports(1)[0]).split()]
    with subprocess.Popen(command, cwd=tmp_path, env=os.environ | {"TMPDIR": str(tmp_path)}) as program:
        try:
            wait_until(lambda: len([*tmp_path.glob("retinue-*/*/retinue.db")]) == nodes, "the nodes have started", 90)
        finally:
            children = psutil.Process(program.pid).children()
            program.kill()
    try:
        wait_until(lambda: not any(map(processes.alive, children)), "all its processes have ended", 30)
    finally:
        processes.terminate(children, 0)
    assert len(children) >= nodes
    assert not [*tmp_path.glob("retinue-*")]
