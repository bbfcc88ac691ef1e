"""Two name servers at the switch, which know each machine as NAME.test. The system's resolver keeps its defaults."""

import math
import socket
import struct
import threading
import time
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from tests.system.repair.machines import NET, Machine, Site, shell

SERVERS = (f"{NET}.251", f"{NET}.252")
NEVER = math.inf
HEADER = struct.Struct("!6H")
TYPE_A, FOUND, NO_SUCH_NAME = 1, 0x8180, 0x8183

Delays = Mapping[tuple[str, Machine], float]
"""The seconds that a server takes to respond for the name of a machine."""


def host_name(machine: Machine) -> str:
    return f"{machine.name}.test"


class NameServers:
    def __init__(self, site: Site) -> None:
        self.site = site
        self.delays: Delays = {}
        self._told: dict[tuple[Machine, Machine], dict[int, str]] = defaultdict(dict)
        """For a machine that asks and one that is named, the address that each process was last given."""
        for address in SERVERS:
            shell(f"ip address add {address}/24 dev lan")
            server = socket.socket(type=socket.SOCK_DGRAM)
            server.bind((address, 53))
            threading.Thread(target=self._serve, args=(server, address), daemon=True).start()
        own, system = site.folder / "resolv.conf", Path("/etc/resolv.conf").resolve()
        own.write_text("".join(f"nameserver {address}\n" for address in SERVERS))
        if system.is_relative_to("/run"):  # systemd keeps it there, and the schedule has an empty /run.
            system.parent.mkdir(parents=True, exist_ok=True)
            system.touch()
        shell(f"mount --bind {own} {system}")

    def has_told(self, asker: Machine, named: Machine) -> bool:
        """Whether a process that still runs on the one machine has been given the present address of the other."""
        told = dict(self._told[asker, named])
        return any(address == named.address and Path(f"/proc/{pid}").exists() for pid, address in told.items())

    def _serve(self, server: socket.socket, address: str) -> None:
        while True:
            query, origin = server.recvfrom(512)
            name, question = _question(query)
            named = next((each for each in list(self.site.machines.values()) if host_name(each) == name), None)
            if (delay_s := self.delays.get((address, named), 0)) < NEVER:
                arguments = server, origin, query[:2], question, named, time.monotonic() + delay_s
                threading.Thread(target=self._respond, args=arguments, daemon=True).start()

    def _respond(
        self,
        server: socket.socket,
        origin: tuple[str, int],
        query_id: bytes,
        question: bytes,
        named: Machine | None,
        due_s: float,
    ) -> None:
        has_address = named and int.from_bytes(question[-4:-2]) == TYPE_A
        asker = next((each for each in list(self.site.machines.values()) if each.address == origin[0]), None)
        # This search takes seconds on a busy machine, so it runs during the delay.
        pid = has_address and asker and _process_with_port(asker, origin[1])
        time.sleep(max(0, due_s - time.monotonic()))
        record = b""
        if has_address:
            record = struct.pack("!3HIH", 0xC000 | HEADER.size, TYPE_A, 1, 60, 4) + socket.inet_aton(named.address)
            if pid and _has_port(pid, origin[1]):
                self._told[asker, named][pid] = named.address
        header = HEADER.pack(int.from_bytes(query_id), FOUND if named else NO_SUCH_NAME, 1, bool(record), 0, 0)
        server.sendto(header + question + record, origin)


def _question(query: bytes) -> tuple[str, bytes]:
    """The name that a query asks for, and its whole question."""
    labels, at = [], HEADER.size
    while length := query[at]:
        labels.append(query[at + 1 : at + 1 + length].decode())
        at += 1 + length
    return ".".join(labels), query[HEADER.size : at + 5]


def _process_with_port(machine: Machine, port: int) -> int | None:
    return next((pid for pid in machine.pids() if _has_port(pid, port)), None)


def _has_port(pid: int, port: int) -> bool:
    with suppress(OSError):
        rows = [line.split() for line in Path(f"/proc/{pid}/net/udp").read_text().splitlines()]
        sockets = {f"socket:[{row[9]}]" for row in rows if row[1].endswith(f":{port:04X}")}
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):
                if str(descriptor.readlink()) in sockets:
                    return True
    return False
