"""The default of `max_data_bytes`, and when the heap is trimmed."""

import os
import re
import subprocess
import sys

import pytest
import yaml

from retinue.node.allocator import FOLLOW_UPS_S, MIN_BYTES, TRIM_BYTES, Trimmer, trim_chunk
from retinue.node.driver.addresses import members_of, with_own_url
from retinue.node.links.handshake import Member
from retinue.node.memory import (
    MAPPED_BYTES,
    cgroup_limits,
    count_local_nodes,
    data_bytes_within,
    default_max_data_bytes,
)
from retinue.plumbing.settings import MIB, Settings, load
from tests.manual import ROOT

V2 = "30 23 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw\n"
V1 = (
    "31 23 0:27 {top} /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n"
    "32 23 0:28 {top} /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n"
)


@pytest.mark.parametrize(
    ("groups", "mounts", "files", "expected"),
    [
        ("0::/a/b\n", V2, {"a/b/memory.max": "max\n", "a/memory.max": "700\n", "c/memory.max": "1\n"}, [700]),
        ("0::/\n", V2, {"memory.max": "900\n", "memory.high": "800\n"}, [900, 800]),
        (
            "4:memory:/a\n1:cpu:/b\n0::/\n",
            V1.format(top="/"),
            {"memory/a/memory.limit_in_bytes": "500\n", "memory/b/memory.limit_in_bytes": "1\n"},
            [500],
        ),
        ("4:memory:/a\n", V1.format(top="/a"), {"memory/memory.stat": "rss 1\nhierarchical_memory_limit 7\n"}, [7]),
        ("4:memory:/docker/x\n", V1.format(top="/docker/x"), {"memory/memory.limit_in_bytes": "600\n"}, [600]),
        ("0::/a\n", "nonsense\n" + V2, {"a/memory.max": "300\n"}, [300]),
        ("nonsense\n", V2, {"memory.max": "300\n"}, []),
    ],
    ids=["v2", "v2 container", "v1", "v1, a hidden parent", "v1 container", "bad mount", "bad group"],
)
def test_cgroup_limits(tmp_path, groups, mounts, files, expected):
    texts = {"proc/self/cgroup": groups, "proc/self/mountinfo": mounts}
    for name, text in (texts | {f"sys/fs/cgroup/{name}": text for name, text in files.items()}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert list(cgroup_limits(tmp_path)) == expected


def test_a_system_without_cgroups_has_no_such_limit(tmp_path):
    assert list(cgroup_limits(tmp_path)) == []


@pytest.mark.parametrize("name", ["RLIMIT_AS", "RLIMIT_DATA"])
def test_an_rlimit_bounds_the_default(name):
    script = (
        f"import resource; resource.setrlimit(resource.{name}, ({400 * MIB},) * 2)\n"
        "from retinue.node.memory import Settings, default_max_data_bytes\n"
        "print(default_max_data_bytes(Settings(), 1))"
    )
    printed = subprocess.run([sys.executable, "-c", script], capture_output=True, check=True).stdout
    assert int(printed) == data_bytes_within(400 * MIB - MAPPED_BYTES, Settings())


def test_the_default_leaves_room_for_the_rest():
    assert data_bytes_within(1024 * MIB, Settings()) // MIB == 554
    assert data_bytes_within(1024 * MIB, Settings(memory=True)) // MIB == 512
    assert data_bytes_within(80 * MIB, Settings()) == 10 * MIB
    assert data_bytes_within(-1, Settings()) > 0, "0 would mean no limit"


def test_nodes_on_one_machine_share_it():
    def count(*hosts):
        return count_local_nodes(
            "0", [Member(str(n), f"{host}:1080", f"http://{host}:80") for n, host in enumerate(hosts)]
        )

    assert (count(), count("a", "b", "c"), count("a", "a", "b"), count("a", "127.0.0.1", "[::1]")) == (1, 1, 2, 3)
    assert default_max_data_bytes(Settings(), 6) < default_max_data_bytes(Settings(), 1) / 5


@pytest.mark.parametrize(
    ("peer_hosts", "url_hosts"),
    [(("a", "b"), ("balancer", "balancer")), (("127.0.0.1", "127.0.0.1"), ("a", "b"))],
    ids=["clients use a load balancer", "peers use tunnels"],
)
def test_one_shared_address_does_not_divide_the_memory(peer_hosts, url_hosts):
    members = [Member(str(n), f"{peer_hosts[n]}:900{n}", f"http://{url_hosts[n]}:800{n}") for n in range(2)]
    assert [count_local_nodes(member.name, members) for member in members] == [1, 1]


def test_each_node_of_the_compose_file_has_the_memory_of_its_container():
    services = yaml.safe_load((ROOT / "docker-compose.yml").read_text())["services"]

    def settings_of(name):
        environment = services[name]["environment"]
        return load({}, {key: re.sub(r"(?:\$\{\w+:-)+(.*?)\}+", r"\1", str(text)) for key, text in environment.items()})

    founders = members_of(settings_of("leader"))
    known = {each.name: with_own_url(settings_of(each.name), each.name, founders) for each in founders}
    assert [count_local_nodes(name, members) for name, members in known.items()] == [1] * 6


TRIM = """
import psutil
from retinue.node.allocator import trim_chunk, tune_allocator

tune_allocator()
values = [b"v" * 1_000_000 for _ in range(200)]
kept = values[9::10]
del values
is_done, process = False, psutil.Process()
while not is_done:
    before = process.memory_info().rss
    is_done = trim_chunk()
    print(before - process.memory_info().rss)
assert all(value.count(b"v") == 1_000_000 for value in kept)
"""


@pytest.mark.skipif("CS_GNU_LIBC_VERSION" not in os.confstr_names, reason="needs glibc")
def test_a_trim_returns_a_bounded_amount_of_memory():
    printed = subprocess.run([sys.executable, "-c", TRIM], capture_output=True, check=True).stdout
    steps = [int(line) for line in printed.split()]
    assert sum(steps) > 170_000_000
    assert max(steps) < TRIM_BYTES * 1.1


def test_the_heap_is_trimmed_while_data_shrinks_and_then_left_alone():
    while not trim_chunk():  # Earlier tests may have left free memory.
        pass
    trimmer = Trimmer()
    sizes = [4 * TRIM_BYTES - number * TRIM_BYTES // 2 for number in range(5)]
    assert [trimmer.tick(size, now_s) for now_s, size in enumerate(sizes)] == [False, False, True, False, True]
    later = [now_s - 4 for now_s in range(5, 200) if trimmer.tick(sizes[-1], now_s)]
    assert later == list(FOLLOW_UPS_S)


def test_steady_data_is_never_trimmed():
    trimmer = Trimmer()
    assert not any(trimmer.tick(TRIM_BYTES + now_s % 2 * (MIN_BYTES - 1), now_s) for now_s in range(100))
