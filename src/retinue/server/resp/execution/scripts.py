"""Scripts: the cache of a node, and what a script may call. `lua/` has the sandbox.

A script runs on a draft (`draft.py`), so only its writes are replicated. `node/writes/` replicates its source.
"""

import hashlib
from collections import OrderedDict
from functools import cached_property, partial
from typing import TYPE_CHECKING

from retinue.node.writes.saved_scripts import SaveScripts
from retinue.server.resp.execution.draft import Aborted, Draft
from retinue.server.resp.lua import Sandbox, ScriptAborted
from retinue.server.resp.protocol.replies import CommandError, bulk, error, read_only
from retinue.tokens import Role

if TYPE_CHECKING:
    from collections.abc import Callable

    from retinue.node.node import Node
    from retinue.server.resp.client_state import ClientState
    from retinue.server.resp.commands import CommandSpec

CACHE_BYTES = 16 << 20
SCRIPT_OVERHEAD_BYTES = 256
ONE_OFF_BYTES = 1 << 20
"""The bytes of a full script cache that remain for one-off scripts, those which only `EVAL` has sent.

They keep this share because some clients use `EVAL` to load a script.
"""

BUILT_ARGUMENT_BYTES = 4 << 20
"""The size of an argument that a script may always build, even if `value_limit_bytes` is lower."""

NO_SCRIPT = "NOSCRIPT No matching script. Please use EVAL."


class Scripts:
    """The scripts that clients have sent. Beyond `CACHE_BYTES`, the least recently used are dropped.

    *One-off* scripts, which only `EVAL` has used, go first: their clients send the source each time.
    """

    def __init__(self, look_up: Callable[[list[bytes], ClientState], CommandSpec], node: Node) -> None:
        self._look_up, self._node, self._limits = look_up, node, node.limits
        self._saved = node.saved_scripts
        self._sources: dict[bytes, bytes] = {}
        self._one_offs: OrderedDict[bytes, int] = OrderedDict()  # with their sizes
        self._size_bytes = self._one_off_bytes = 0

    @cached_property
    def _sandbox(self) -> Sandbox:
        return Sandbox(self._limits)

    def __contains__(self, sha: bytes) -> bool:
        return sha.lower() in self._sources or self._find_saved(sha.lower()) is not None

    def _find_saved(self, sha: bytes) -> bytes | None:
        return None if self._node.is_loading else self._saved.find(sha)

    def load(self, source: bytes, draft: Draft) -> bytes:
        """Add a script for `EVALSHA`, and return its SHA-1. Raises `CommandError` and `Aborted`."""
        self._keep(sha := self._compile(source, draft))
        return sha

    def _compile(self, source: bytes, draft: Draft) -> bytes:
        """Add a script, and return its SHA-1. Raises `CommandError` if it does not compile, and `Aborted`."""
        draft.clock.is_for_reader = draft.client.role < Role.WRITE
        sha = _sha_of(source)
        if sha not in self._sources:
            try:
                self._sandbox.check(source, draft.clock)
            except ScriptAborted as past_limit:
                raise Aborted(str(past_limit)) from None
            self._add(sha, source)
        if draft.is_writable:
            self._save_with(draft, sha, source)
        return sha

    def _add(self, sha: bytes, source: bytes) -> None:
        """Make room for a script, and add it as a one-off script."""
        size_bytes = len(source) + SCRIPT_OVERHEAD_BYTES
        while self._sources and self._size_bytes + size_bytes > CACHE_BYTES:
            has_many_one_offs = self._one_offs and self._one_off_bytes + size_bytes > ONE_OFF_BYTES
            self._drop(next(iter(self._one_offs if has_many_one_offs else self._sources)))
        self._sources[sha], self._one_offs[sha] = source, size_bytes
        self._size_bytes += size_bytes
        self._one_off_bytes += size_bytes

    def _keep(self, sha: bytes) -> None:
        """Note that a client may call this script by its SHA-1: it is no one-off script, and stays replicated."""
        self._one_off_bytes -= self._one_offs.pop(sha, 0)
        self._saved.want(sha)

    def _drop(self, sha: bytes) -> None:
        self._one_off_bytes -= self._one_offs.pop(sha, 0)
        self._size_bytes -= len(self._sources.pop(sha)) + SCRIPT_OVERHEAD_BYTES
        self._saved.drop(sha)

    def _save_with(self, draft: Draft, sha: bytes, source: bytes) -> None:
        if writes := self._saved.writes_for(sha, source):
            draft.internal_writes = [*{**dict(draft.internal_writes), **dict(writes)}.items()]

    def load_and_save(self, client: ClientState, source: bytes) -> bytes | None:
        """`SCRIPT LOAD` outside a transaction. If the script can be replicated, the reply waits for that."""
        reply, _ = Draft(client).run(lambda draft: bulk(self.load(source, draft)))
        may_save = not reply.startswith(b"-") and client.role >= Role.WRITE
        writes = self._saved.writes_for(_sha_of(source), source) if may_save else ()
        if not writes:
            return reply
        slot = client.defer_reply()
        self._node.submit(
            slot.connection.lane, SaveScripts(lambda: writes, lambda _: slot.fill(reply)), is_limited=False
        )
        return None

    def replicate(self) -> None:
        """On the leader: take over the scripts of earlier leaders, and begin to save the changes of the cache."""
        for sha, source in self._saved.inherit().items():
            if sha not in self._sources:
                self._add(sha, source)
            self._keep(sha)
        self._saved.follow(self._sources)

    def flush(self) -> None:
        """Drop all scripts."""
        for sha in self._saved.inherit():
            self._saved.drop(sha)
        for sha in list(self._sources):
            self._drop(sha)
        self.replicate()

    def evaluate(
        self, script: bytes, keys: list[bytes], args: list[bytes], draft: Draft, *, is_sha: bool, is_read_only: bool
    ) -> bytes:
        """Run a script, given by its source or SHA-1, and return its reply. Raises `CommandError` and `Aborted`."""
        draft.clock.is_for_reader = draft.client.role < Role.WRITE
        sha = script.lower() if is_sha else self._compile(script, draft)
        if sha in self._sources:
            source = self._sources[sha] = self._sources.pop(sha)
            if is_sha:
                self._keep(sha)
            elif sha in self._one_offs:
                self._one_offs.move_to_end(sha)
        elif (saved := self._find_saved(sha)) is None:
            raise CommandError(NO_SCRIPT)
        else:
            source = saved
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
        """Run the command of a script's `redis.call`, and return its reply, which may be an error reply.

        If this raises an error instead of returning it, the script ends.
        """
        client = draft.client
        client.protocol = protocol
        try:
            command = self._look_up(arguments, client)
            command.allow(client.role)
            if is_read_only and command.role is Role.WRITE:
                raise CommandError("ERR Write commands are not allowed from read-only scripts.")
            if not draft.is_writable and command.role is Role.WRITE:
                raise CommandError(read_only(client.node))
        except CommandError as refused:
            return error(str(refused))
        if max(map(len, arguments)) > (limit_bytes := max(draft.limits.argument_bytes, BUILT_ARGUMENT_BYTES)):
            raise CommandError(f"ERR an argument has at most {limit_bytes} bytes (value_limit_bytes)")
        reply = draft.reply(command, arguments)
        draft.check()
        return reply


def _sha_of(source: bytes) -> bytes:
    return hashlib.sha1(source, usedforsecurity=False).hexdigest().encode()
