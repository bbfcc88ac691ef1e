"""The Lua interpreter, its caps, and the few Python functions that our Lua code calls.

Lua reports a failed allocation with a long jump, which must never cross lupa's frames: that hangs or ends the process.
So the memory cap is in force only while Lua code runs. It is lifted whenever Python hands Lua a string, and the Lua
side puts it back with `arm`. After the start, only strings and numbers cross: lupa releases other objects at times of
its own choosing.
"""

from __future__ import annotations

import hashlib
import logging
import secrets
from collections import OrderedDict
from collections.abc import Callable, Sequence
from importlib import resources
from typing import NoReturn

from lupa import lua51

from retinue.resp.info import REDIS_VERSION
from retinue.resp.lua.bytecode import without_tail_calls
from retinue.resp.lua.shebang import body_of
from retinue.resp.replies import CommandError
from retinue.resp.script_budget import WORK_LIMIT, ScriptBudget

log = logging.getLogger(__name__)

MEMORY_LIMIT_BYTES = 16 << 20
REPLY_LIMIT_BYTES = 4 << 20  # also of the arguments of one command that a script calls
NESTING_LIMIT = 100
INPUT_LIMIT = 50_000  # keys and arguments
SOURCE_LIMIT_BYTES = 128 << 10
CACHE_LIMIT_BYTES = 1 << 20  # of bytecode

_CACHE_ENTRY_BYTES = 512
_INPUT_BATCH = 16
_RUN_WORK, _INPUT_WORK = 30, 0.5
_LOG_LINE_BYTES = 1024
_LOG_LINES_PER_RUN = 100
_LOG_LEVELS = (logging.DEBUG, logging.DEBUG, logging.INFO, logging.WARNING)
_MODULES = (
    "limits",
    "errors",
    "resp",
    "redis",
    "matcher",
    "patterns",
    "strings",
    "json_encode",
    "json_decode",
    "bit",
    "globals",
    "run",
)
_CAPS = {
    b"work": (f"did more than {WORK_LIMIT} units of work", "do less in one script or transaction"),
    b"time": ("took far more CPU time than its instructions and commands explain", "work on shorter strings"),
    b"load": ("ran for half of failover_ms, the election timeout,", "do less in one script, or raise that setting"),
    b"memory": (f"needed more than {MEMORY_LIMIT_BYTES >> 20} MiB of memory", "handle less data in one script"),
    b"reply": (f"returned a reply of more than {REPLY_LIMIT_BYTES >> 20} MiB", "return less"),
    b"command": (f"called a command with more than {REPLY_LIMIT_BYTES >> 20} MiB of arguments", "split the command"),
    b"inputs": (f"got more than {INPUT_LIMIT} keys and arguments", "split the call"),
    b"nesting": (f"returned tables nested more than {NESTING_LIMIT} deep", "return a flatter table, without cycles"),
}

Call = Callable[[list[bytes], int], bytes]


class ScriptAborted(CommandError):
    """A script went past a cap: its writes must be discarded."""


def _aborted(cap: bytes) -> ScriptAborted:
    what, advice = _CAPS[cap]
    return ScriptAborted(f"ERR The script {what} and was stopped. Nothing was written: {advice}.")


def _no_attributes(_object: object, _name: object, _setting: bool) -> NoReturn:
    raise AttributeError("Lua may not look into Python objects")


