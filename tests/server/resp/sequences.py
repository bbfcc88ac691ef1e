"""Seeded random sequences of Redis commands and Lua scripts, valid and invalid, for `test_differential.py`.

No reply may depend on timing, except that of a command in `CLOCK_READS`: TTLs are long, and far from one another.
"""

import hashlib
import json
import random
import re
from collections.abc import Iterator
from functools import partial, partialmethod
from typing import NamedTuple

Request = list[bytes]

CONNECTIONS = 3
"""Only the last one is never left inside MULTI."""

FAR_S = 4_000_000_000
"""Absolute expiry times are later than this, relative ones end earlier."""

CLOCK_READS = {b"ttl", b"pttl", b"expiretime", b"pexpiretime"}


class Round(NamedTuple):
    """A pipeline on one connection."""

    connection: int
    requests: list[Request]
    pause_ms: int = 0
    """The time that must pass after its replies."""


EXPIRY = "EX <s>|PX <ms>|EXAT <at_s>|PXAT <at_ms>"
CONDITIONS = "[NX|XX|GT|LT] [NX|XX|GT|LT]"

# The arguments of each command. <name> calls that method of `Commands`; [a|b] is one of them, or nothing, at the
# end; (a|b) is one of them, in its place.
SYNTAX = {
    **dict.fromkeys(["get", "strlen", "type", "ttl", "pttl", "expiretime", "pexpiretime"], "<any_key>"),
    **dict.fromkeys(["getdel", "persist"], "<any_key>"),
    **dict.fromkeys(["mget", "exists", "touch", "del", "unlink"], "<any_key> [<any_key>] [<any_key>]"),
    **dict.fromkeys(["setnx", "getset", "append"], "<key> <value>"),
    **dict.fromkeys(["mset", "msetnx"], "<key> <value> [<key> <value>] [<key> <value>]"),
    **dict.fromkeys(["incr", "decr"], "<key>"),
    **dict.fromkeys(["incrby", "decrby"], "<key> <integer>"),
    **dict.fromkeys(["rename", "renamenx"], "<any_key> <key>"),
    **dict.fromkeys(["flushall", "flushdb"], "[SYNC|ASYNC]"),
    **dict.fromkeys(["dbsize", "randomkey"], ""),
    **dict.fromkeys(["object|encoding", "object|refcount", "object|idletime", "object|freq"], "<any_key>"),
    "memory|usage": "<any_key> [SAMPLES <offset>]",
    "set": f"<key> <value> [NX|XX|IFEQ <value>] [GET] [{EXPIRY}|KEEPTTL]",
    "setex": "<key> <s> <value>",
    "psetex": "<key> <ms> <value>",
    "getex": f"<any_key> [{EXPIRY}|PERSIST]",
    "getrange": "<any_key> <offset> <offset>",
    "setrange": "<key> <offset> <value>",
    "incrbyfloat": "<float_key> <fraction>",
    "delifeq": "<any_key> <value>",
    "copy": "<any_key> <key> [DB <database>] [REPLACE]",
    "move": "<any_key> <database>",
    "select": "<database>",
    "expire": f"<any_key> <s> {CONDITIONS}",
    "pexpire": f"<any_key> <ms> {CONDITIONS}",
    "expireat": f"<any_key> <at_s> {CONDITIONS}",
    "pexpireat": f"<any_key> <at_ms> {CONDITIONS}",
    "keys": "<pattern>",
    "scan": "<cursor> COUNT 1000 [MATCH <pattern>] [TYPE string|TYPE (hash|set|zset|list|stream)|COUNT 0|COUNT x]",
}

SCAN = "<cursor> COUNT 1000 [MATCH <pattern>] [NOVALUES|NOSCORES|COUNT 0]"
LIMIT, END, TRIM = "LIMIT <offset> <offset>", "(LEFT|RIGHT|LEFT|RIGHT|UP)", "(MAXLEN (|=) <count>|MINID (|=) <id>)"
ZSETS = "(1 <zset>|2 <zset> <zset>|2 <zset> <set>|3 <zset> <zset> <set>|<count> <zset>)"
WEIGHTED = f"{ZSETS} [WEIGHTS <score> <score>] [AGGREGATE (SUM|MIN|MAX|AVG)]"
ZADD = "<zset> (||||NX|XX) (||||GT|LT) (|CH) (INCR <score> <member>|<scores>|<scores>)"
RANGE = "(<zset> <offset> <offset>|<zset> <bound> <bound> BYSCORE|<lex> <lex_bound> <lex_bound> BYLEX)"

