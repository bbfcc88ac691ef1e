"""Joins the pages of a listing into the state of one version. `node/listings.py` has the node's side."""

import math
from collections.abc import Mapping
from operator import attrgetter
from typing import Any, cast

from retinue.client.interruptions import reraise_interruption
from retinue.client.results import KeyValue, Listing, key_value
from retinue.client.values import typed
from retinue.core.keyspace.sorted_keys import is_passed
from retinue.errors import Compacted, WrongType

PAGE_SIZE = 1000

ATTEMPTS = 3
"""How often a listing begins, if the node cannot give the changes to its earlier pages."""


class Attempts:
    """The attempts of one scan or export. It begins again after `Compacted`, but not for ever."""

    def __init__(self) -> None:
        self._failed = 0

    def count_failure(self, error: Compacted) -> None:
        """Count a failed attempt, and raise `Compacted` if it was the last."""
        self._failed += 1
        if self._failed == ATTEMPTS:
            raise Compacted(
                f"The keys could not be listed at one version: {ATTEMPTS} times, too much was written between two "
                "pages. List a narrower prefix, pause the writers, or take a backup.",
                **error.fields,
            ) from error


def typed_item[Item: KeyValue](item: Item, value_type: Any) -> Item:
    """A key of a scan or a watch with a value of `value_type`. Raises `WrongType`, also for a collection."""
    if item.type != "string":
        raise WrongType(
            f"Key {item.key!r} is a {item.type}, whose elements a scan or a watch does not give: leave out `type`, and "
            "read the key with `get`.",
            key=item.key,
        )
    return cast("Item", typed(item, value_type))


class PartialListing:
    """The keys that a scan has read so far, as of the version of its latest page."""

    def __init__(
        self, prefix: str, after: str = "", limit: int | None = None, *, reverse: bool = False, value_type: Any = None
    ) -> None:
        self.path = "/reversed" if reverse else "/kv"
        """The route of the pages."""
        self._prefix, self._after, self._limit, self._reverse = prefix, after, limit, reverse
        self._value_type = value_type
        self._misfits: set[tuple[str, int]] = set()
        """The keys and versions whose values do not fit `_value_type`. A later page may still replace them."""
        self._items: list[KeyValue] = []
        self._changed: dict[str, Mapping[str, Any] | None] = {}
        """The changes that `_items` still lacks."""
        self._next: str | None = after
        self._version: int | None = None
        self._left_out: list[str] = []

    @property
    def _missing(self) -> float:
        return math.inf if self._limit is None else self._limit - len(self._items)

    @property
    def is_complete(self) -> bool:
        """Whether no further page is needed."""
        return self._next is None or self._missing <= 0

    def query(self) -> dict[str, object]:
        """The parameters of the request for the next page."""
        limit = min(PAGE_SIZE, self._missing)
        return {"prefix": self._prefix, "after": self._next, "since": self._version, "limit": limit}

    def add(self, page: Mapping[str, Any]) -> None:
        """Add the next page, with its changes to the earlier ones."""
        self._items += map(self._item, page.get("items", ()))
        self._changed |= page.get("changed", {})
        self._next, self._left_out = page.get("next"), page.get("left_out", self._left_out)
        # A node of release 0.34 sends no changes. The version then stays, so that a watch from it misses none.
        if self._version is None or "changed" in page:
            self._version = page["version"]
        if self.is_complete:  # The corrections may leave too few keys, and then further pages follow.
            self._correct(page.get("time_ms", 0))

    def _item(self, fields: Mapping[str, Any]) -> KeyValue:
        """Convert a key when its page arrives, because all keys at once would block an event loop for long."""
        item = key_value(fields)
        try:
            return item if self._value_type is None else typed_item(item, self._value_type)
        except WrongType as error:
            reraise_interruption(error)
            self._misfits.add((item.key, item.version))
            return item

    def _correct(self, time_ms: int) -> None:
        """Apply the changes, and drop the values that have expired by `time_ms`, even if no deletion says so yet."""
        items, changed = self._items, self._changed
        if changed:
            items = [item for item in items if item.key not in changed]
            present = (item for item in changed.values() if item is not None)
            items += [self._item(item) for item in present if not is_passed(item["key"], self._after, self._reverse)]
            items.sort(key=attrgetter("key"), reverse=self._reverse)
        self._items = [item for item in items if item.expires_ms is None or item.expires_ms > time_ms]
        self._changed = {}

    def result(self) -> Listing:
        """The complete listing. New keys in earlier pages may have pushed its last keys beyond the limit.

        Raises `WrongType` for its first value that does not fit.
        """
        assert self._version is not None, "a listing has a page"
        items = self._items[: self._limit]
        if self._misfits:  # The second conversion raises the error.
            items = [
                typed_item(each, self._value_type) if (each.key, each.version) in self._misfits else each
                for each in items
            ]
        following = self._next if self._missing >= 0 else items[-1].key
        return Listing(items=items, next=following, version=self._version, left_out=self._left_out)
