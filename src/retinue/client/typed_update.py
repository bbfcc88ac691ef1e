"""One attempt of an `update` with `type`: the value that the function gets, and what is stored for its result."""

import dataclasses
from collections.abc import Iterator
from typing import Any

import msgspec

from retinue.client.arguments import BYTES_TYPES
from retinue.client.conversion import to_text
from retinue.client.interruptions import reraise_interruption, suppress_own
from retinue.client.merging import UnknownFieldError, merged
from retinue.client.origins import StoredDocument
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
        self._is_text = isinstance(self._item.value, str | bytes)
        self._before: bytes | None = None
        self._document: StoredDocument | None = None
        """`None` if the result can be written whole."""
        self.value: object = None
        """The argument of the function."""
        if item is not None:
            self.value, self._before = self._read()
            if self._before[:1] in (b"{", b"[") and (self._is_text or self._before != msgspec.json.encode(item.value)):
                self._document = self._traced(self.value, self._before, pairs_lists=True)

    def stored_for(self, result: object) -> tuple[object, object]:
        """The JSON or bytes to store for the function's result, and the value that a read of it gives.

        Raises `NotStorableError` and `UnknownFieldError`.
        """
        with converting(result):
            after = to_text(result, self._type)
        try:
            return self._checked(result, self._to_store(result, after, self._document))
        except NotStorableError as error:
            reraise_interruption(error)
            for document in self._other_documents():
                with suppress_own(NotStorableError, UnknownFieldError):
                    return self._checked(result, self._to_store(result, after, document))
            raise

    def _other_documents(self) -> Iterator[StoredDocument | None]:
        """The documents to merge with if the changes alone do not read back, due to `__post_init__` or a validator."""
        if self._document is not None:
            self._document.forget_defaults()  # It may have filled in a field, and would now give that another value.
            yield self._document
            yield self._traced(*self._read(), pairs_lists=False)  # It may have sorted a list.

    def _read(self) -> tuple[object, bytes]:
        """The stored value as its type, and that value's own JSON."""
        value = typed(self._with_copy_of(self._item.value), self._type).value
        set_defaults(value)
        with supported(self._item.key, self._type):
            return value, to_text(value, self._type)

    def _with_copy_of(self, stored: object) -> KeyValue:
        """An item to convert. A typed value shares its untyped parts with it, and the program may change those."""
        copy = stored if isinstance(stored, str | bytes) else msgspec.json.decode(msgspec.json.encode(stored))
        return dataclasses.replace(self._item, value=copy)

    def _traced(self, value: object, before: bytes, *, pairs_lists: bool) -> StoredDocument | None:
        stored = self._item.value
        if self._is_text:
            try:
                stored = _EXACT_DECODER.decode(stored)
            except msgspec.DecodeError as error:  # A validator may make an object of any string.
                reraise_interruption(error)
                return None
        return StoredDocument(stored, value, msgspec.json.decode(before), pairs_lists=pairs_lists)

    def _to_store(self, result: object, after: bytes, document: StoredDocument | None) -> object:
        if isinstance(result, BYTES_TYPES):
            return bytes(result)
        if document is None:
            return self._item.value if after == self._before else msgspec.json.decode(after)
        stored = merged(document, result, msgspec.json.decode(after))
        if not self._is_text:
            return stored
        text = msgspec.json.encode(stored)
        return text if isinstance(self._item.value, bytes) else text.decode()

    def _checked(self, result: object, stored: object) -> tuple[object, object]:
        with converting(result):
            read_back = converted(self._with_copy_of(stored), self._type)
            check_same(result, read_back)
        return stored, read_back