# No reply or change may be random: SPOP takes all or nothing, the members of <lex> have one score, ids are explicit.
COLLECTIONS = {
    "hash": {
        **dict.fromkeys(["hset", "hmset"], "<hash> <member> <value> [<member> <value>] [<member> <value>]"),
        **dict.fromkeys(["hget", "hexists", "hstrlen"], "<hash> <member>"),
        **dict.fromkeys(["hmget", "hdel"], "<hash> <member> [<member>] [<member>]"),
        **dict.fromkeys(["hgetall", "hlen", "hkeys", "hvals"], "<hash>"),
        "hsetnx": "<hash> <member> <value>",
        "hincrby": "<hash> <member> <integer>",
        "hincrbyfloat": "<hash> <float_key> <fraction>",
        "hrandfield": "<hash> (|<picks>|<picks> WITHVALUES)",
        "hscan": f"<hash> {SCAN}",
    },
    "set": {
        **dict.fromkeys(["sadd", "srem", "smismember"], "<set> <member> [<member>] [<member>] [<member>]"),
        **dict.fromkeys(["smembers", "scard"], "<set>"),
        **dict.fromkeys(["sunion", "sinter", "sdiff"], "<set> [<set>] [<set>]"),
        **dict.fromkeys(["sunionstore", "sinterstore", "sdiffstore"], "<set> <set> [<set>] [<set>]"),
        "sismember": "<set> <member>",
        "spop": "<set> (0|100|-1|x|1 1)",
        "srandmember": "<set> [<picks>]",
        "smove": "<set> <set> <member>",
        "sintercard": "(1 <set>|2 <set> <set>|<count> <set>) [LIMIT <count>]",
        "sscan": f"<set> {SCAN}",
    },
    "zset": {
        "zadd": f"(<lex> 0 <member> 0 <member>|{ZADD}|{ZADD})",
        **dict.fromkeys(["zrem", "zmscore"], "<zset> <member> [<member>]"),
        **dict.fromkeys(["zrank", "zrevrank"], "<zset> <member> [WITHSCORE]"),
        **dict.fromkeys(["zcount", "zremrangebyscore"], "<zset> <bound> <bound>"),
        **dict.fromkeys(["zlexcount", "zremrangebylex"], "<lex> <lex_bound> <lex_bound>"),
        **dict.fromkeys(["zrangebyscore", "zrevrangebyscore"], f"<zset> <bound> <bound> [WITHSCORES] [{LIMIT}]"),
        **dict.fromkeys(["zrangebylex", "zrevrangebylex"], f"<lex> <lex_bound> <lex_bound> [{LIMIT}]"),
        **dict.fromkeys(["zpopmin", "zpopmax"], "<zset> [<count>]"),
        **dict.fromkeys(["zunion", "zinter"], f"{WEIGHTED} [WITHSCORES]"),
        **dict.fromkeys(["zunionstore", "zinterstore"], f"<zset> {WEIGHTED}"),
        **dict.fromkeys(["bzpopmin", "bzpopmax"], "<zset> (|<zset>) <timeout>"),
        "bzmpop": "<timeout> (1 <zset>|2 <zset> <zset>|<count> <zset>) (MIN|MAX) [COUNT <count>]",
        "zincrby": "<zset> <score> <member>",
        "zscore": "<zset> <member>",
        "zcard": "<zset>",
        "zrange": f"{RANGE} [REV] [WITHSCORES] [{LIMIT}]",
        "zrevrange": "<zset> <offset> <offset> [WITHSCORES|WITHSCORES|REV|BYSCORE]",
        "zrangestore": f"<zset> {RANGE} [REV] [{LIMIT}]",
        "zremrangebyrank": "<zset> <offset> <offset>",
        "zmpop": "(1 <zset>|2 <zset> <zset>|<count> <zset>) (MIN|MAX) [COUNT <count>]",
        "zrandmember": "<zset> (|<picks>|<picks> WITHSCORES)",
        "zdiff": f"{ZSETS} [WITHSCORES]",
        "zdiffstore": f"<zset> {ZSETS}",
        "zintercard": f"{ZSETS} [LIMIT <count>]",
        "zscan": f"<zset> {SCAN}",
    },
    "list": {
        **dict.fromkeys(["lpush", "rpush", "lpushx", "rpushx"], "<list> <member> [<member>] [<member>] [<value>]"),
        **dict.fromkeys(["lpop", "rpop"], "<list> [<count>]"),
        **dict.fromkeys(["lrange", "ltrim"], "<list> <offset> <offset>"),
        "lrem": "<list> <offset> <member>",
        "lset": "<list> (-9|-2|-1|0|1|2|9|x) <member>",
        "lmpop": f"(1 <list>|2 <list> <list>|<count> <list>) {END} [COUNT <count>]",
        **dict.fromkeys(["blpop", "brpop"], "<list> (|<list>) <timeout>"),
        "blmpop": f"<timeout> (1 <list>|2 <list> <list>|<count> <list>) {END} [COUNT <count>]",
        "blmove": f"<list> <list> {END} {END} <timeout>",
        "brpoplpush": "<list> <list> <timeout>",
        "llen": "<list>",
        "lindex": "<list> <offset>",
        "linsert": "<list> (BEFORE|AFTER|BEFORE|AFTER|AT) <member> <member>",
        "lpos": "<list> <member> [RANK (-2|-1|2|<offset>)] [COUNT <count>] [MAXLEN <count>]",
        "lmove": f"<list> <list> {END} {END}",
        "rpoplpush": "<list> <list>",
    },
    "stream": {
        "xadd": f"<stream> (||||NOMKSTREAM) (||||{TRIM}) <new_id> <member> <value> [<member> <value>]",
        **dict.fromkeys(["xrange", "xrevrange"], "<stream> <id_bound> <id_bound> [COUNT <count>]"),
        "xlen": "<stream>",
        "xdel": "<stream> <id> [<id>]",
        "xtrim": f"<stream> {TRIM} (||||||LIMIT <count>|{TRIM})",
        "xread": "(|COUNT <count>) (||BLOCK 1) STREAMS (<stream> <after>|<stream> <stream> <after> <after>)",
    },
}

