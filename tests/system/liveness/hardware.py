"""Links that are slow or lose packets, and disks that are slow."""

import math
import subprocess
from collections.abc import Mapping
from typing import NamedTuple

from tests.system.repair.machines import Machine, Site

SLOW_SYNC = """
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static long sync_slowly(long call, int descriptor) {
    char path[4096];
    int ms = 0;
    snprintf(path, sizeof path, "%s/sync-ms", getenv("HOME"));
    FILE *file = fopen(path, "re");
    if (file) {
        if (fscanf(file, "%d", &ms) == 1 && ms) usleep(1000 * ms);
        fclose(file);
    }
    return syscall(call, descriptor);
}

int fsync(int descriptor) { return sync_slowly(SYS_fsync, descriptor); }
int fdatasync(int descriptor) { return sync_slowly(SYS_fdatasync, descriptor); }
"""


class Link(NamedTuple):
    """One direction between two machines."""

    loss: float = 0
    mbit: float = math.inf

    def worsened(self, other: Link) -> Link:
        return Link(max(self.loss, other.loss), min(self.mbit, other.mbit))


def shape(receiver: Machine, links: Mapping[Machine, Link]) -> None:
    """Set the links from these senders. The switch drops and delays packets, so no sender gets an error."""
    port = f"dev to-{receiver.name}"
    lines = [f"qdisc replace {port} root handle 2: pfifo"]
    if links:
        lines += [f"qdisc replace {port} root handle 1: htb", *_queue(port, 0xFFF, "pfifo limit 0")]
    for sender, link in links.items():
        rule = f"filter add {port} parent 1: protocol ip"
        if link.loss:
            lines.append(f"{rule} prio 1 bpf bytecode '{_packets_of(sender, link.loss)}' flowid 1:fff")
        if link.mbit < math.inf:
            lines += _queue(port, sender.number, f"tbf rate {link.mbit}mbit burst 16k latency 200ms")
            lines.append(f"{rule} prio 2 bpf bytecode '{_packets_of(sender, 1)}' flowid 1:{sender.number:x}")
    subprocess.run(["tc", "-batch", "-"], input="\n".join(lines), text=True, check=True)


def _queue(port: str, number: int, discipline: str) -> list[str]:
    return [
        f"class add {port} parent 1: classid 1:{number:x} htb rate 10gbit burst 1m cburst 1m quantum 65536",
        f"qdisc add {port} parent 1:{number:x} {discipline}",
    ]


def _packets_of(sender: Machine, share: float) -> str:
    """A classic BPF program that matches a random share of a sender's packets. Not every kernel has netem."""
    program = [
        "48 0 0 11",  # Load the last byte of the sender's Ethernet address.
        f"21 0 3 {sender.number}",  # If it is another, go to the last line.
        "32 0 0 4294963256",  # Load a random number.
        f"37 1 0 {round(share * 0xFFFFFFFF)}",  # If it is greater, go to the last line.
        "6 0 0 4294967295",  # The packet matches.
        "6 0 0 0",
    ]
    return ",".join([str(len(program)), *program])


def install_disks(site: Site) -> None:
    """Let `set_sync_ms` take effect in all programs that start from now on."""
    library = site.folder / "slow_sync.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-o", library, "-"], input=SLOW_SYNC, text=True, check=True)
    site.variables["LD_PRELOAD"] = str(library)


def set_sync_ms(machine: Machine, ms: int) -> None:
    machine.home.with_name("sync-ms").write_text(str(ms))
