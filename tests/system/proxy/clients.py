"""The concurrent clients of one seed, each in a thread."""

import itertools
import math
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, contextmanager

from tests.server.resp.test_differential import CLEAR, DUMP
from tests.system.proxy.history import TIMEOUT_S, Connection, Step
from tests.system.proxy.workload import JOURNAL, POPS, Workload, databases_of
from tests.waiting import wait_until

WORKERS, CONSUMERS = 3, 2


def link_of(conn):
    """The two addresses of the proxy's connection to the leader for this client. A failover changes them."""
    addresses = re.findall(rb"addr=\S+", reply := conn("CLIENT", "INFO"))
    assert addresses, f"{conn.history.name} got {reply} for CLIENT INFO"
    return addresses


def tag_of(step):
    """What a step appends to the journal, if anything."""
    writes = [request for request in step.requests if request[-1].endswith(b",")]
    return next((request[-1] for request in writes if request[-2].startswith(b"journal@")), None)


def has_run(step, journal):
    return tag_of(step) in journal


def rank_steps(histories, journal):
    """Note the order that the journal proves. An unread step took effect before the replies to all later ones."""
    steps = [step for history in histories for step in history.steps if tag_of(step) and has_run(step, journal)]
    steps.sort(key=lambda step: journal.index(tag_of(step)))
    deadline_s = math.inf
    for rank, step in reversed(list(enumerate(steps, 1))):
        step.rank, deadline_s = rank, min(deadline_s, step.answered_s)
        if step.replies is None:
            step.answered_s = deadline_s


