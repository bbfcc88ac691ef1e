"""Scripts: the cache of a node, and what a script may call. `lua/` has the sandbox.

A script runs on a draft (`draft.py`), so only its writes are replicated.
"""

from __future__ import annotations

import hashlib
from functools import cached_property, partial
from typing import TYPE_CHECKING

from retinue.node.limits import StepLimits
from retinue.resp.execution.draft import Aborted, Draft
from retinue.resp.keys import Pattern
from retinue.resp.protocol.replies import CommandError, StepTooLarge, array, bulk, error, read_only
from retinue.tokens import Role

if TYPE_CHECKING:
    from collections.abc import Callable

    from retinue.resp.commands import CommandSpec
    from retinue.resp.lua import Sandbox

CACHE_BYTES = 16 << 20
SCRIPT_OVERHEAD_BYTES = 256

BUILT_ARGUMENT_BYTES = 4 << 20
"""A script may build an argument of this size, even if `value_limit_bytes` is lower."""

NO_SCRIPT = "NOSCRIPT No matching script. Please use EVAL."


class Scripts:
    """The scripts that clients have sent to this node. Beyond `CACHE_BYTES`, the least recently used are dropped."""

    def __init__(self, look_up: Callable[[list[bytes]], CommandSpec], limits: StepLimits) -> None:
        self._look_up, self._limits = look_up, limits
        self._sources: dict[bytes, bytes] = {}
        self._size_bytes = 0

    @cached_property
    def _sandbox(self) -> Sandbox:
        from retinue.resp.lua import Sandbox  # Most nodes never need Lua.

        return Sandbox(self._limits)

    def __contains__(self, sha: bytes) -> bool:
        return sha.lower() in self._sources

    def load(self, source: bytes, draft: Draft) -> bytes:
        """Add a script, and return its SHA-1. Raises `CommandError` if it does not compile, and `Aborted`."""
        draft.clock.has_script, draft.clock.is_for_reader = True, draft.client.role < Role.WRITE
        sha = hashlib.sha1(source, usedforsecurity=False).hexdigest().encode()
        if sha not in self._sources:
            from retinue.resp.lua import ScriptAborted

            try:
                self._sandbox.check(source, draft.clock)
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
        draft.clock.has_script, draft.clock.is_for_reader = True, draft.client.role < Role.WRITE
        sha = script.lower() if is_sha else self.load(script, draft)
        if sha not in self._sources:
            raise CommandError(NO_SCRIPT)
        source = self._sources[sha] = self._sources.pop(sha)
        call = partial(self._call, draft, is_read_only or self._sandbox.is_read_only(source))
        protocol, database = draft.client.protocol, draft.database
        try:
            return self._sandbox.run(sha.decode(), source, keys, args, call, protocol, draft.clock)
        except CommandError as past_limit:
            raise Aborted(str(past_limit)) from None
        finally:
            draft.client.protocol = protocol
            if draft.database is not database:
                draft.select(database)

    def _call(self, draft: Draft, is_read_only: bool, arguments: list[bytes], protocol: int) -> bytes:
        """`redis.call`. An error that this raises, rather than returns, ends the script."""
        client = draft.client
        client.protocol = protocol
        try:
            command = self._look_up(arguments)
            command.allow(client.role)
            if is_read_only and command.role is Role.WRITE:
                raise CommandError("ERR Write commands are not allowed from read-only scripts.")
            if not draft.is_writable and command.role is Role.WRITE:
                raise CommandError(read_only(client.node))
            if command.name == "keys":
                return _keys(draft, Pattern(arguments[1]))
        except StepTooLarge:
            raise
        except CommandError as refused:
            return error(str(refused))
        if max(map(len, arguments)) > (limit_bytes := max(draft.limits.argument_bytes, BUILT_ARGUMENT_BYTES)):
            raise CommandError(f"ERR an argument has at most {limit_bytes} bytes (value_limit_bytes)")
        reply = draft.reply(command, arguments)
        draft.check()
        return reply


def _keys(draft: Draft, pattern: Pattern) -> bytes:
    """The reply to `KEYS`, which a script cannot get in slices."""
    found = set()
    for key in draft.candidates(pattern.prefix):
        if pattern.matches(raw_key := draft.key_of(key)) and draft.find(key) is not None:
            found.add(raw_key)
        draft.check()
    return array([*map(bulk, sorted(found))])