CURSOR = "<stream> <group> (0|0|$|-|+|<id>)"
ENTRIES_READ = "ENTRIESREAD (-2|-1|0|1|2|5|41|x)"  # Valkey's counters overflow.
CLAIM = "<stream> <group> <consumer> <idle>"
CLAIM_OPTIONS = "[IDLE <idle>|TIME (5|-1|x)] [RETRYCOUNT (-1|0|7|x)] [FORCE] [JUSTID] [LASTID <id>]"
READ_GROUP = "(|||COUNT <count>|COUNT 1|COUNT 1) (|||BLOCK 1) (||||||NOACK) STREAMS"
GROUPS = {
    **COLLECTIONS["stream"],
    "xread": "STREAMS <stream> (0|$|<id>)",
    "xgroup|create": f"{CURSOR} [MKSTREAM] [{ENTRIES_READ}]",
    "xgroup|setid": f"{CURSOR} [{ENTRIES_READ}|{ENTRIES_READ}|MKSTREAM]",
    "xgroup|destroy": "<stream> <group>",
    **dict.fromkeys(["xgroup|createconsumer", "xgroup|delconsumer"], "<stream> <group> <consumer>"),
    "xreadgroup": f"GROUP <group> <consumer> {READ_GROUP} (<stream> <new>|<stream> <stream> <new> <new>)",
    "xack": "<stream> <group> <id> [<id>] [<id>]",
    "xclaim": f"{CLAIM} <id> (|<id> <id>) {CLAIM_OPTIONS}",
    "xautoclaim": f"{CLAIM} (0|-|<id_bound>) [COUNT <count>] [JUSTID]",
    "xpending": "<stream> <group> (|(||IDLE <idle>) (-|<id_bound>) (+|<id_bound>) (9|<count>) (|<consumer>))",
    "xinfo|stream": "<stream> (|FULL|FULL COUNT <offset>|COUNT 1)",
    "xinfo|groups": "<stream>",
    "xinfo|consumers": "<stream> <group>",
}
GROUP_SEEDS = 1_000_000
"""The sequences from this seed on are about consumer groups."""

WEIGHTS = {"set": 12, "mset": 3, "get": 2, "flushall": 0.2, "flushdb": 0.5, "select": 3, "move": 2}
WEIGHTS |= {"hset": 4, "sadd": 8, "zadd": 14, "lpush": 4, "rpush": 4, "xadd": 4}
GROUP_WEIGHTS = {"xadd": 12, "xreadgroup": 6, "xgroup|create": 2, "xgroup|destroy": 0.3, "xinfo|groups": 2}
GROUP_WEIGHTS |= {"xdel": 2, "xack": 2, "xclaim": 3, "xautoclaim": 2, "xpending": 2}

TYPES = [None, *COLLECTIONS, "zset", None, "list"]

UNORDERED = {"hgetall", "hkeys", "hvals", "hscan", "smembers", "spop", "sunion", "sinter", "sdiff", "sscan", "zscan"}
RANDOM = {"hrandfield", "srandmember", "zrandmember"}

FLUSHES = {"flushall", "flushdb"}
"""retinue refuses these in transactions and scripts."""

WHOLE_KEYSPACE = {"keys", "scan", *FLUSHES}

