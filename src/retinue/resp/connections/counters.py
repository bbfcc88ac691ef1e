"""The fast path of `INCR` and `INCRBY`, for an idle connection and a small natural number."""

from __future__ import annotations

from typing import TYPE_CHECKING

from retinue.core.names import MARK_BYTE
from retinue.node.writes.batch import State
from retinue.node.writes.commands import Writes
from retinue.resp.commands.arithmetic import incr
from retinue.resp.execution.writes import KeySteps, StepsCommand

if TYPE_CHECKING:
    from retinue.resp.connections.connection import RespConnection

_ARITIES = {b"INCR": 2, b"incr": 2, b"INCRBY": 3, b"incrby": 3}
_DIGITS = 18
"""The sum of two numbers of this length fits into 64 bits."""


def _is_small(digits: bytes) -> bool:
    return digits.isdigit() and len(digits) <= _DIGITS and (digits[0] != 48 or digits == b"0")  # 48 is "0"


class Increment(StepsCommand):
    """An `Update` of the executor. Where `update` does not apply, it runs as the ordinary command."""

    __slots__ = ("_amount", "_arguments", "key")

    def __init__(self, connection: RespConnection, arguments: list[bytes], amount: int) -> None:
        self.connection = connection
        self.reply = None
        self.key = connection.view.database.prefix + arguments[1].decode()
        self.keys = [self.key]
        self.commit_reply = b""
        self._arguments = arguments
        self._amount = amount

    def update(self, value: bytes | None) -> str | None:
        """The next value of the counter."""
        if value is not None and not _is_small(value):
            return None
        number = f"{int(value or 0) + self._amount}"
        self.commit_reply = f":{number}\r\n".encode()
        return number

    def run(self, state: State) -> Writes:
        """Run as the ordinary command."""
        steps = incr(self.connection, self._arguments)
        assert isinstance(steps, KeySteps)
        self._step, self._needs_string = steps.step, True
        return super().run(state)


def increment_of(connection: RespConnection, arguments: list[bytes]) -> Increment | None:
    """Build the command if this request from `lone_command` qualifies for the fast path."""
    if _ARITIES.get(arguments[0]) != len(arguments) or not arguments[1] or not arguments[1].isascii():
        return None
    if arguments[1][0] == MARK_BYTE:
        return None
    if len(arguments) == 2:
        return Increment(connection, arguments, 1)
    return Increment(connection, arguments, int(arguments[2])) if _is_small(arguments[2]) else None
