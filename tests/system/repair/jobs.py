"""A job queue on the Redis port that runs through a schedule, and the check that it loses no acknowledged job."""

import itertools
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.system.repair.machines import Site
from tests.waiting import wait_until

REDIS_PORT = 6400
PAUSE_S = 0.12
PROMPT, BACKLOG = "jobs/prompt", "jobs/backlog"


class Jobs:
    """A producer and a worker. Half of the jobs find the worker waiting; the others stay queued until the check."""

    def __init__(self, site: Site, token: str, certificates: Callable[[], str]) -> None:
        self.site, self.token, self.certificates = site, token, certificates
        self.acknowledged: dict[bytes, str] = {}
        """The cluster that has acknowledged each job."""
        self.delivered: Counter[bytes] = Counter()
        self.excused: set[bytes] = set()
        self._numbers = itertools.count()
        self._queues = [PROMPT]
        self._errors: list[BaseException] = []
        self._ended = threading.Event()
        self._threads = [
            threading.Thread(target=self._run, args=(step,), daemon=True) for step in (self._push, self._pop)
        ]
        for thread in self._threads:
            thread.start()

    def _run(self, step: Callable[[redis.Redis, str], None]) -> None:
        """Repeat a step on a node that takes writes, and look for one again after any error."""
        try:
            while not self._ended.wait(PAUSE_S):
                for machine in self.site.with_nodes():
                    if (status := machine.status()).get("writable"):
                        with suppress(redis.RedisError), self._connect(machine.address) as client:
                            while not self._ended.is_set():
                                step(client, status["cluster_id"])
        except BaseException as error:
            self._errors.append(error)

    def _connect(self, address: str) -> redis.Redis:
        return redis.Redis(
            address,
            REDIS_PORT,
            password=self.token,
            ssl=True,
            ssl_ca_data=self.certificates(),
            socket_timeout=8,
            socket_connect_timeout=2,
            retry=Retry(NoBackoff(), 0),
        )

    def _push(self, client: redis.Redis, cluster: str) -> None:
        number = next(self._numbers)
        client.rpush(BACKLOG if number % 2 else PROMPT, job := b"%d" % number)
        self.acknowledged[job] = cluster
        self._ended.wait(PAUSE_S)

    def _pop(self, client: redis.Redis, cluster: str) -> None:
        if popped := client.blpop(self._queues, timeout=1):
            self.delivered[popped[1]] += 1

    def _wait(self, condition: Callable[[], object], what: str) -> None:
        wait_until(lambda: self._errors or condition(), what, 60)
        assert not self._errors, self._errors

    def wait_for_a_job(self) -> bytes:
        """Wait until a further job is acknowledged, and return it."""
        before = len(self.acknowledged)
        self._wait(lambda: len(self.acknowledged) > before, "jobs flow")
        return [*self.acknowledged][-1]

    def check(self, safe: set[bytes], *, may_have_lost: bool) -> None:
        """Every acknowledged job is delivered. If a command has said that some may be lost, those in `safe` are."""
        cluster = self.acknowledged[self.wait_for_a_job()]
        acknowledged = dict(self.acknowledged)
        if may_have_lost:
            self.excused |= {job for job, each in acknowledged.items() if each != cluster and job not in safe}

        def missing() -> set[bytes]:
            return acknowledged.keys() - self.excused - {*self.delivered}

        self._queues = [PROMPT, BACKLOG]
        try:
            self._wait(lambda: not missing(), "all jobs are delivered")
        except AssertionError as error:
            raise AssertionError(f"acknowledged and lost: jobs {sorted(missing())}") from error
        self._queues = [PROMPT]

    def finish(self) -> str:
        """Stop, and return a summary."""
        self._ended.set()
        for thread in self._threads:
            thread.join()
        assert not self._errors, self._errors
        lost, repeated = self.excused - self.delivered.keys(), self.delivered.total() - len(self.delivered)
        return f"{len(self.acknowledged)} jobs, {len(lost)} lost as announced, {repeated} repeated"
