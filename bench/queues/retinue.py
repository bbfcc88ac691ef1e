"""Retinue in the job benchmark: three homes made by `init` and `join`, with TLS and tokens, behind a proxy."""

import json
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Protocol

import redis

from bench.queues.faults import TIMEOUT_S, UNANSWERED_S, Store, require
from bench.systems.contract import HOST
from bench.systems.proxy_process import Proxy, own_environment, running_proxy
from retinue import __version__, tokens
from retinue.client.blocking import call
from retinue.client.cluster_url import ClusterUrl
from retinue.errors import ClusterError
from retinue.plumbing import processes
from retinue.plumbing.ports import free_ports
from retinue.plumbing.tls.identity import ca_hash

SAVE_S = 0.1
"""The time that followers get to read what a leader has sent, before its death resets their connections."""


class RetinueStore(Store, Protocol):
    """A store whose settings can be changed."""

    def restart_with(self, settings: dict[str, int]) -> None:
        """Change settings, and restart one node after another."""

    def are_jobs_paused(self) -> bool:
        """Whether the leader hands out no jobs."""


class _Machine:
    """A home, and its node in the foreground."""

    def __init__(self, home: Path, keeper: processes.Keeper, *subcommand: str) -> None:
        (port,) = free_ports(1)
        self.home, self.url, self._keeper = home, f"https://{HOST}:{port}", keeper
        self._spawn(*subcommand, "--name", home.name, "--address", HOST, "--port", str(port), "--foreground")

    def _spawn(self, *words: str) -> None:
        command = [*processes.RETINUE, *words, "--home", str(self.home)]
        self.process = processes.spawn(command, own_environment(), self.home.with_suffix(".log"))
        self._keeper.keep(self.process)

    def start(self) -> None:
        self._spawn("serve")

    def kill(self) -> None:
        processes.send([self.process], signal.SIGKILL)
        processes.wait([self.process], TIMEOUT_S)
        self._keeper.release(self.process)

    def invite(self, *options: str) -> str:
        command = [*processes.RETINUE, "invite", *options, "--json", "--home", str(self.home)]
        done = subprocess.run(command, env=own_environment(), capture_output=True, text=True, check=False)
        if done.returncode:
            raise ClusterError(f"retinue invite failed: {done.stderr.strip()}")
        return str(json.loads(done.stdout)["ticket"])

    def request(self, method: str, path: str, body: object = None) -> dict[str, Any]:
        token = tokens.operator_token(tokens.read_secret(self.home / "secret"))
        return call(self.url, method, path, body, token=token, ca=self.home / "ca.pem").checked().json_object

    def status(self) -> dict[str, Any]:
        """What the node reports; nothing before it has a home."""
        if not processes.alive(self.process):
            raise RuntimeError(f"{self.home.name} has ended: {self.home.with_suffix('.log').read_text()[-1000:]}")
        return self.request("GET", "/status") if (self.home / "node.json").exists() else {}


