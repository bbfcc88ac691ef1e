"""Seeded random pipelines for concurrent clients.

All clients share a few keys. Many steps append to the key `journal` or read all shared keys, so that the search soon
notices a wrong order. Each worker also has two databases of its own, for the commands that depend on a whole database
or on the clock.
"""

import itertools
import random

from tests.server.resp.sequences import CLOCK_READS, RELAY, TYPES, WHOLE_KEYSPACE, Commands, Scripts
from tests.system.proxy.history import Step

NOT_SHARED = {
    *(*WHOLE_KEYSPACE, "dbsize", "randomkey", "select", "move", "copy", "object", "memory", "xread"),
    *(*map(bytes.decode, CLOCK_READS), "expire", "pexpire", "expireat", "pexpireat", "persist", "getex"),
    *("incrbyfloat", "hincrbyfloat", "blpop", "brpop", "blmpop", "blmove", "brpoplpush"),
    *("bzpopmin", "bzpopmax", "bzmpop"),
}

# The seed is added after each @. {tag} is unique, and {queue} is one of two lists.
JOURNAL = "APPEND journal@ {tag},"
PUSHES = ("RPUSH {queue} {tag}", "RPUSH {queue} {tag}a {tag}b", "ZADD due@ {number} {tag}")
PUBLISHES = ("PUBLISH news {tag}", "PUBLISH notes {tag}")
WRITES = (*PUSHES, *PUBLISHES, "INCR counter@", "SET lock@ {tag} NX", "GETDEL lock@", "LPOP {queue}")
READS = ("GET counter@", "STRLEN journal@", "MGET lock@ counter@", "LLEN {queue}", "ZCARD due@")
POPS = (
    *("BLPOP {queue} {timeout}", "BRPOP jobs@ mails@ {timeout}", "BLMPOP {timeout} 2 mails@ jobs@ LEFT COUNT 2"),
    *("BLMOVE jobs@ mails@ LEFT RIGHT {timeout}", "BZPOPMIN due@ {timeout}"),
)
IN_GROUP = (
    *("XADD tasks@ MAXLEN 9 0-* job {tag}", "XADD tasks@ 0-* job {tag}", "XDEL tasks@ 0-{number}"),
    *("XREADGROUP GROUP g {name} COUNT 1 STREAMS tasks@ >", "XREADGROUP GROUP g {name} STREAMS tasks@ 0"),
    *("XREADGROUP GROUP g {name} COUNT 2 BLOCK 10 STREAMS tasks@ >", "XAUTOCLAIM tasks@ g {name} 0 0 COUNT 2"),
    *("XACK tasks@ g 0-1 0-{number}", "XPENDING tasks@ g"),
)
AUDIT = "MGET journal@ counter@ lock@; LRANGE jobs@ 0 -1; LRANGE mails@ 0 -1; ZRANGE due@ 0 -1"
WHOLE_VALUE = {
    "string": "GET {}",
    "hash": "HGETALL {}",
    "set": "SMEMBERS {}",
    "zset": "ZRANGE {} 0 -1 WITHSCORES",
    "list": "LRANGE {} 0 -1",
    "stream": "XRANGE {} - +",
}
COUNTING = b"return {redis.call('incr', KEYS[1]), redis.call('append', KEYS[2], ARGV[1])}"


class LongRunCommands(Commands):
    """Commands for a run of any length."""

    def __init__(self, rng, type_):
        super().__init__(rng, type_)
        self._lifetimes_s = itertools.cycle(self._lifetimes_s)

    def score(self):
        """Sums and products of these stay short. The servers may print a long number with different digits."""
        return self.rng.choice(b"0 1 1 2 3 -1 2.5 -.25 +7 inf -inf x".split())


class OwnCommands(LongRunCommands):
    """Commands that stay within the databases of one client."""

    def __init__(self, rng, databases):
        super().__init__(rng, rng.choice(TYPES))
        self._databases = databases

    def request(self, without):
        return super().request(without | {"flushall"})

    def database(self):
        return self.rng.choice(self._databases if self.chance(0.9) else [b"16", b"x"])


class SharedCommands(LongRunCommands):
    """Commands on two shared keys."""

    def __init__(self, rng, seed):
        super().__init__(rng, TYPES[seed % len(TYPES)])
        self.names = [f"{self._type or 'string'}{number}@" for number in (1, 2)]
        self._seed = seed

    def request(self, without=NOT_SHARED):
        """Ranges of members are left out, because they are undefined unless all scores are equal."""
        while b"lex" in (request := super().request(without)):
            pass
        return request

    def key(self):
        return f"{self.rng.choice(self.names)}{self._seed}".encode()

    any_key = hash = set = zset = list = stream = key

    def lex(self):
        return b"lex"

    def _damaged(self, name, arguments):
        return arguments


def databases_of(worker):
    return [b"%d" % (2 * worker + offset) for offset in (1, 2)]


def transaction(requests, end=b"EXEC"):
    return Step([[b"MULTI"], *requests, [end]])