NOT_COMPARABLE_IN_SCRIPTS = {"randomkey", "object", "memory", *WHOLE_KEYSPACE, *[name.decode() for name in CLOCK_READS]}
NOT_COMPARABLE_IN_SCRIPTS |= UNORDERED | RANDOM | {"xinfo", "xpending", "xreadgroup"}  # Lua reorders a map.

KEYS = [b"a", b"b", b"c", b"a:1", "k\u00e9y \U0001f511".encode(), b"[*]\0\r\n"]
ODD_KEYS = [b"", b"\xff", b"a\xff", b"k\xc3", b"k" * 1025, b"\x7fa", "\uffffpop receipts".encode()]
DATABASES = [b"0", b"1", b"15"]
INTEGERS = b"0 1 -1 7 41 -300 9223372036854775807 9223372036854775806 -9223372036854775808".split()
NO_INTEGERS = [b"", b"x", b"1.5", b"01", b"+1", b"-0", b" 1", b"1 ", b"1e3", b"9223372036854775808", b"1\0"]
TEXTS = [b"", b"v", b"hello", b"\0", b"\xff\xfe\r\n", "gr\u00fc\u00df".encode(), b'"quoted"', b'{"a":[1]}', b"null"]
PATTERNS = [*rb"* a* ? ?:? [ab] [^a] [a-c]* [c-a] *1 \[* *\** k??y* *[ [] [^] a\ **a** b".split(), b"k\xc3*"]
MEMBERS = [b"a", b"a", b"b", b"c", b"ab", b"1", b"", b"\xff\r\n"]
SCORES = b"0 1 1 2 3 -1 2.5 0.1 -.25 1e3 +7 inf -inf 1e-7 1e22 1798378968.769123 12345.1234567 9007199254740993".split()
NO_SCORES = [b"", b"x", b"nan", b" 1", b"1 ", b"1e", b"1_0", b"1e999", b"1e-999"]
NO_IDS = [b"", b"x", b"-", b"+", b"1-", b"-1", b"1-x", b"1-2-3", b"18446744073709551616", b"0-0", b"01-+1"]


