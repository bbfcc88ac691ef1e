"""Port allocation: no two processes get the same ports, even before anything listens on them."""

import json
import socket
import subprocess
import sys
from contextlib import closing

import pytest

from retinue.errors import ClusterError
from retinue.plumbing.ports import BLOCK, FREE_FROM, FREE_UPTO, PortClaims, free_ports, next_free_port, taken_port
from retinue.plumbing.settings import PEER_PORT_OFFSET, RESP_PORT_OFFSET
from tests.serving import ports_in_a_row

FIND = (
    "import json; from retinue.plumbing.ports import free_ports; print(json.dumps(free_ports({})), flush=True); input()"
)


def with_derived(ports: list[int]) -> list[int]:
    return [port + offset for port in ports for offset in (-RESP_PORT_OFFSET, 0, PEER_PORT_OFFSET)]


def test_concurrent_processes_get_different_ports() -> None:
    finders = [
        subprocess.Popen(
            [sys.executable, "-c", FIND.format(BLOCK // 2)], text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        for _ in range(4)
    ]
    found: list[int] = []
    for finder in finders:
        assert finder.stdout is not None
        found += json.loads(finder.stdout.readline())
    found += free_ports(BLOCK // 2)
    for finder in finders:
        finder.communicate("\n", timeout=30)
        assert finder.returncode == 0
    needed = with_derived(found)
    assert len(set(needed)) == len(needed) == 3 * 5 * (BLOCK // 2)
    assert set(needed) <= set(range(FREE_FROM, FREE_UPTO))


def test_a_port_is_reused_only_after_all_others() -> None:
    found: list[int] = []
    while (port := free_ports(1)[0]) not in found:
        found.append(port)
    assert port == found[0]
    assert len(found) > BLOCK // 2


def test_an_unusable_host_is_reported() -> None:
    with pytest.raises(ClusterError, match=r"Cannot find 1 free ports on 203\.0\.113\.9"):
        free_ports(1, "203.0.113.9")


def test_a_port_is_skipped_if_a_derived_port_is_in_use() -> None:
    first, second = free_ports(2)
    taken = [
        socket.create_server(("127.0.0.1", port)) for port in (first + PEER_PORT_OFFSET, second - RESP_PORT_OFFSET)
    ]
    assert taken_port("127.0.0.1", with_derived([first])) == first + PEER_PORT_OFFSET
    found = [free_ports(1)[0] for _ in range(BLOCK)]
    assert not {first, second} & set(found)
    for listener in taken:
        listener.close()


def test_a_new_member_gets_no_port_that_another_directory_has_claimed() -> None:
    first = ports_in_a_row(3)
    with closing(PortClaims()) as claims:
        claims.take("127.0.0.1", [first + 1])
        assert next_free_port("127.0.0.1", first) == first + 2
