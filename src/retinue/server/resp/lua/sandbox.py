"""The Lua interpreter, its caps, and the few Python functions that our Lua code calls.

Lua reports a failed allocation with a long jump, which must never cross lupa's frames: that hangs or ends the process.
So the memory cap is in force only while Lua code runs. It is lifted whenever Python hands Lua a string, and the Lua
side puts it back with `arm`. After the start, only strings and numbers cross: lupa releases other objects at times of
its own choosing.
"""

import hashlib
import logging
import secrets
from collections import OrderedDict
from collections.abc import Callable, Sequence
from importlib import resources
from typing import NoReturn

from lupa import lua51

from retinue.node.allocator import trim_chunk
from retinue.node.limits import LONG_BYTES, StepLimits
from retinue.plumbing import clock
from retinue.server.resp.execution.step_clock import StepClock
from retinue.server.resp.info import REDIS_VERSION
from retinue.server.resp.lua.bytecode import without_tail_calls
from retinue.server.resp.lua.collector import gc_paused
from retinue.server.resp.protocol.replies import CommandError

log = logging.getLogger(__name__)

NESTING_LIMIT = 100
SOURCE_LIMIT_BYTES = 128 << 10
CACHE_LIMIT_BYTES = 1 << 20  # of bytecode

READER_HEAP_BYTES, READER_HEAP_VALUES = 128 << 20, 6
"""The Lua heap limit for the scripts of a client with a `read` token: in bytes, and in values of the largest size.

The larger of the two applies. One instruction on a larger heap could take seconds.
"""

_CACHE_ENTRY_BYTES = 512
_INPUT_BATCH = 64
_TRIM_BYTES = 32 << 20
_LOG_LINE_BYTES = 1024
_LOG_LINES_PER_RUN = 100
_LOG_LEVELS = (logging.DEBUG, logging.DEBUG, logging.INFO, logging.WARNING)
_MODULES = (
    "limits",
    "errors",
    "chunks",
    "resp",
    "redis",
    "matcher",
    "patterns",
    "strings",
    "json_encode",
    "json_decode",
    "msgpack_encode",
    "msgpack_decode",
    "bit",
    "globals",
    "run",
)
_SOURCES = [(resources.files(__package__) / f"{name}.lua").read_bytes() for name in _MODULES]
"""Our Lua code. It is read at the start, because a deployment may delete the files of a running node."""
_TOO_DEEP = (
    f"ERR The script returned tables nested more than {NESTING_LIMIT} deep and was stopped. Nothing was written: "
    "return a flatter table, without cycles."
)

_SHEBANG_FLAGS = frozenset({"no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"})
_SHEBANG_LIMIT_BYTES = 1024

Call = Callable[[list[bytes], int], bytes]


class ScriptAborted(CommandError):
    """A script went past a cap: its writes must be discarded."""


def _no_attributes(_object: object, _name: object, _setting: bool) -> NoReturn:
    raise AttributeError("Lua may not look into Python objects")


