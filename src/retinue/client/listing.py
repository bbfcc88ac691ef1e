"""Joins the pages of a listing into the state of one version. `node/listings.py` has the node's side."""

import math
from collections.abc import Mapping
from typing import Any

from retinue.client.results import Listing, key_value
from retinue.errors import Compacted

PAGE_SIZE = 1000

ATTEMPTS = 3
"""How often a listing begins, if the node cannot give the changes to its earlier pages."""


def outlived(last: Compacted) -> Compacted:
    """The error of a listing that has used up its `ATTEMPTS`."""
    return Compacted(
        f"The keys could not be listed at one version: {ATTEMPTS} times, too much was written between two pages. List "
        f"a narrower prefix, or pause the writers. The last cause was: {last.detail}",
        **last.fields,
    )


class PartialListing:
    """The keys above `after` that a scan has read so far, as of the version of its latest page."""

    def __init__(self, prefix: str, after: str, limit: int | None) -> None:
        self._prefix, self._after, self._limit = prefix, after, limit
        self._items: dict[str, Mapping[str, Any]] = {}
        self._next: str | None = after
        self._version: int | None = None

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
        """Add the next page, and apply its changes to the earlier ones."""
        items = self._items
        for key, item in page.get("changed", {}).items():
            if item is None:
                items.pop(key, None)
            elif key > self._after:
                items[key] = item
        items.update([(item["key"], item) for item in page.get("items", ())])
        self._next = page.get("next")
        # A node of release 0.34 sends no changes. The version then stays, so that a watch from it misses none.
        if self._version is None or "changed" in page:
            self._version = page["version"]
        if self.is_complete:  # A value expires before its key is deleted, so no change may have reported that.
            time_ms = page.get("time_ms", 0)
            for key in [key for key, item in items.items() if item.get("expires_ms", math.inf) <= time_ms]:
                del items[key]

    def result(self) -> Listing:
        """The complete listing. New keys in earlier pages may have pushed its last keys beyond the limit."""
        assert self._version is not None, "a listing has a page"
        keys = sorted(self._items)[: self._limit]
        following = keys[-1] if len(keys) < len(self._items) else self._next
        return Listing(items=[key_value(self._items[key]) for key in keys], next=following, version=self._version)
