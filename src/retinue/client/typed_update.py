"""One attempt of an `update` with `type`: the value that the function gets, and what is stored for its result."""

import dataclasses
from typing import Any

import msgspec

from retinue.client.arguments import BYTES_TYPES
from retinue.client.conversion import to_text
from retinue.client.interruptions import reraise_interruption, suppress_own
from retinue.client.merging import StoredDocument
from retinue.client.parts import set_defaults
from retinue.client.results import KeyValue
from retinue.client.round_trip import NotStorableError, check_same, converting
from retinue.client.values import converted, supported, typed

_EXACT_DECODER = msgspec.json.Decoder(float_hook=msgspec.Raw)
"""The decoder of JSON that a Redis client has stored as text. Its numbers may have more digits than a float."""


class TypedUpdate:
    """The conversions of one attempt to update `key`, which has the value `item` or is absent."""

    def __init__(self, key: str, item: KeyValue | None, value_type: Any) -> None:
        self._type = value_type
        self._item = item or KeyValue(key=key, value=None, version=0, answer={})
        self._before: bytes | None = None
        self._document: StoredDocument | None = None
        self.value: object = None
        """The argument of the function."""
        if item is None:
            return
        # The value shares its untyped parts with the item, and `__post_init__` or the function may change them.
        self._stored_text = item.value if isinstance(item.value, str | bytes) else msgspec.json.encode(item.value)
        self.value = typed(item, value_type).value
        set_defaults(self.value)
        with supported(key, value_type):
            self._before = to_text(self.value, value_type)
        if self._before[:1] in (b"{", b"[") and (self._is_text or self._before != self._stored_text):
            with suppress_own(msgspec.DecodeError):  # A validator may make an object of any string.
                stored = (_EXACT_DECODER if self._is_text else msgspec.json).decode(self._stored_text)
                self._document = StoredDocument(stored, self.value, msgspec.json.decode(self._before))

    @property
    def _is_text(self) -> bool:
        return isinstance(self._item.value, str | bytes)

    def stored_for(self, result: object) -> tuple[object, object]:
        """The JSON or bytes to store for the function's result, and the value that a read of it gives.

        Raises `NotStorableError` and `UnknownFieldError`.
        """
        with converting(result):
            after = to_text(result, self._type)
        try:
            return self._checked(result, after, with_defaults=False)
        except NotStorableError as error:
            reraise_interruption(error)
            if self._document is None:
                raise
        # A default such as a new UUID differs in each read, so the one that the function has seen must be stored.
        return self._checked(result, after, with_defaults=True)

    def _checked(self, result: object, after: bytes, *, with_defaults: bool) -> tuple[object, object]:
        stored = self._to_store(result, after, with_defaults=with_defaults)
        copy = stored if isinstance(stored, str | bytes) else msgspec.json.decode(msgspec.json.encode(stored))
        with converting(result):
            read_back = converted(dataclasses.replace(self._item, value=copy), self._type)
        check_same(result, read_back)
        return stored, read_back

    def _to_store(self, result: object, after: bytes, *, with_defaults: bool) -> object:
        if isinstance(result, BYTES_TYPES):
            return bytes(result)
        if self._document is None:
            if after == self._before:
                return self._item.value if self._is_text else msgspec.json.decode(self._stored_text)
            return msgspec.json.decode(after)
        merged = self._document.merged(result, msgspec.json.decode(after), with_defaults=with_defaults)
        if not self._is_text:
            return merged
        text = msgspec.json.encode(merged)
        return text if isinstance(self._item.value, bytes) else text.decode()