class Sandbox:
    """The Lua interpreter with its caps and its cache of bytecode.

    It runs one script at a time, on one thread at a time.
    """

    _clock: StepClock  # the clock of the script that is compiled or run

    def __init__(self, limits: StepLimits) -> None:
        self._lua = lua51.LuaRuntime(
            encoding=None,
            register_eval=False,
            register_builtins=False,
            attribute_filter=_no_attributes,
            max_memory=0,
        )
        self._cached: OrderedDict[str, int] = OrderedDict()  # sizes of the compiled scripts, which Lua holds
        self._cached_bytes = 0
        self._staged: list[bytes] = []
        self._reply = bytearray()
        self._limits = limits
        self._memory_limit = 0
        self._log_lines_left = 0
        self._call: Call | None = None
        self._failure: BaseException | None = None
        shared = self._lua.table_from(
            {
                b"host_arm": self._arm,
                b"host_now_s": clock.node_s,
                b"host_is_over": self._is_over,
                b"host_stage": self._guarded(self._stage),
                b"host_join": self._guarded(lambda: b"".join(self._take_staged())),
                b"host_reply": self._guarded(self._add_to_reply),
                b"host_command": self._guarded(self._command),
                b"host_sha1": self._guarded(
                    lambda data: hashlib.sha1(data, usedforsecurity=False).hexdigest().encode()
                ),
                b"host_log": self._guarded(self._log),
                b"host_seed": self._guarded(lambda: b"%d" % secrets.randbits(32)),
                b"REDIS_VERSION": REDIS_VERSION.encode(),
                b"LONG_BYTES": LONG_BYTES,
                b"NESTING_LIMIT": NESTING_LIMIT,
            }
        )
        load = self._lua.globals()[b"loadstring"]
        for source in _SOURCES:
            load(source, b"=sandbox")(shared)
        self._dump, self._store, self._add_inputs = shared[b"dump"], shared[b"store"], shared[b"add_inputs"]
        self._run, self._tidy = shared[b"run"], shared[b"tidy"]

    def is_read_only(self, source: bytes) -> bool:
        """Whether a script declares that it does not write. Raises `CommandError` for a bad declaration."""
        return "no-writes" in flags_of(source)

    def check(self, source: bytes, clock: StepClock) -> None:
        """Compile a script without running it. Raises `CommandError` if it does not compile."""
        self._clock = clock
        with gc_paused():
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
        clock: StepClock,
    ) -> bytes:
        """The reply of a script, which may be an error, for a client that speaks RESP version `protocol`.

        `call(arguments, version)` runs a command and returns its reply; what it raises ends the script and is raised
        here. Raises `ScriptAborted` past a cap, and `CommandError` if the script does not compile.
        """
        assert self._call is None, "a script cannot run a script"
        self._clock = clock
        with gc_paused():
            return self._execute(sha, source, keys, args, call, protocol)

    def _execute(
        self, sha: str, source: bytes, keys: Sequence[bytes], args: Sequence[bytes], call: Call, protocol: int
    ) -> bytes:
        heap_bytes = self._limits.script_bytes
        if self._clock.is_for_reader:
            heap_bytes = min(heap_bytes, self._reader_heap_bytes)
        try:
            self._compile(sha, source)
            self._call, self._log_lines_left = call, _LOG_LINES_PER_RUN
            self._memory_limit = self._lua.get_memory_used() + heap_bytes
            self._pass_inputs(keys, args)
            reply: bytes | None
            reply, cap = self._run(sha.encode(), protocol, len(source), heap_bytes)
        except lua51.LuaMemoryError:
            reply, cap = None, b"memory"
        finally:
            self._lua.set_max_memory(0)
            failure, self._failure, self._call = self._failure, None, None
            chunks, self._reply, self._staged = self._reply, bytearray(), []
            if self._tidy() > _TRIM_BYTES:
                while not trim_chunk():
                    pass
        if failure is not None:
            raise failure
        if reply is None:
            raise self._aborted(cap)
        return b"".join((chunks, reply))

    @property
    def _reader_heap_bytes(self) -> int:
        return max(READER_HEAP_BYTES, READER_HEAP_VALUES * self._limits.value_bytes)

    def _aborted(self, cap: bytes) -> ScriptAborted:
        if cap == b"time":
            return ScriptAborted(self._clock.error)
        if cap == b"memory" and self._clock.is_for_reader and self._reader_heap_bytes < self._limits.script_bytes:
            return ScriptAborted(
                f"ERR a script of a read token takes at most {self._reader_heap_bytes >> 20} MiB of memory: handle "
                "less data in it, or use a write token."
            )
        return ScriptAborted(_TOO_DEEP if cap == b"nesting" else f"ERR {self._limits.memory_error}")

    def _pass_inputs(self, keys: Sequence[bytes], args: Sequence[bytes]) -> None:
        """Pass a script's keys and arguments to Lua in batches, and check the caps between them.

        Lua hashes only some bytes of a long string, so similar strings take quadratic time.
        """
        inputs = [*keys, *args]
        for start in range(0, len(inputs), _INPUT_BATCH):
            batch = inputs[start : start + _INPUT_BATCH]
            self._check_caps(sum(map(len, batch)))
            self._add_inputs(len(keys), start, *batch)

    def _check_caps(self, more_bytes: int) -> None:
        if self._clock.is_over():
            raise self._aborted(b"time")
        if self._lua.get_memory_used() + more_bytes > self._memory_limit:
            raise self._aborted(b"memory")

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
        code, problem = self._dump(_body_of(source))
        if code is not None:
            return bytes(code)
        if problem == b"time":
            raise self._aborted(problem)
        raise CommandError(f"ERR Error compiling script (new function): {problem.decode('utf-8', 'surrogateescape')}")

    # --- called from Lua; none of these may raise, or Lua would hold the exception ---

    def _arm(self) -> None:
        self._lua.set_max_memory(self._memory_limit)

    def _is_over(self) -> bool:
        return self._clock.is_over()

    def _guarded(self, function: Callable[..., bytes]) -> Callable[..., bytes | None]:
        """Wrap a function that Lua calls, so that it never raises and its result is not under the memory cap.

        An exception is kept for `run`, and Lua gets nil, on which it aborts.
        """

        def guarded(*arguments: object) -> bytes | None:
            self._lua.set_max_memory(0)
            try:
                result = function(*arguments)
                self._check_caps(len(result))
            except BaseException as failure:
                self._failure = failure
                return None
            return result

        return guarded

    def _command(self, version: int, *arguments: bytes) -> bytes:
        assert self._call is not None
        return self._call(list(arguments) or self._take_staged(), version)

    def _stage(self, start: int, *strings: bytes) -> bytes:
        self._staged[start:] = strings
        return b""

    def _take_staged(self) -> list[bytes]:
        staged, self._staged = self._staged, []
        return staged

    def _add_to_reply(self, chunk: bytes) -> bytes:
        if len(self._reply) + len(chunk) > self._limits.reply_bytes:
            raise self._aborted(b"reply")
        self._reply += chunk
        return b""

    def _log(self, level: int, message: bytes) -> bytes:
        if self._log_lines_left:
            self._log_lines_left -= 1
            log.log(_LOG_LEVELS[level], "script: %r", message[:_LOG_LINE_BYTES].decode("utf-8", "replace"))
        return b""


def flags_of(source: bytes) -> frozenset[str]:
    """The flags that a script declares in a first line such as `#!lua flags=no-writes`. Raises `CommandError`."""
    if not source.startswith(b"#!"):
        return frozenset()
    end = source.find(b"\n", 0, _SHEBANG_LIMIT_BYTES)
    if end < 0:
        raise CommandError("ERR Invalid script shebang")
    engine, *options = (word.decode("utf-8", "surrogateescape") for word in source[:end].split())
    if engine != "#!lua":
        raise CommandError(f"ERR Unexpected engine in script shebang: {engine}")
    flags: list[str] = []
    for option in options:
        if not option.startswith("flags="):
            raise CommandError(f"ERR Unknown lua shebang option: {option}")
        if names := option.removeprefix("flags="):
            flags += names.split(",")
    for flag in flags:
        if flag not in _SHEBANG_FLAGS:
            raise CommandError(f"ERR Unexpected flag in script shebang: {flag}")
    return frozenset(flags)


def _body_of(source: bytes) -> bytes:
    """The Lua text of a script, with its line numbers unchanged; `CommandError` if its shebang is wrong."""
    flags_of(source)
    return source[source.index(b"\n") :] if source.startswith(b"#!") else source
