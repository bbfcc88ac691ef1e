"""The check of a request that may be large, before it runs or is queued."""

from retinue.plumbing.settings import KEY_LIMIT_BYTES
from retinue.server.resp.client_state import ClientState
from retinue.server.resp.protocol.parser import ARGUMENT_OVERHEAD_BYTES, Oversized
from retinue.server.resp.protocol.replies import CommandError

_PUSHES = frozenset((b"lpush", b"rpush", b"lpushx", b"rpushx", b"zadd", b"sadd", b"xadd", b"publish"))
"""The commands that add jobs or messages. Outside a transaction, their arguments are held to `value_limit_bytes`.

They come from producers, who get no allowance for a worker's envelope (`StepLimits.returnable_bytes`).
"""


def check_request(client: ClientState, arguments: list[bytes]) -> None:
    """Check the size of a request and of its arguments. Raises `CommandError` if one exceeds a limit."""
    limits = client.limits
    if isinstance(arguments, Oversized) and arguments.is_too_long:
        raise CommandError(
            f"ERR a request has at most {limits.request_bytes} bytes, and each argument counts "
            f"{ARGUMENT_OVERHEAD_BYTES} more than its size. Nothing was written: send fewer at once, or "
            f"raise {limits.setting_of(limits.request_bytes)} on every node."
        )
    limit_bytes = max(limits.value_bytes, KEY_LIMIT_BYTES)
    is_push = not client.transaction.begun and arguments[0].lower() in _PUSHES
    if isinstance(arguments, Oversized) or (is_push and max(map(len, arguments)) > limit_bytes):
        raise CommandError(f"ERR an argument has at most {limit_bytes} bytes (value_limit_bytes)")
    client.view.expect(len(arguments) // 2)