class Sandbox:
    """Runs one script at a time, on one thread at a time."""

    def __init__(self) -> None:
        self._lua = lua51.LuaRuntime(
            encoding=None,
            register_eval=False,
            register_builtins=False,
            attribute_filter=_no_attributes,
            max_memory=0,
        )
        self._cached: OrderedDict[str, int] = OrderedDict()  # sizes of the compiled scripts, which Lua holds
        self._cached_bytes = 0
        self._budget = ScriptBudget()
        self._exceeded = b""  # the cap of the budget that has ended this run
        self._memory_limit = 0
        self._log_lines_left = 0
        self._call: Call | None = None
        self._failure: BaseException | None = None
        shared = self._lua.table_from(
            {
                b"host_arm": self._arm,
                b"host_spend": self._spend,
                b"host_command": self._guarded(self._command),
                b"host_sha1": self._guarded(
                    lambda data: hashlib.sha1(data, usedforsecurity=False).hexdigest().encode()
                ),
                b"host_log": self._guarded(self._log),
                b"host_seed": self._guarded(lambda: b"%d" % secrets.randbits(32)),
                b"REDIS_VERSION": REDIS_VERSION.encode(),
                b"MEMORY_LIMIT": MEMORY_LIMIT_BYTES,
                b"REPLY_LIMIT": REPLY_LIMIT_BYTES,
                b"NESTING_LIMIT": NESTING_LIMIT,
            }
        )
        load = self._lua.globals()[b"loadstring"]
        for name in _MODULES:
            load((resources.files(__package__) / f"{name}.lua").read_bytes(), b"=sandbox")(shared)
        self._dump, self._store, self._add_inputs = shared[b"dump"], shared[b"store"], shared[b"add_inputs"]
        self._run, self._tidy = shared[b"run"], shared[b"tidy"]

    def check(self, source: bytes, budget: ScriptBudget | None = None) -> None:
        """Raises `CommandError` unless the script compiles."""
        self._budget, self._exceeded = budget or ScriptBudget(), b""
        with self._budget.running():
            try:
                self._bytecode(source)
            finally:
                self._tidy()

    def run(
        self,
        sha: str,
        source: bytes,
        keys: Sequence[bytes],
        args: Sequence[bytes],
        call: Call,
        protocol: int,
        budget: ScriptBudget | None = None,
    ) -> bytes:
        """The reply of a script, which may be an error, for a client that speaks RESP version `protocol`.

        `call(arguments, version)` runs a command and returns its reply; what it raises ends the script and is raised
        here. Raises `ScriptAborted` past a cap, and `CommandError` if the script does not compile.
        """
        assert self._call is None, "a script cannot run a script"
        self._budget, self._exceeded = budget or ScriptBudget(), b""
        self._budget.work += _RUN_WORK
        with self._budget.running():
            return self._execute(sha, source, keys, args, call, protocol)

    def _execute(
        self, sha: str, source: bytes, keys: Sequence[bytes], args: Sequence[bytes], call: Call, protocol: int
    ) -> bytes:
        try:
            self._compile(sha, source)
            self._call, self._log_lines_left = call, _LOG_LINES_PER_RUN
            self._memory_limit = self._lua.get_memory_used() + MEMORY_LIMIT_BYTES
            self._pass_inputs(keys, args)
            reply: bytes | None
            reply, cap = self._run(sha.encode(), protocol, len(source))
        except lua51.LuaMemoryError:
            reply, cap = None, b"memory"
        finally:
            self._lua.set_max_memory(0)
            failure, self._failure, self._call = self._failure, None, None
            self._tidy()
        if failure is not None:
            raise failure
        if reply is None:
            raise _aborted(self._exceeded if cap == b"budget" else cap)
        return reply

    def _pass_inputs(self, keys: Sequence[bytes], args: Sequence[bytes]) -> None:
        """In batches: Lua hashes only some bytes of a long string, so similar ones take quadratic time."""
        if len(keys) + len(args) > INPUT_LIMIT:
            raise _aborted(b"inputs")
        inputs = [*keys, *args]
        if sum(map(len, inputs)) > MEMORY_LIMIT_BYTES:
            raise _aborted(b"memory")
        for start in range(0, len(inputs), _INPUT_BATCH):
            if self._spend(_INPUT_BATCH * _INPUT_WORK):
                raise _aborted(self._exceeded)
            self._add_inputs(len(keys), start, *inputs[start : start + _INPUT_BATCH])

    def _compile(self, sha: str, source: bytes) -> None:
        if sha in self._cached:
            self._cached.move_to_end(sha)
            return
        code = without_tail_calls(self._bytecode(source))
        size = len(code) + _CACHE_ENTRY_BYTES
        while self._cached and self._cached_bytes + size > CACHE_LIMIT_BYTES:
            oldest, freed = self._cached.popitem(last=False)
            self._cached_bytes -= freed
            self._store(oldest.encode(), None)
        self._store(sha.encode(), code)
        self._cached[sha] = size
        self._cached_bytes += size

    def _bytecode(self, source: bytes) -> bytes:
        if len(source) > SOURCE_LIMIT_BYTES:
            raise CommandError(
                f"ERR The script has {len(source)} bytes; the limit is {SOURCE_LIMIT_BYTES}: pass data as arguments."
            )
        code, problem = self._dump(body_of(source))
        if code is not None:
            return bytes(code)
        if problem == b"budget":
            raise _aborted(self._exceeded)
        raise CommandError(f"ERR Error compiling script (new function): {problem.decode('utf-8', 'surrogateescape')}")

    # --- called from Lua; none of these may raise, or Lua would hold the exception ---

    def _arm(self) -> None:
        self._lua.set_max_memory(self._memory_limit)

    def _spend(self, work: float) -> int:
        self._exceeded = self._exceeded or self._budget.spend(work)
        return 1 if self._exceeded else 0

    def _guarded(self, function: Callable[..., bytes]) -> Callable[..., bytes | None]:
        """Lifts the memory cap for the result. An exception is kept for `run`, and Lua gets nil, on which it aborts."""

        def guarded(*arguments: object) -> bytes | None:
            self._lua.set_max_memory(0)
            try:
                return function(*arguments)
            except BaseException as failure:
                self._failure = failure
                return None

        return guarded

    def _command(self, version: int, *arguments: bytes) -> bytes:
        assert self._call is not None
        reply = self._call(list(arguments), version)
        if self._spend(0):  # A command can take far longer than its price, and Lua reports only after dozens.
            raise _aborted(self._exceeded)
        if self._lua.get_memory_used() + len(reply) > self._memory_limit:
            raise _aborted(b"memory")
        return reply

    def _log(self, level: int, message: bytes) -> bytes:
        if self._log_lines_left:
            self._log_lines_left -= 1
            log.log(_LOG_LEVELS[level], "script: %r", message[:_LOG_LINE_BYTES].decode("utf-8", "replace"))
        return b""