class Clients(ExitStack):
    def __init__(self, proxied, seed):
        super().__init__()
        self.histories = []
        self._port, self._token, self._seed = proxied.port, proxied.cluster.token, seed
        self._cluster = proxied.cluster
        self._ending, self._tasks, self._pipelines = threading.Event(), [], 0
        self._interrupted = []
        """The histories of the clients that have left during a failover."""
        self._workload = Workload(seed, "main")
        self._main = self._connect("main", 2)
        self._latecomer = self._connect("latecomer", 2)
        assert self._main.ask(CLEAR.requests) == [(b"+", b"OK")] * 2
        self._calm_s, self._first_link = time.monotonic(), link_of(self._main)
        """No failover had begun at this time."""

    @contextmanager
    def running(self):
        """The clients work during the block. Afterwards their histories are complete, and end with all data."""
        listener = self._connect("listener", 2 + self._seed % 2)
        listener.run([Step.parse("PSUBSCRIBE n*")])
        with self._watching(), ThreadPoolExecutor(WORKERS + CONSUMERS + 3) as pool:
            others = [pool.submit(self._work, number) for number in range(WORKERS)]
            others += map(pool.submit, [self._produce, self._subscribe, self._send_and_close])
            consumers = [pool.submit(self._consume, number) for number in range(CONSUMERS)]
            self._tasks = others + consumers
            try:
                yield
            finally:
                self._ending.set()
                wait(others)
                self._wake(consumers)
        self._raise_failures()
        for conn in listener, self._latecomer:
            conn.run([Step.parse("PUNSUBSCRIBE")])
        self._read_all_data()
        for history in self.histories:
            for step in history.steps:
                step.follows_failover = step.answered_s > self._calm_s

    def wait_for_pipelines(self, count):
        """Wait until the workers have got the replies to so many more pipelines."""
        goal = self._pipelines + count
        wait_until(lambda: self._raise_failures() or self._pipelines >= goal, "the workers go on", TIMEOUT_S)
        now_s = time.monotonic()
        if link_of(self._main) == self._first_link:
            self._calm_s = now_s

    @contextmanager
    def _watching(self):
        """Some clients watch a key during the block. The last two keys do not change."""
        keys = "counter@", "transient@", "constant@", "absent@"
        self._main.run([self._workload.step("SET constant@ 1")])
        watchers = [self._connect(f"watcher{number}", 2) for number in range(len(keys))]
        for conn, key in zip(watchers, keys, strict=True):
            conn.run([self._workload.step(f"WATCH {key}")])
        yield
        for conn in watchers:
            conn.run([self._workload.step(f"MULTI; {JOURNAL}; EXEC")])

    def wait_for_next_leader(self):
        """Subscribe during the outage, and then wait for a write."""
        self._latecomer.run([Step.parse("PSUBSCRIBE n*")])
        self._main.run([self._workload.step(JOURNAL)])

    def _raise_failures(self):
        for task in self._tasks:
            if task.done():
                task.result()

    def _connect(self, name, protocol):
        conn = self.enter_context(closing(Connection(self._port, name, protocol, self._token)))
        self.histories.append(conn.history)
        return conn

    def _turns(self, workload, longest_pause_s):
        for turn in itertools.count():
            if self._ending.wait(workload.rng.uniform(0, longest_pause_s)):
                return
            yield turn

    def _work(self, number):
        """The first worker is also a subscriber, which RESP3 allows."""
        workload = Workload(self._seed, f"worker{number}", databases_of(number))
        conn = self._connect(f"worker{number}", workload.rng.choice([2, 3]) if number else 3)
        if number == 0:
            conn.run([Step.parse("SUBSCRIBE news")])
        for _ in self._turns(workload, 0.02):
            for pipeline in workload.pipelines():
                conn.run(pipeline)
            self._pipelines += 1
        if number == 0:
            conn.run([Step.parse("UNSUBSCRIBE")])

    def _produce(self):
        workload, conn = Workload(self._seed, "producer"), self._connect("producer", 2)
        for _ in self._turns(workload, 0.1):
            conn.run(workload.producer_pipeline())

    def _consume(self, number):
        workload, conn = Workload(self._seed, f"consumer{number}"), self._connect(f"consumer{number}", 2 + number % 2)
        for _ in self._turns(workload, 0.02):
            conn.run([workload.step(*POPS, timeout=workload.rng.choice([0, 0, 0.05, 5]))])

    def _wake(self, consumers):
        pushes = "MULTI; RPUSH jobs@ {tag}a; RPUSH mails@ {tag}b; ZADD due@ 0 {tag}; EXEC"
        for attempt in itertools.count():
            if not wait(consumers, 0.01 * 2**attempt).not_done:
                return
            self._main.run([self._workload.step(pushes)])

    def _subscribe(self):
        workload = Workload(self._seed, "subscriber")
        for turn in self._turns(workload, 0.02):
            with closing(self._connect(f"subscriber{turn}", workload.rng.choice([2, 3]))) as conn:
                self._ending.wait(workload.rng.uniform(0, 0.2))
                conn.run([first := workload.step("SUBSCRIBE news", "SUBSCRIBE notes", "PSUBSCRIBE n*")])
                self._ending.wait(workload.rng.uniform(0, 0.2))
                conn.run([Step([[first.name.replace(b"SUB", b"UNSUB")]])])

    def _send_and_close(self):
        workload, witness = Workload(self._seed, "leaver"), self._connect("witness", 2)
        for turn in self._turns(workload, 0.1):
            link = link_of(witness)
            with closing(self._connect(f"leaver{turn}", 2)) as conn:
                self._ending.wait(workload.rng.uniform(0, 0.05))
                conn.start(workload.unread_pipeline())
                _, port = conn.socket.getsockname()
            self._wait_for_effects(conn.history, port, witness, link)

    def _wait_for_effects(self, history, port, witness, link):
        """All that a client has sent before its close must run, unless an outage intervenes."""

        def is_complete():
            return has_run(history.steps[-1], witness("GET", f"journal@{self._seed}"))

        def is_interrupted():
            """On a busy machine, a leader can lose its quorum for a moment. That cuts only the links that write."""
            return link_of(witness) != link or f":{port}: it has ended its input during" in self._cluster.proxy_log(20)

        wait_until(lambda: is_complete() or is_interrupted(), f"all commands of {history.name} run")
        if is_complete():
            for step in history.steps:
                step.answered_s = time.monotonic()
        else:
            self._interrupted.append(history)

    def _read_all_data(self):
        for database in [each for worker in range(WORKERS) for each in databases_of(worker)]:
            self._main.run([Step([[b"SELECT", database]]), listing := Step.parse("KEYS *")])
            keys = [key[1:] for _, key in listing.replies[0][1]]
            self._main.run([Step([[name, key, *rest]]) for key in keys for name, *rest in map(bytes.split, DUMP)])
        audit = self._workload.audit()
        self._main.run([Step.parse("SELECT 0"), self._workload.step("MGET large@ transient@"), audit])
        _, [(_, [(_, journal), *_]), *_] = audit.replies[-1]
        for history in self._interrupted:
            history.steps = list(itertools.takewhile(lambda step: has_run(step, journal), history.steps))
        rank_steps(self.histories, journal)
