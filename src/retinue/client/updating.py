"""The protocol of `update`, without I/O: read, let the caller compute a value, write it if the key is unchanged."""

import inspect
from contextlib import AbstractContextManager
from typing import Any

from retinue.client import arguments
from retinue.client.arguments import Duration, RequestId
from retinue.client.interruptions import reraise_interruption
from retinue.client.merging import UnknownFieldError
from retinue.client.results import KeyValue, WriteReceipt, key_value
from retinue.client.retries import Flow
from retinue.client.round_trip import NotStorableError
from retinue.client.router import Router
from retinue.client.turns import Turn
from retinue.client.typed_update import TypedUpdate
from retinue.client.values import plain, typed
from retinue.client.writing import NO_TAG
from retinue.errors import BadRequest, ConditionFailed, QuorumTimeout, RetinueError, WrongType
from retinue.plumbing.clock import now_s


class UpdateLoop:
    """One call of `update`. While `advance` returns true, the client replaces `value` by the result of the function.

    The client calls the function itself, so that it may be `async`, use the client, and raise any exception.
    """

    def __init__(self, router: Router, key: str, value_type: Any, ttl: Duration | None, request_id: RequestId) -> None:
        self.value: Any = None
        self._router, self._key, self._type = router, arguments.key_text(key), value_type
        self._ttl_s = None if ttl is None else arguments.ttl_seconds(ttl)
        self._request_id = arguments.idempotency_key(request_id)
        self._version = self._conflicts = 0
        self._end_s: float | None = None
        self._typed: TypedUpdate | None = None

    def take_turn(self) -> AbstractContextManager[Turn]:
        """Wait behind this client's other updates of the key.

        The time in the queue does not count against the timeout.
        """
        return self._router.turns.take(self._key, self._router.timeout_s)

    def advance(self) -> Flow[bool]:
        """Write the function's result, if there is one, and read the key again after a conflict.

        Returns true if the client must call the function on `value`, and false if `value` is the final result.
        """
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
                # Retry at once. A conflict is reported when the rival's write commits, and after a pause that rival
                # would win again.
                self._conflicts += 1
                if now_s() >= self._end_s:
                    raise self._time_is_up(conflict) from None
        yield from self._read()
        return True

    def _recall(self) -> Flow[bool]:
        """Whether an earlier call with this request id has written. If so, `value` becomes that call's result.

        The function must not be applied to that result again.
        """
        try:
            receipt = yield from self._router.replace(self._key, None, NO_TAG, None, request_id=self._request_id)
        except ConditionFailed as error:
            reraise_interruption(error)
            return False
        if not self._take_first_result(receipt):
            try:
                yield from self._read()
            except RetinueError as error:  # Its outcome would deny the write.
                reraise_interruption(error)
                self._router.doubts.add(self._request_id)
                raise QuorumTimeout(
                    f"An earlier update of key {self._key!r} with this request id has taken effect, but the value "
                    f"could not be read: {error.detail}",
                    request_id=self._request_id,
                ) from error
        return True

    def _read(self) -> Flow[None]:
        item = yield from self._router.get(self._key, read="committed")
        self._version = 0 if item is None else item.version
        if item is not None and item.type != "string":
            raise WrongType(f"Key {self._key!r} is a {item.type}: change it with Redis commands.", key=self._key)
        if self._type is None:
            self.value = None if item is None else item.value
        else:
            self._typed = TypedUpdate(self._key, item, self._type)
            self.value = self._typed.value

    def _value_of(self, item: KeyValue) -> object:
        return (item if self._type is None else typed(item, self._type)).value

    def _write(self) -> Flow[None]:
        if self.value is None:
            raise self._bad_result("has returned None: return the new value.")
        if inspect.iscoroutine(self.value):
            self.value.close()
            raise self._bad_result("is async: pass it to the update of an AsyncClient.")
        value, self.value = self._stored_for(self.value)
        # `_recall` has ended any doubt that came with the id.
        receipt = yield from self._router.replace(
            self._key, value, self._version, self._ttl_s, request_id=self._request_id, is_own=True
        )
        if self._request_id:  # A concurrent call with the same id may have been faster.
            self._take_first_result(receipt)

    def _stored_for(self, result: object) -> tuple[object, object]:
        """What to store for the function's result, and what a read of it gives. Raises unless that is the result."""
        if self._typed is None:
            if (value := plain(self._key, result)) != result:
                raise self._bad_result(
                    "has returned more than plain JSON, such as an object or a tuple: pass its `type`."
                )
            return value, value
        try:
            return self._typed.stored_for(result)
        except NotStorableError as error:
            reraise_interruption(error)
            raise self._bad_result(f"has returned a value that does not fit its type: {error}.") from None
        except UnknownFieldError as error:
            reraise_interruption(error)
            raise WrongType(
                f"Key {self._key!r} has the field `{error.path}`, which its type lacks, and this change could lose it: "
                "add the field to the type, or change objects in place instead of making new ones.",
                key=self._key,
            ) from None

    def _bad_result(self, problem: str) -> BadRequest:
        return BadRequest(f"The function that updates key {self._key!r} {problem}")

    def _take_first_result(self, receipt: WriteReceipt) -> bool:
        """Set `value` from a replayed receipt.

        Returns false if the receipt has none, as its write has left the history.
        """
        if "value" not in receipt.answer:
            return False
        self.value = self._value_of(key_value(receipt.answer))
        return True

    def _time_is_up(self, conflict: ConditionFailed) -> ConditionFailed:
        return ConditionFailed(
            f"Key {self._key!r} was not updated within {self._router.timeout_s:g} s: in each attempt, another write "
            f"changed it first (attempts: {self._conflicts}). Raise the client's timeout_s, or use incr for a counter.",
            **conflict.fields,
        )