class Workload:
    """The steps of one client in one seed."""

    def __init__(self, seed, name, databases=()):
        self.rng = random.Random(f"{seed} {name}")
        self._seed, self._name, self._databases, self._numbers = seed, name, databases, itertools.count()
        self._own, self._shared = OwnCommands(self.rng, databases), SharedCommands(self.rng, seed)
        self._scripts, self._chance = Scripts(self._own), self._own.chance

    def step(self, *templates, timeout=0.01):
        """One of these templates, filled in."""
        number, queue = next(self._numbers), self.rng.choice(["jobs@", "mails@"])
        text = self.rng.choice(templates).format(
            tag=f"{self._name}.{number}", name=self._name, number=number, queue=queue, timeout=timeout
        )
        return Step.parse(text.replace("@", f"@{self._seed}"))

    def audit(self):
        """A transaction that reads all shared keys. Its first value is the journal."""
        reads = [read.format(name) for name in self._shared.names for read in WHOLE_VALUE.values()]
        return self.step(";".join(["MULTI", AUDIT, *reads, "EXEC"]))

    def unread_pipeline(self):
        """Each step leaves its tag in the journal, which shows whether it has run."""
        templates = [JOURNAL] * 5 + [f"MULTI; {JOURNAL}; {write}; EXEC" for write in (*PUSHES, *PUBLISHES)]
        return [self.step(*templates) for _ in range(self.rng.choice([1, 3, 12]))]

    def producer_pipeline(self):
        """Without the journal, these writes do not wait for the others, so a dying leader still replicates them."""
        return [self.step(*PUSHES, *PUSHES, *PUBLISHES, "LLEN {queue}") for _ in range(self.rng.randint(1, 4))]

    def pipelines(self):
        """A worker's next pipeline, at times cut in two, for example between `WATCH` and its transaction."""
        weights = {self._command: 12, self._transaction: 4, self._watch: 3, self._script: 2, self._in_own_database: 3}
        weights |= {self._pop: 1, self._in_group: 1, self._large_values: 1 if self._seed % 11 == 2 else 0}
        steps = []
        for part in self.rng.choices([*weights], [*weights.values()], k=self.rng.choice([1, 1, 2, 4, 8, 30])):
            steps += part()
            if self._chance(0.5):
                steps.append(self.step(JOURNAL) if self._chance(0.7) else self.audit())
        cut = self.rng.randrange(len(steps)) if self._chance(0.5) else 0
        return [part for part in (steps[:cut], steps[cut:]) if part]

    def _request(self):
        return self._shared.request() if self._chance(0.3) else self.step(*WRITES, *READS).requests[0]

    def _command(self):
        return [Step([self._request()])]

    def _pop(self):
        return [self.step(*POPS)]

    def _in_group(self):
        return [self.step("XGROUP CREATE tasks@ g 0 MKSTREAM"), *[self.step(*IN_GROUP) for _ in range(3)]]

    def _transaction(self):
        if self._chance(0.25):
            return [transaction([self.step(*READS).requests[0] for _ in range(3)])]
        if self._chance(0.1):
            return [self.step("MULTI; INCR transient@; DEL transient@; " + JOURNAL + "; EXEC")]
        requests = [self._request() for _ in range(self.rng.randrange(4))] + self.step(JOURNAL).requests
        return [transaction(requests, b"EXEC" if self._chance(0.95) else b"DISCARD")]

    def _watch(self):
        keys = self.rng.sample(["counter@", "lock@", "transient@", *self._shared.names], self.rng.randint(1, 2))
        between = self.step("UNWATCH", *READS) if self._chance(0.8) else Step([self._request()])
        return [self.step("WATCH " + " ".join(keys)), between, *self._transaction()]

    def _script(self):
        if self._chance(0.4):
            return [Step([[b"EVAL", COUNTING, *self.step("2 counter@ journal@ {tag},").requests[0]]])]
        if self._chance(0.4):
            return [Step([[self.rng.choice([b"EVAL", b"EVAL_RO"]), RELAY, b"0", *self.step(*READS).requests[0]]])]
        return [Step([[b"EVAL", RELAY, b"0", *self._shared.request()]])]

    def _large_values(self):
        """Reads of hundreds of KiB, each followed by a write that a repeated read would see."""
        steps = [self.step(f"SETRANGE large@ {self.rng.randrange(100_000, 600_000)} {{tag}}")]
        if self._chance(0.3):
            steps = [self.step("SET large@ {tag}")]
            steps[0].requests[0][-1] *= 30_000
        for _ in range(self.rng.randint(1, 3)):
            steps += [
                self.step("GET large@", "MULTI; GET large@; INCR counter@; EXEC"),
                self.step("APPEND large@ {tag}"),
            ]
        return steps

    def _in_own_database(self):
        steps = [Step([[b"SELECT", self.rng.choice(self._databases)]])]
        for _ in range(self.rng.randint(1, 8)):
            if self._chance(0.15):
                steps.append(transaction([self._own.request(WHOLE_KEYSPACE) for _ in range(self.rng.randrange(5))]))
            elif self._chance(0.2):
                requests = self._scripts.requests(has_one_call=False)
                # All clients share the cache of scripts, so each loads what it runs, and none flushes the cache.
                if len(requests) == 2 or requests[0][0] in (b"EVAL", b"EVAL_RO"):
                    steps += [Step([request]) for request in requests]
            else:
                steps.append(Step([self._own.request(set())]))
        return [*steps, Step.parse("SELECT 0")]
