"""Running a script in the sandbox alone."""

import hashlib
from collections.abc import Callable, Sequence

from retinue.node.limits import StepLimits
from retinue.plumbing.settings import Settings
from retinue.server.resp.execution.step_clock import StepClock
from retinue.server.resp.lua import Sandbox
from retinue.server.resp.protocol.replies import CommandError, bulk, error


def new_sandbox(**sizes: int) -> Sandbox:
    """A sandbox with the default limits, except for these fields of `StepLimits`."""
    limits = StepLimits(Settings())
    vars(limits).update(sizes)
    return Sandbox(limits)


def new_clock(cpu_s: float = 20, *, is_for_reader=False) -> StepClock:
    """The clock of a step that begins now."""
    limits = StepLimits(Settings())
    limits.cpu_s = cpu_s
    clock = StepClock(limits, lambda: None)
    clock.is_for_reader = is_for_reader
    return clock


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
    clock: StepClock | None = None,
) -> bytes:
    """The reply that a client would get."""
    source = script.encode() if isinstance(script, str) else script
    try:
        return sandbox.run(hashlib.sha1(source).hexdigest(), source, keys, args, call, protocol, clock or new_clock())
    except CommandError as refused:
        return error(str(refused))
