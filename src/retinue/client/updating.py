"""The protocol of `update`, without I/O: read, let the caller compute a value, write it if the key is unchanged."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any

from retinue.client import arguments
from retinue.client.arguments import Duration
from retinue.client.interruptions import reraise_interruption
from retinue.client.results import WriteReceipt, key_value
from retinue.client.retries import Steps
from retinue.client.router import Router
from retinue.client.turns import Turn
from retinue.client.values import typed
from retinue.client.writing import NO_TAG
from retinue.clock import now_s
from retinue.errors import BadRequest, ConditionFailed, WrongType


class Update:
    """One call of `update`. While `advance` returns true, the client replaces `value` by the result of the function.

    The client calls the function itself, so that it may be `async`, use the client, and raise any exception.
    """

    def __init__(self, router: Router, key: str, value_type: Any, ttl: Duration | None, request_id: str) -> None:
        self.value: Any = None
        self._router, self._key, self._type = router, arguments.key_text(key), value_type
        self._ttl_s = None if ttl is None else arguments.ttl_seconds(ttl)
        self._request_id = arguments.idempotency_key(request_id)
        self._version = self._conflicts = 0
        self._end_s: float | None = None

    def take_turn(self) -> AbstractContextManager[Turn]:
        """Queue up behind this client's other updates of the key. The time in the queue does not count."""
        return self._router.turns.take(self._key, self._router.timeout_s)

    def advance(self) -> Steps[bool]:
        """Write the function's result, if there is one. Return true if `value` needs the function, else it is final."""
        if self._end_s is None:
            self._end_s = now_s() + self._router.timeout_s
            if self._request_id and (yield from self._recall()):
                return False
        else:
            try:
                yield from self._write()
                return False
            except ConditionFailed as conflict:
                reraise_interruption(conflict)
                # A conflict is reported when the rival's write commits. After a pause, that rival would win again.
                self._conflicts += 1
                if now_s() >= self._end_s:
                    raise self._time_is_up(conflict) from None
        yield from self._read()
        return True

    def _recall(self) -> Steps[bool]:
        """Whether an earlier call with this request id has written. The function must not see that call's result."""
        try:
            receipt = yield from self._router.replace(self._key, None, NO_TAG, None, self._request_id)
        except ConditionFailed as error:
            reraise_interruption(error)
            return False
        if not self._take_first_result(receipt):
            yield from self._read()
        return True

    def _read(self) -> Steps[None]:
        item = yield from self._router.get(self._key, read="committed")
        if item is None:
            self.value, self._version = None, 0
        elif item.type != "string":
            raise WrongType(f"Key {self._key!r} is a {item.type}: change it with Redis commands.", key=self._key)
        else:
            self.value, self._version = (item if self._type is None else typed(item, self._type)).value, item.version

    def _write(self) -> Steps[None]:
        if self.value is None:
            raise BadRequest(f"The function that updates key {self._key!r} has returned None: return the new value.")
        receipt = yield from self._router.replace(self._key, self.value, self._version, self._ttl_s, self._request_id)
        if self._request_id:  # A concurrent call with the same id may have been faster.
            self._take_first_result(receipt)

    def _take_first_result(self, receipt: WriteReceipt) -> bool:
        """Take the value that a replayed receipt has, unless that write has left the history."""
        if "value" not in receipt.answer:
            return False
        item = key_value(receipt.answer)
        self.value = (item if self._type is None else typed(item, self._type)).value
        return True

    def _time_is_up(self, conflict: ConditionFailed) -> ConditionFailed:
        return ConditionFailed(
            f"Key {self._key!r} was not updated within {self._router.timeout_s:g} s: another client changed it first "
            f"in each of {self._conflicts} attempts. Raise the client's timeout_s, or use incr for a counter.",
            **conflict.fields,
        )
