"""An application that keeps its token and its session through a schedule, and the checks of what it has seen."""

import itertools
import random
import threading
import time
from contextlib import closing, suppress

from retinue import Client
from retinue.core.origin import base_version
from retinue.errors import UNKNOWN, RetinueError
from retinue.lab.histories.checks import check_history
from retinue.lab.histories.history import Level, Operation, OperationKind, OperationOutcome
from retinue.plumbing.tls.identity import split_certificates
from tests.system.repair.machines import Site
from tests.waiting import wait_until

CLIENTS = 3
PAUSE_S = 0.12
OPERATIONS_PER_KEY = 60
"""Keeps the search for a linearization short."""


class Application:
    """Clients that write and read shared keys, and write a ledger of keys that are never overwritten.

    A recovery begins a new history, so the name of a shared key has the cluster that its client last saw.
    """

    def __init__(self, site: Site, token: str) -> None:
        self.site, self.token = site, token
        self.history: list[Operation] = []
        self.ledger: dict[str, tuple[str, int]] = {}
        """The cluster and the version of each acknowledged key."""
        self.excused: set[str] = set()
        self._certificates: dict[str, None] = {}
        self._errors: list[BaseException] = []
        self._ended = threading.Event()
        self._threads = [threading.Thread(target=self._run, args=(f"c{n}",), daemon=True) for n in range(CLIENTS)]
        for thread in self._threads:
            thread.start()

    def _configuration(self) -> tuple[tuple[str, ...], str]:
        """The addresses and CAs, which operators pass on to applications when commands tell them to."""
        machines = self.site.with_nodes()
        for machine in machines:
            with suppress(OSError):
                self._certificates |= dict.fromkeys(split_certificates((machine.home / "ca.pem").read_text()))
        return tuple(f"https://{each.address}:8000" for each in machines), "".join([*self._certificates])

    def certificates(self) -> str:
        """All CAs so far."""
        return self._configuration()[1]

    def _client(self, timeout_s: float) -> Client:
        urls, ca = self._configuration()
        return Client(urls, token=self.token, ca=ca, timeout_s=timeout_s)

    def _run(self, name: str) -> None:
        rng, numbers, session = random.Random(name), itertools.count(), None
        try:
            while not self._ended.wait(PAUSE_S):
                if not (configuration := self._configuration())[0]:
                    continue
                with closing(Client(configuration[0], token=self.token, ca=configuration[1], timeout_s=4)) as client:
                    session = client._router.seen = session or client._router.seen
                    while not self._ended.wait(PAUSE_S) and self._configuration() == configuration:
                        self._operate(client, name, f"{name}-{next(numbers)}", rng.random())
        except BaseException as error:
            self._errors.append(error)

    def _operate(self, client: Client, name: str, value: str, draw: float) -> None:
        cluster = client._router.seen.state.cluster
        is_ledger = draw < 0.3 or not cluster
        key = f"ledger/{value}" if is_ledger else f"{cluster}/{len(self.history) // OPERATIONS_PER_KEY}"
        is_write, invoked_ms = is_ledger or draw < 0.65, time.monotonic() * 1000
        outcome, found = OperationOutcome.OK, None
        try:
            found = client.put(key, value) if is_write else client.get(key, read="strong")
        except RetinueError as error:
            outcome = OperationOutcome.UNKNOWN if is_write and error.outcome == UNKNOWN else OperationOutcome.FAILED
        now = client._router.seen.state.cluster
        assert base_version(now) >= base_version(cluster), f"{name} went back from cluster {cluster} to {now}"
        if is_ledger:
            if outcome is OperationOutcome.OK:
                self.ledger[key] = now, found.version
            return
        if now != cluster:
            outcome, found = OperationOutcome.UNKNOWN if is_write else OperationOutcome.FAILED, None
        operation = Operation(
            client=name,
            kind=OperationKind.PUT if is_write else OperationKind.READ,
            key=key,
            invoked_ms=invoked_ms,
            completed_ms=None if outcome is OperationOutcome.UNKNOWN else time.monotonic() * 1000,
            outcome=outcome,
            value=value if is_write else None,
            observed=None if is_write or found is None else found.value,
            version=0 if found is None else found.version,
            level=Level.NONE if is_write else Level.STRONG,
        )
        self.history.append(operation)

    def wait_for_writes(self) -> None:
        """Wait until every client has had further writes acknowledged."""
        before = set(self.ledger)

        def writers() -> set[str]:
            return {key.partition("-")[0] for key in set(self.ledger) - before}

        wait_until(lambda: self._errors or len(writers()) == CLIENTS, "writes flow", 60)
        assert not self._errors, self._errors

    def check_ledger(self, safe: set[str], *, may_have_lost: bool) -> None:
        """No acknowledged key is missing. If a command has said that some may be, those in `safe` are still there."""
        acknowledged = dict(self.ledger)
        with closing(self._client(30)) as client:
            client.put("probe", 1)
            cluster = client._router.seen.state.cluster
            present = {item.key for item in client.scan("ledger/")}
        missing = acknowledged.keys() - present - self.excused
        if may_have_lost:
            self.excused |= {key for key in missing - safe if acknowledged[key][0] != cluster}
        assert not missing - self.excused, f"acknowledged and lost: {sorted(missing - self.excused)}"
        earlier = [version for each, version in acknowledged.values() if each != cluster]
        assert max(earlier, default=-1) < base_version(cluster), "a version was issued twice"

    def finish(self) -> None:
        self._ended.set()
        for thread in self._threads:
            thread.join()
        assert not self._errors, self._errors
        result = check_history(self.history)
        assert (result.linearizable, [*map(str, result.violations)]) == (True, []), result