class Commands:
    """Random data commands: mostly on collections of this type, if one is given."""

    def __init__(self, rng: random.Random, type_: str | None, *, has_groups: bool = False) -> None:
        self.rng = rng
        self.has_groups = has_groups
        self._type = type_
        self._time_ms = 1
        self.has_expired_keys = False
        """Until a server gets round to deleting such keys, DBSIZE counts them, and Valkey's MEMORY USAGE sees them."""
        self.has_past_times = False
        """Whether EXAT and the like may be in the past. On a watched key that is absent, the servers differ."""
        self._lifetimes_s = iter(rng.sample(range(1000, 10**8, 1000), 2000))

    def chance(self, probability: float) -> bool:
        return self.rng.random() < probability

    def request(self, without: set[str]) -> Request:
        """A command that is not one of these."""
        without = without | {"dbsize", "memory"} if self.has_expired_keys else without
        syntax, weights = SYNTAX, WEIGHTS
        if self.has_groups:
            syntax, weights = (GROUPS, GROUP_WEIGHTS) if self.chance(0.9) else (SYNTAX, WEIGHTS)
        elif self._type and self.chance(0.85):
            syntax = COLLECTIONS[self._type if self.chance(0.85) else self.rng.choice(list(COLLECTIONS))]
        names = [name for name in syntax if name.partition("|")[0] not in without]
        [name] = self.rng.choices(names, [weights.get(name, 1) for name in names])
        words = [self._spelled(word) for word in name.split("|")]
        return words + self._damaged(name, self._arguments(syntax[name]))

    def _arguments(self, syntax: str) -> Request:
        while "(" in syntax:
            syntax = re.sub(r"\(([^()]*)\)", lambda found: self.rng.choice(found[1].split("|")), syntax)
        required, *optional = syntax.split("[")
        chosen = [self.rng.choice(options.strip("] ").split("|")) for options in optional if self.chance(0.4)]
        if optional and self.chance(0.1):  # a repeated or conflicting option
            chosen.append(self.rng.choice(self.rng.choice(optional).strip("] ").split("|")))
        self.rng.shuffle(chosen)
        words = " ".join([required, *chosen]).replace("<scores>", "<score> <member> " * self.rng.randint(1, 4)).split()
        return [getattr(self, word[1:-1])() if word[0] == "<" else self._spelled(word) for word in words]

    def _spelled(self, word: str) -> bytes:
        return self.rng.choice([word.upper(), word.lower(), word.title()]).encode()

    def _damaged(self, name: str, arguments: Request) -> Request:
        if self.chance(0.03) and not name.endswith(("scan", "spop")):  # without a count, these are not comparable
            return arguments[:-1]
        return [*arguments, b"extra"] if self.chance(0.03) else arguments

    def key(self) -> bytes:
        if self.chance(0.1):
            return self.rng.choice(ODD_KEYS)
        return self._key_of(self._type) if self._type and self.chance(0.7) else self.rng.choice(KEYS)

    def _key_of(self, type_: str) -> bytes:
        """A key that is likely to have this type."""
        return self.key() if self.chance(0.08) else type_.encode() + self.rng.choice([b"1", b"1", b"2"])

    hash, set, zset, list, stream = map(partial(partialmethod, _key_of), COLLECTIONS)

    def lex(self) -> bytes:
        return b"lex" if self.chance(0.9) else b"float"

    def member(self) -> bytes:
        return self.rng.choice(MEMBERS)

    def count(self) -> bytes:
        return self.integer() if self.chance(0.15) else b"%d" % self.rng.randrange(5)

    def timeout(self) -> bytes:
        return self.rng.choice([b"-1", b"x", b"", b"inf", b"1e30"]) if self.chance(0.1) else b"0.002"

    def picks(self) -> bytes:
        return self.rng.choice(b"0 1 2 3 100 -1 -9 x 9223372036854775807 -9223372036854775808".split())

    def score(self) -> bytes:
        return self.rng.choice(NO_SCORES if self.chance(0.03) else SCORES)

    def bound(self) -> bytes:
        score = self.rng.choice([b"-inf", b"+inf", self.score(), self.rng.choice([*SCORES, *NO_SCORES])])
        return self.rng.choice([b"", b"", b"("]) + score

    def lex_bound(self) -> bytes:
        return self.rng.choice([b"-", b"+", *[start + self.member() for start in (b"(", b"[", b"(", b"[", b"")]])

    def id(self) -> bytes:
        if self.chance(0.08):
            return self.rng.choice(NO_IDS)
        return b"%d%b" % (self.rng.randint(self._time_ms // 2, self._time_ms), self.rng.choice([b"", b"-0", b"-1"]))

    def new_id(self) -> bytes:
        self._time_ms += self.rng.randrange(2)
        return self.id() if self.chance(0.1) else b"%d%b" % (self._time_ms, self.rng.choice([b"", b"-*", b"-*", b"-1"]))

    def id_bound(self) -> bytes:
        return self.rng.choice([b"-", b"+", self.id(), b"(" + self.id()])

    def after(self) -> bytes:
        return self.rng.choice([b"$", b"+", b"0", self.id(), self.id(), self.id(), self.id(), b">"])

    def group(self) -> bytes:
        return self.rng.choice([b"g", b"g", b"g", b"g", b"g", b"", b"g\xc3\xa9"])

    def consumer(self) -> bytes:
        return self.rng.choice([b"a", b"a", b"b", b"ab", b"", b"\xff\0"])

    def new(self) -> bytes:
        """What XREADGROUP reads: mostly new entries."""
        return b">" if self.chance(0.6) else self.rng.choice([b"0", b"0", self.after()])

    def idle(self) -> bytes:
        """An entry is idle for less than a test takes, or for one of these times."""
        return self.rng.choice([b"0", b"0", b"0", b"-1", b"500000", b"900000", b"x"])

    def any_key(self) -> bytes:
        """A key that gets no value, so it may be that of `float_key`."""
        return b"float" if self.chance(0.02) else self.key()

    def float_key(self) -> bytes:
        """Its values stay small, where decimal and binary sums are equal."""
        return b"float"

    def fraction(self) -> bytes:
        if self.chance(0.2):
            return self.rng.choice(
                [b"", b"x", b"nan", b"inf", b"-Infinity", b" 1", b"1 ", b"1e", b".", b"1_0", b"1e9999"]
            )
        return self.rng.choice(b"0 -0 1 -1 0.5 -.25 +2. 1.5e3 125E-3 007 3.000".split())

    def value(self) -> bytes:
        if self.chance(0.02):
            return self.rng.randbytes(self.rng.choice([100, 20_000]))
        return self.rng.choice(self.rng.choice([INTEGERS, INTEGERS[:3], NO_INTEGERS, TEXTS]))

    def integer(self) -> bytes:
        return self.rng.choice(NO_INTEGERS if self.chance(0.15) else INTEGERS)

    def offset(self) -> bytes:
        return self.integer() if self.chance(0.15) else b"%d" % self.rng.randrange(-7, 9)

    def database(self) -> bytes:
        return self.rng.choice(DATABASES if self.chance(0.8) else [b"-1", b"16", b"x", b"4294967296"])

    def pattern(self) -> bytes:
        return self.rng.choice(PATTERNS)

    def cursor(self) -> bytes:
        return self.rng.choice([b"x", b"1.5", b"18446744073709551616"]) if self.chance(0.1) else b"0"

    def _time(self, valid: int) -> bytes:
        if self.chance(0.85):
            return b"%d" % valid
        return self.rng.choice([b"0", b"-1", b"-9223372036854775808", *NO_INTEGERS[:4]])

    def s(self) -> bytes:
        return b"9223372036854775807" if self.chance(0.03) else self._time(next(self._lifetimes_s))

    def ms(self) -> bytes:
        return b"9223372036854775807" if self.chance(0.03) else self._time(next(self._lifetimes_s) * 1000)

    def at_s(self) -> bytes:
        if self.has_past_times and self.chance(0.2):
            return b"1000"
        return self._time(self.rng.choice([FAR_S + 1, FAR_S + 2, FAR_S + 3, 2**63 // 1000, 2**63 // 1000 + 1]))

    def at_ms(self) -> bytes:
        if self.has_past_times and self.chance(0.2):
            return b"1000"
        return self._time(FAR_S * 1000 + self.rng.choice([1000, 1499, 1500, 2000, 2**62]))


LUA_SCALARS = [
    *("nil", "true", "false", "0", "1", "-1", "3.99", "-3.99", "0.1", "1e15", "2^53", "1/3", "1e100"),
    *("KEYS[1]", "KEYS[9]", "ARGV[1]", "ARGV[2]", "#KEYS", "#ARGV"),
    *("''", "'text'", "'12'", "' 0x10 '", r"'a\0b\r\n'", r"'\255/\"'"),
]
# Each @ is another expression.
LUA_FORMS = [
    *("{}", "{@}", "{@,@}", "{@,@,@}", "{name=@}", "{ok=@}", "{err=@}"),
    *("redis.status_reply(@)", "redis.error_reply(@)"),
    *("{double=@}", "{map={k=@}}", "{set={k=@}}", "{big_number='123'}", "redis.sha1hex(ARGV[1])"),
    *("type(@)", "tonumber(@)", "select('#',@)", "@==@", "@and@or@", "@..'!'", "@+1"),
    *("{pcall(error,'x')}", "{pcall(error,{err='x'})}"),
]
LUA_ENCODINGS = ["cjson.encode(@)", "cjson.encode({@,@})", "cjson.decode(cjson.encode(@))"]
LUA_VERBATIM = "{verbatim_string={format='txt',string=@}}"
LUA_FAILURES = ["error('stop')", "error({err='MINE stop'})", "error()", "assert(false,'no')", "x=1", "local y=z", "if"]
RELAY = b"return redis.pcall(unpack(ARGV))"


def sha_of(source: bytes) -> bytes:
    return hashlib.sha1(source).hexdigest().encode()


def command_of(request: Request) -> bytes:
    """The name of the command whose reply a request gets: its own, or the one that `RELAY` calls."""
    if len(request) > 2 and (request[1] == RELAY or request[1].lower() == sha_of(RELAY)) and request[2].isdigit():
        request = request[3 + int(request[2]) :] or request
    return request[0].lower()


def lua_string(raw: bytes) -> str:
    return "'" + "".join([chr(byte) if bytes([byte]).isalnum() else f"\\{byte:03}" for byte in raw]) + "'"


class Scripts:
    """Random scripts, and the commands that run them."""

    def __init__(self, commands: Commands) -> None:
        self._commands = commands
        self._rng, self._chance = commands.rng, commands.chance
        self._shas = [b"0" * 40]

    def requests(self, *, has_one_call: bool) -> list[Request]:
        """A run of a script, or a SCRIPT command."""
        rng, commands = self._rng, self._commands
        if self._chance(0.1):
            sha = rng.choice(self._shas)
            words = [[b"EXISTS", sha, sha.upper(), b"x"], [b"FLUSH"], [b"FLUSH", b"async"], [b"FLUSH", b"x"], [b"KILL"]]
            return [[b"SCRIPT", *rng.choice(words)]]
        if has_one_call or self._chance(0.3):
            source, arguments = RELAY, commands.request(without=FLUSHES)
        else:
            source, arguments = self._source(), [commands.value() for _ in range(rng.randrange(1, 3))]
        keys = [commands.key() for _ in range(rng.randrange(3))]
        count = rng.choice([b"-1", b"99", b"x"]) if self._chance(0.03) else b"%d" % len(keys)
        suffix, sha = b"_RO" if self._chance(0.2) else b"", sha_of(source)
        self._shas.append(sha)
        if self._chance(0.6):
            return [[b"EVAL" + suffix, source, count, *keys, *arguments]]
        run = [b"EVALSHA" + suffix, sha.upper() if self._chance(0.1) else sha, count, *keys, *arguments]
        return [[b"SCRIPT", b"LOAD", source], run] if self._chance(0.8) else [run]

    def _source(self) -> bytes:
        lines = ["redis.setresp(3)"] if self._chance(0.2) else []
        lines += [f"local _ = {self._call()}" for _ in range(self._rng.randrange(3))]
        if self._chance(0.1):
            lines.append(self._rng.choice(LUA_FAILURES))
        return "\n".join([*lines, f"return {self._expression(3)}"]).encode()

    def _expression(self, depth: int, *, is_encoded: bool = False) -> str:
        """In JSON, a table has at most one named field, because the order of fields is undefined."""
        if self._chance(0.25):
            return self._call(is_encoded=is_encoded)
        if self._chance(0.1):
            text = json.dumps(self._json(2), ensure_ascii=self._chance(0.5)).encode()
            return f"cjson.decode({lua_string(text[:-1] if self._chance(0.1) else text)})"
        if depth == 0 or self._chance(0.3):
            return self._rng.choice(LUA_SCALARS)
        form = self._rng.choice([*LUA_FORMS, *LUA_ENCODINGS, *([] if is_encoded else [LUA_VERBATIM])])
        first, *rest = form.split("@")
        is_encoded |= form in LUA_ENCODINGS
        return first + "".join([f"({self._expression(depth - 1, is_encoded=is_encoded)}){part}" for part in rest])

    def _call(self, *, is_encoded: bool = False) -> str:
        request = self._commands.request(without=NOT_COMPARABLE_IN_SCRIPTS)
        arguments = [lua_string(word[:1100]) for word in request]
        if self._chance(0.1):
            key = lua_string(self._commands.key())
            number = self._rng.choice(["7", "-2.5", "0.1", "2^53", "1e100", "true", "{}", "nil"])
            arguments = self._rng.choice([[], ["'nope'"], ["'multi'"], ["'set'", key, number], ["'echo'", number]])
        form = self._rng.choice(["redis.call({})", "{{pcall(redis.call,{})}}", *["redis.pcall({})"] * (not is_encoded)])
        return form.format(",".join(arguments)).replace(",)", ")")

    def _json(self, depth: int) -> object:
        if depth and self._chance(0.6):
            items = [self._json(depth - 1) for _ in range(self._rng.randrange(3))]
            return {"k": items} if self._chance(0.3) else items
        return self._rng.choice([None, True, False, 0, -12, 2.5, 1e20, 2**53, "", "a/b\n", "\u00e9\U0001f511"])


def _cut_after_blocking(turn: Round) -> Iterator[Round]:
    """Valkey 9.1 may never reply to a long pipeline behind a command that has blocked."""
    start = 0
    for stop, request in enumerate(turn.requests[:-1], 1):
        if request[0].lower().startswith((b"b", b"xread")):
            yield Round(turn.connection, turn.requests[start:stop])
            start = stop
    yield turn._replace(requests=turn.requests[start:])


WAITING = (
    *("BLPOP {a} 0", "BRPOP {a} {b} 0", "BLMPOP 0 2 {a} {b} LEFT COUNT 2", "BLMOVE {a} {b} LEFT RIGHT 0"),
    *("BRPOPLPUSH {a} {a} 0", "BRPOPLPUSH {a} z 0", "BZPOPMIN z 0", "BZMPOP 0 1 z MAX COUNT 2"),
    *("XREAD BLOCK 0 STREAMS s $", "XREAD BLOCK 0 STREAMS s 9"),
)
WAITING_IN_GROUPS = (
    *("XREADGROUP GROUP {a} c{n} BLOCK 0 STREAMS s >", "XREADGROUP GROUP p c COUNT 1 BLOCK 0 STREAMS s >"),
    *("XREADGROUP GROUP {a} c{n} BLOCK 0 NOACK STREAMS s >", "XREAD BLOCK 0 STREAMS s $"),
)
BESIDE_GROUPS = (
    *("XADD s {n} f v", "XADD s MAXLEN 0 {n} f v", "MULTI;XADD s {n}-1 f v;XADD s {n}-2 f v;EXEC", "XDEL s {n}"),
    *("XREADGROUP GROUP {a} other STREAMS s >", "XGROUP DESTROY s {a}", "XPENDING s {a}"),
)
BESIDE_WAITING = (
    *("RPUSH {a} {n}", "LPUSH {a} {n} x{n} y{n}", "LPOP {a}", "BLPOP {a} 0.001", "LTRIM {a} -1 -1", "DEL {a}"),
    *(
        "LMOVE {a} {b} LEFT LEFT",
        "RPUSH new {n};RENAME new {a}",
        "MULTI;RPUSH {a} {n} x{n};RPUSH {b} y{n};RPOP {a};EXEC",
    ),
    *("ZADD z -{n} a{n} {n} b{n}", "ZPOPMIN z", "SET z text;DEL z", "XADD s MAXLEN 1 {n} f v", "LLEN {a}"),
)


def waiting_and_pipeline(seed: int) -> tuple[list[Request], list[Request]]:
    """Commands that block on a server without keys, and a pipeline that competes with them for what it adds."""
    rng = random.Random(seed)

    def draw(templates: tuple[str, ...], count: int) -> list[Request]:
        lines = []
        for number in range(1, count + 1):
            a, b = rng.sample("pqr", 2)
            lines += rng.choice(templates).format(a=a, b=b, n=number).split(";")
        return [line.encode().split() for line in lines]

    if seed >= GROUP_SEEDS:
        return draw(WAITING_IN_GROUPS, rng.randint(1, 8)), draw(BESIDE_GROUPS, rng.randint(2, 12))
    return draw(WAITING, rng.randint(1, 8)), draw(BESIDE_WAITING, rng.randint(2, 20))


class Sequence:
    """The rounds of one seed. It has only strings, or mostly one type of collection."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)
        has_groups = seed >= GROUP_SEEDS
        self._commands = Commands(
            self._rng, "stream" if has_groups else TYPES[seed % len(TYPES)], has_groups=has_groups
        )
        self._scripts, self._chance = Scripts(self._commands), self._commands.chance

    def rounds(self, steps: int) -> list[Round]:
        """After each step, no connection is inside MULTI or watches a key."""
        first = self._rng.choice(DATABASES)
        turns = [Round(connection, [[b"SELECT", first]]) for connection in range(CONNECTIONS)]
        if self._commands.has_groups:
            turns.append(Round(0, [(b"XGROUP CREATE stream%d g 0 MKSTREAM" % n).split() for n in (1, 2)]))
        turns += [turn for _ in range(steps) for turn in self._step(self._rng.randrange(CONNECTIONS - 1))]
        return [part for turn in turns for part in _cut_after_blocking(turn)]

    def _step(self, connection: int) -> Iterator[Round]:
        # WATCH fails if the deletion of an expired key is pending, so it is used until the first key expires.
        self._commands.has_past_times = self._commands.has_expired_keys
        if self._chance(0.65):
            yield Round(connection, self._some(self._rng.choice([1, 1, 12]), set()))
        elif self._chance(0.1):
            yield Round(connection, [[self._rng.choice([b"EXEC", b"DISCARD", b"UNWATCH", b"WATCH"])]])
        elif self._chance(0.1):
            yield self._meanwhile()
        else:
            if not self._commands.has_expired_keys and self._chance(0.8):
                yield from self._watch(connection)
            yield from self._transaction(connection)

    def _some(self, most: int, without: set[str], *, is_watched: bool = False) -> list[Request]:
        """Commands and scripts. While keys are watched, no script may create a key and delete it again."""
        requests: list[Request] = []
        for _ in range(self._rng.randint(1, most)):
            if self._chance(0.2):
                requests += self._scripts.requests(has_one_call=is_watched)
            else:
                requests.append(self._commands.request(without))
        return requests

    def _meanwhile(self, *, may_expire: bool = True) -> Round:
        if may_expire and self._chance(0.1):
            self._commands.has_expired_keys = True
            return Round(CONNECTIONS - 1, [[b"PEXPIRE", self._commands.key(), b"1"]], pause_ms=3)
        return Round(CONNECTIONS - 1, self._some(3, set(), is_watched=True))

    def _watch(self, connection: int) -> Iterator[Round]:
        yield Round(connection, [[b"WATCH", *[self._commands.any_key() for _ in range(self._rng.randint(1, 3))]]])
        yield self._meanwhile() if self._chance(0.8) else Round(connection, self._some(3, set(), is_watched=True))
        if self._chance(0.1):
            yield Round(connection, [[b"UNWATCH"]])

    def _transaction(self, connection: int) -> Iterator[Round]:
        queued = [[b"MULTI"], *(self._some(5, FLUSHES) if self._chance(0.95) else [])]
        if self._chance(0.1):
            queued.append(self._rng.choice([[b"UNWATCH"], [b"NOPE", b"x"]]))
        end = [b"EXEC" if self._chance(0.9) else b"DISCARD"]
        if self._chance(0.7):
            yield Round(connection, [*queued, end])
        else:
            # The queued commands were chosen for a keyspace with expired keys, or for one without.
            meanwhile = self._meanwhile(may_expire=self._commands.has_expired_keys)
            yield from (Round(connection, queued), meanwhile, Round(connection, [end]))
