"""Scripts: the cache of a node, and what a script may call. `lua/` has the sandbox.

A script runs on a draft (`draft.py`), so only its writes are replicated.
"""

from __future__ import annotations

import hashlib
from functools import cached_property, partial
from itertools import islice
from typing import TYPE_CHECKING

from retinue.resp.draft import Aborted, Draft
from retinue.resp.keys import Pattern
from retinue.resp.replies import CommandError, error, read_only, strings
from retinue.resp.script_budget import GUARANTEED_WORK
from retinue.tokens import Role

if TYPE_CHECKING:
    from collections.abc import Callable

    from retinue.resp.commands import CommandSpec
    from retinue.resp.lua import Sandbox

CACHE_BYTES = 16 << 20
SCRIPT_OVERHEAD_BYTES = 256

MAX_KEYS = 10_000
"""`KEYS` in a script works on so many keys with the literal prefix of its pattern."""

_LOOKUP_WORK, _KEY_WORK, _COMPARISON_WORK = 50, 2, 0.001
_SCAN_WORK = 0.4
"""The work for each key of the node, until the ordered index is built."""

MGET_BYTES = 8 << 20

NO_SCRIPT = "NOSCRIPT No matching script. Please use EVAL."


class Scripts:
    """The scripts that clients have sent to this node. Beyond `CACHE_BYTES`, the least recently used are dropped."""

    def __init__(self, look_up: Callable[[list[bytes]], CommandSpec]) -> None:
        self._look_up = look_up
        self._sources: dict[bytes, bytes] = {}
        self._size_bytes = 0

    @cached_property
    def _sandbox(self) -> Sandbox:
        from retinue.resp.lua import Sandbox  # Most nodes never need Lua.

        return Sandbox()

    def __contains__(self, sha: bytes) -> bool:
        return sha.lower() in self._sources

    def load(self, source: bytes, draft: Draft) -> bytes:
        """Add a script, and return its SHA-1. Raises `CommandError` if it does not compile, and `Aborted`."""
        sha = hashlib.sha1(source, usedforsecurity=False).hexdigest().encode()
        if sha not in self._sources:
            from retinue.resp.lua import ScriptAborted

            try:
                self._sandbox.check(source, draft.budget)
            except ScriptAborted as past_limit:
                raise Aborted(str(past_limit)) from None
            self._sources[sha] = source
            self._size_bytes += len(source) + SCRIPT_OVERHEAD_BYTES
            while self._size_bytes > CACHE_BYTES and len(self._sources) > 1:
                self._size_bytes -= len(self._sources.pop(next(iter(self._sources)))) + SCRIPT_OVERHEAD_BYTES
        return sha

    def flush(self) -> None:
        """Drop all scripts."""
        self._sources, self._size_bytes = {}, 0

    def evaluate(
        self, script: bytes, keys: list[bytes], args: list[bytes], draft: Draft, *, is_sha: bool, is_read_only: bool
    ) -> bytes:
        """Run a script, given by its source or SHA-1, and return its reply. Raises `CommandError` and `Aborted`."""
        draft.clock.is_for_reader = draft.client.role < Role.WRITE
        sha = script.lower() if is_sha else self.load(script, draft)
        if sha not in self._sources:
            raise CommandError(NO_SCRIPT)
        from retinue.resp.lua import flags_of

        source = self._sources[sha] = self._sources.pop(sha)
        call = partial(self._call, draft, is_read_only or "no-writes" in flags_of(source))
        protocol = draft.client.protocol
        try:
            return self._sandbox.run(sha.decode(), source, keys, args, call, protocol, draft.budget)
        except CommandError as past_limit:
            raise Aborted(str(past_limit)) from None
        finally:
            draft.client.protocol = protocol

    def _call(self, draft: Draft, is_read_only: bool, arguments: list[bytes], protocol: int) -> bytes:
        """`redis.call`. An error that this raises, rather than returns, ends the script."""
        client = draft.client
        client.protocol = protocol
        try:
            command = self._look_up(arguments)
            command.allow(client.role)
            if command.role is Role.WRITE and is_read_only:
                raise CommandError("ERR Write commands are not allowed from read-only scripts.")
            if command.role is Role.WRITE and not draft.is_writable:
                raise CommandError(read_only(client.node))
            if command.name == "keys":
                return _keys(draft, Pattern(arguments[1]))
        except CommandError as refused:
            return error(str(refused))
        if command.name == "mget":
            _check_mget(draft, arguments[1:])
        reply = draft.reply(command, arguments)
        draft.check_size()
        return reply


def _check_mget(draft: Draft, keys: list[bytes]) -> None:
    """End the script before a reply is built that it has no memory for."""
    if sum([len(row.value) for row in map(draft.row, keys) if row is not None]) > MGET_BYTES:
        raise CommandError(f"ERR MGET in a script gets at most {MGET_BYTES >> 20} MiB. Nothing was written: read less.")


def _keys(draft: Draft, pattern: Pattern) -> bytes:
    """The reply to `KEYS`, which a script cannot get in slices."""
    scan_work = 0 if draft.start_index() else draft.count() * _SCAN_WORK
    if scan_work and draft.budget.work + scan_work > GUARANTEED_WORK:
        raise Aborted("LOADING KEYS in a script needs an index, which is being built. Nothing was written: retry.")
    keys = list(islice(draft.candidates(pattern.prefix), MAX_KEYS + 1))
    work = scan_work + _LOOKUP_WORK + len(keys) * _KEY_WORK + sum(map(len, keys)) * pattern.size * _COMPARISON_WORK
    if draft.budget.spend(work):
        raise Aborted("ERR KEYS is too much work for this script. Nothing was written: use SCAN outside.")
    if len(keys) > MAX_KEYS:
        raise CommandError(
            f"ERR KEYS in a script needs at most {MAX_KEYS} keys that begin as its pattern does: use SCAN outside"
        )
    return strings([key for key in sorted(set(keys)) if pattern.matches(key.encode()) and draft.find(key) is not None])