class _Retinue:
    configuration = f"retinue {__version__} as made by init and join, through a proxy"
    proxy: Proxy

    def __init__(self, folder: Path, keeper: processes.Keeper) -> None:
        self.celery_settings: Mapping[str, object] = {}
        self._folder, self._keeper = folder, keeper
        self._leader = first = _Machine(folder / "node1", keeper, "init")
        self._machines, self._count = [first], 1
        require(lambda: first.status().get("writable"), "retinue init")
        ticket = first.invite("--uses", "2")
        self._machines += [self._join(ticket), self._join(ticket)]
        require(self._is_healthy, "retinue join")
        self._token = self._new_token("write")
        ca = ca_hash((first.home / "ca.pem").read_text())
        urls = tuple(each.url for each in self._machines)
        self.url_for_proxy = ClusterUrl(urls, self._new_token("read"), (ca,)).with_token()

    def restart_with(self, settings: dict[str, int]) -> None:
        for machine in self._machines:
            machine.kill()
            file = machine.home / "retinue.toml"
            kept = [line for line in file.read_text().splitlines() if line.partition(" = ")[0] not in settings]
            file.write_text("\n".join([*kept, *(f"{name} = {value}" for name, value in settings.items()), ""]))
            machine.start()
            require(self._is_healthy, "The restart with new settings")

    def are_jobs_paused(self) -> bool:
        return any(each.status()["jobs_paused"] for each in self._machines)

    def url(self, database: int) -> str:
        return self.proxy.url(self._token, database)

    def connect(self, database: int) -> redis.Redis:
        return redis.Redis.from_url(self.url(database))

    def prepare(self) -> None:
        require(self._is_healthy, "The recovery of retinue")

    @contextmanager
    def kill(self) -> Iterator[None]:
        with self._failover() as old:
            old.kill()
            yield
        old.start()
        require(self._is_healthy, "The restart of a node")

    @contextmanager
    def lose_replies(self) -> Iterator[None]:
        with self._failover() as old:
            followers = [each.process for each in self._machines if each is not old]
            processes.send(followers, signal.SIGSTOP)
            time.sleep(UNANSWERED_S)
            old.process.suspend()
            processes.send(followers, signal.SIGCONT)
            time.sleep(SAVE_S)
            old.kill()
            yield
        old.start()
        require(self._is_healthy, "The restart of a node")

    @contextmanager
    def pause(self) -> Iterator[None]:
        with self._failover() as old:
            old.process.suspend()
            yield
        old.process.resume()
        require(self._is_healthy, "The return of a paused node")

    @contextmanager
    def partition(self) -> Iterator[None]:
        with self._failover() as old:
            others = [each["name"] for each in self._members if each["url"] != old.url]
            old.request("PATCH", "/config", {"cut": others})
            yield
        old.request("PATCH", "/config", {"cut": []})
        require(self._is_healthy, "The end of a partition")

    @contextmanager
    def transfer(self) -> Iterator[None]:
        with self._failover() as old:
            self._machines[self._machines.index(old) - 1].request("POST", "/promote", {})
            yield
        require(self._is_healthy, "A transfer")

    @contextmanager
    def replace(self) -> Iterator[None]:
        with self._failover() as old:
            old.kill()
            yield
        self._machines[self._machines.index(old)] = self._join(self._leader.invite("--replace", old.home.name))
        require(self._is_healthy, "The replacement of a member")

    def _join(self, ticket: str) -> _Machine:
        self._count += 1
        return _Machine(self._folder / f"node{self._count}", self._keeper, "join", ticket)

    def _new_token(self, role: str) -> str:
        return str(self._leader.request("POST", "/tokens", {"role": role, "name": role})["token"])

    @contextmanager
    def _failover(self) -> Iterator[_Machine]:
        """Give the leader to the block, and then wait until another node leads."""
        old = self._leader
        yield old
        require(lambda: self._find_leader([each for each in self._machines if each is not old]), "A failover")

    def _find_leader(self, machines: list[_Machine]) -> bool:
        """Note the one that takes writes, and return whether there is one."""
        leader = next((each for each in machines if each.status().get("writable")), None)
        self._leader = leader or self._leader
        return leader is not None

    def _is_healthy(self) -> bool:
        """Whether all nodes vote and follow one leader, so that any of them may fail."""
        if not self._find_leader(self._machines):
            return False
        leader = self._leader.status()
        self._members: list[dict[str, Any]] = leader["members"]
        wanted = {"epoch": leader["epoch"], "voter": True, "caught_up": True}
        spare = leader["failures_survivable"]
        return spare["writes_now"] == spare["elections_now"] == 1 and all(
            wanted.items() <= each.status().items() for each in self._machines
        )


@contextmanager
def retinue(folder: Path, **settings: int) -> Iterator[RetinueStore]:
    """Three nodes with these settings, and a proxy whose own token may only read, until the block ends."""
    with ExitStack() as stack:
        keeper = processes.Keeper(None)
        stack.callback(keeper.end)
        store = _Retinue(folder, keeper)
        if settings:
            store.restart_with(settings)
        store.proxy = stack.enter_context(running_proxy(store.url_for_proxy, folder / "proxy.log"))
        yield store
