"""Running a script in the sandbox alone."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence

from retinue.resp.lua import Sandbox
from retinue.resp.replies import CommandError, bulk, error
from retinue.resp.script_budget import ScriptBudget


def echo(arguments: list[bytes], _version: int) -> bytes:
    """A server whose every command answers with its last argument."""
    return bulk(arguments[-1])


def evaluate(
    sandbox: Sandbox,
    script: str | bytes,
    *args: bytes,
    keys: Sequence[bytes] = (),
    call: Callable[[list[bytes], int], bytes] = echo,
    protocol: int = 2,
    budget: ScriptBudget | None = None,
) -> bytes:
    """The reply that a client would get."""
    source = script.encode() if isinstance(script, str) else script
    try:
        return sandbox.run(hashlib.sha1(source).hexdigest(), source, keys, args, call, protocol, budget)
    except CommandError as refused:
        return error(str(refused))
