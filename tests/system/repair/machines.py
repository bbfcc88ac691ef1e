"""Machines with an address, a host name and a home each, on one switch, in the namespaces of a schedule."""

import itertools
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, NamedTuple

from retinue import tokens
from retinue.client.blocking import call
from retinue.errors import RetinueError
from tests.waiting import wait_until

NET = "198.19.0"
"""Machines are in the lower half. The application, at the switch, is in the upper one."""
COMMAND_TIMEOUT_S = 150
STARTED_S = time.monotonic()


def log(text: str) -> None:
    print(f"{time.monotonic() - STARTED_S:6.1f} {text}", flush=True)


def shell(line: str, *prefix: str) -> None:
    subprocess.run([*prefix, "sh", "-ec", line], check=True)


class Done(NamedTuple):
    code: int
    out: str
    err: str


Interruption = Callable[[float], bool]
"""Gets the seconds since a command began, and returns whether to kill it now."""


class Machine:
    def __init__(self, site: Site, name: str) -> None:
        self.site, self.name, self.home = site, name, site.folder / name / "home"
        self.is_lost = self.is_cut_off = self.is_stale = False
        self.address = ""
        self.number = len(site.machines) + 1
        """The last byte of its Ethernet address."""
        self.home.parent.mkdir()
        self._holder = subprocess.Popen(
            ["unshare", "--net", "--uts", "sh", "-c", f"hostname {name} && echo && exec sleep infinity"],
            stdout=subprocess.PIPE,
        )
        self._holder.stdout.readline()
        self._enter = ("nsenter", f"--target={self._holder.pid}", "--net", "--uts")
        card = f"name eth0 address 02:00:00:00:01:{self.number:02x} netns {self._holder.pid}"
        shell(f"ip link add to-{name} up master lan type veth peer {card}")
        shell("ip link set lo up; ip link set eth0 up", *self._enter)
        self.take_address(site.new_address())

    def __repr__(self) -> str:
        return self.name

    @property
    def has_node(self) -> bool:
        return not self.is_lost and (self.home / "node.json").exists()

    def take_address(self, address: str) -> None:
        self.address = address
        self.site.first_at.setdefault(address, self)
        shell(
            f"ip address flush dev eth0; ip address add {address}/24 dev eth0; ip route add default via {NET}.254",
            *self._enter,
        )
        self.cut_off(self.is_cut_off)

    def cut_off(self, is_cut_off: bool) -> None:
        """Silently drop what this machine sends to the others. The application still reaches it."""
        self.is_cut_off = is_cut_off
        nowhere = f"ip neighbour replace {NET}.253 lladdr 02:00:00:00:00:01 dev eth0"
        line = f"{nowhere}; ip route replace {NET}.0/25 via {NET}.253" if is_cut_off else f"ip route flush {NET}.0/25"
        shell(line, *self._enter)

    def pids(self) -> list[int]:
        own, found = Path(f"/proc/{self._holder.pid}/ns/net").readlink(), []
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if (process / "ns/net").readlink() == own and int(process.name) != self._holder.pid:
                    found.append(int(process.name))
        return found

    def signal(self, number: int) -> None:
        for pid in self.pids():
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def kill(self) -> None:
        wait_until(lambda: self.signal(signal.SIGKILL) or not self.pids(), f"the end of {self.name}'s processes")

    def switch(self, *, on: bool) -> None:
        self.is_lost = not on
        shell(f"ip link set to-{self.name} {'up' if on else 'down'}")
        self.kill()

    @contextmanager
    def _frozen(self):
        self.signal(signal.SIGSTOP)
        time.sleep(0.05)
        yield
        self.signal(signal.SIGCONT)

    def copy_disk(self, target: Path) -> Path:
        """Take a snapshot of the running machine's home, as it would be found at the next boot."""
        with self._frozen():
            shutil.copytree(self.home, target, ignore=shutil.ignore_patterns("pid", "*-shm"))
        return target

    def spawn(self, words: list[str], out: IO[str], err: IO[str], **variables: str) -> subprocess.Popen[bytes]:
        """Start `python -m WORDS`, with the site's release of retinue."""
        variables |= {"PATH": os.environ["PATH"], "HOME": str(self.home.parent), "RETINUE_HOME": str(self.home)}
        paths = self.site.source or os.environ.get("PYTHONPATH"), str(Path(__file__).parents[3])
        variables |= {"PYTHONPATH": os.pathsep.join(filter(None, paths)), **self.site.variables}
        command = [*self._enter, sys.executable, "-Pm", *words]
        return subprocess.Popen(
            command, env=variables, cwd=self.home.parent, stdin=subprocess.DEVNULL, stdout=out, stderr=err
        )

    def run(self, line: str, interruption: Interruption | None = None) -> Done:
        """Run a command line of `retinue`, as it was printed."""
        program, *words = shlex.split(line)
        assert program == "retinue", line
        files = [self.site.folder / name for name in ("out", "err")]
        with files[0].open("w") as out, files[1].open("w") as err:
            process = self.spawn([program, *words], out, err)
        began_s = time.monotonic()
        while process.poll() is None:
            taken_s = time.monotonic() - began_s
            assert taken_s < COMMAND_TIMEOUT_S, f"{self.name}$ {line} does not end: {files[1].read_text()}"
            if interruption is not None and interruption(taken_s):
                process.kill()
                process.wait()
            time.sleep(0.003 if interruption else 0.02)
        done = Done(process.returncode, *(file.read_text() for file in files))
        said = "" if "--json" in words else " ".join(f"{done.err} {done.out}".split())
        log(f"  {self.name}$ {line[:45]} -> {done.code} {said[-700:]}")
        assert "This is a bug" not in done.err, done.err
        return done

    def must(self, line: str) -> str:
        done = self.run(line)
        assert done.code == 0, f"{self.name}$ {line}: {done.err}"
        return done.out

    def request(
        self, method: str, path: str, body: object = None, headers: dict | None = None, *, timeout_s: float = 2
    ) -> dict:
        """Send one request from the switch, as the operator."""
        token = tokens.operator_token(tokens.read_secret(self.home / "secret"))
        url, ca = f"https://{self.address}:8000", self.home / "ca.pem"
        return call(url, method, path, body, headers, token=token, ca=ca, timeout_s=timeout_s).checked().json_object

    def status(self) -> dict:
        """What the node reports; empty if it does not respond."""
        with suppress(RetinueError):
            return self.request("GET", "/status")
        return {}

    def edit_identity(self, **fields: str) -> None:
        file = self.home / "node.json"
        file.write_text(json.dumps(json.loads(file.read_text()) | fields))


class Site:
    """All machines, with as many spare ones as are asked for. `source` is the directory of another release."""

    def __init__(self, folder: Path, source: str = "") -> None:
        self.folder, self.source = folder, source
        self.variables: dict[str, str] = {}
        """Further environment variables of all programs."""
        self.machines: dict[str, Machine] = {}
        self.first_at: dict[str, Machine] = {}
        """The machine that first had each address."""
        self._hosts = itertools.count(1)
        shell("ip link set lo up; ip link add lan up address 02:00:00:00:00:fe type bridge")
        shell(f"ip address add {NET}.254/24 dev lan")

    def new_address(self) -> str:
        return f"{NET}.{next(self._hosts)}"

    def spare(self, name: str = "") -> Machine:
        name = name or f"m{len(self.machines) + 1}"
        self.machines[name] = Machine(self, name)
        return self.machines[name]

    def with_nodes(self) -> list[Machine]:
        return [each for each in list(self.machines.values()) if each.has_node]

    def leader(self) -> Machine:
        """Wait for a machine whose node takes writes."""
        found = []

        def look() -> list[Machine]:
            found[:] = [each for each in self.with_nodes() if each.status().get("writable")]
            return found

        wait_until(look, "a leader", 60, poll_s=0.1)
        return found[0]
