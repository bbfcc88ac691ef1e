"""Following the keys of a cluster: what `Client.watch` and `AsyncClient.watch` have in common, without any I/O.

A watch without `since` shows every key as it is, and then each change. It remembers which keys it has shown, with
their versions. So it can go on where a node no longer has the changes since the connection broke: it lists the keys
again, and shows what differs, deletions included. It does the same when the cluster was recreated; versions cannot be
compared then, so it shows every key.
"""

from __future__ import annotations

import random
from bisect import bisect_left
from dataclasses import dataclass

import msgspec

from retinue.client import arguments
from retinue.client.exchange import EVENTS
from retinue.client.router import PAGE_SIZE, SHORTEST_PAUSE_S, KeyValue, Router, Steps, key_value, query_of
from retinue.client.session import cluster_header, newer
from retinue.client.sse import EventParser
from retinue.errors import Compacted, Conflict, RetinueError

SILENCE_S = 15.0
"""Nodes send something every 5 s. After this time of silence, the node is gone or was cut off."""


class ClientClosed(Exception):
    """The client was closed while a watch was connecting. The watch ends without an error."""


@dataclass(frozen=True, kw_only=True)
class KeyChange(KeyValue):
    """A key that was written, or `deleted`: then its value is `None`."""

    deleted: bool


class Watching:
    """One watch: `connect`, then `feed` what comes until the connection ends, and again.

    `_since`: the user has seen all versions up to this one; `None` before the keys are listed. `_shown`: the keys that
    the user knows, with their versions; it stays empty for a watch that was told where to begin (not `_lists`).
    `_half`: changes of a version that has not come to its end. `_seen`: the cluster that these versions belong to, and
    the newest of them. `_page_ends`, `_page_versions`: the last key and the version of each page of the last list.
    """

    def __init__(self, rules: Router, prefix: str, since: int | None) -> None:
        self._rules = rules
        self._prefix = arguments.prefix_text(prefix)
        self._since = None if since is None else arguments.whole_number(since, "since")
        self._lists = since is None
        self._seen = rules.seen.state
        self._shown: dict[str, int] = {}
        self._page_ends: list[str] = []
        self._page_versions: list[int] = []
        self._half: list[KeyChange] = []
        self._parser = EventParser()
        self._pause_s = 0.0

    def connect(self) -> Steps[list[KeyChange]]:
        """Ask a node for what comes next; what the user is shown before that.

        Raises `Compacted` and `Conflict` for a watch that was told where to begin: it cannot tell what was deleted.
        """
        self._half, self._parser = [], EventParser()
        changes: list[KeyChange] = []
        while True:
            try:
                if self._since is None:
                    changes += yield from self._list()
                yield from self._open()
            except (Compacted, Conflict) as error:
                is_void = isinstance(error, Conflict) and self._rules.restarts(self._seen, error)
                if not self._lists or (self._since is None and not is_void):
                    raise
                self._since = None
                if is_void:
                    self._seen = self._rules.seen.state
                    self._shown = dict.fromkeys(self._shown, 0)
            else:
                return changes

    def _open(self) -> Steps[None]:
        path = "/watch" + query_of({"prefix": self._prefix, "since": self._since})
        pause_s, self._pause_s = self._pause_s, SHORTEST_PAUSE_S * random.uniform(0.5, 1)  # noqa: S311 - jitter
        headers = {"Accept": EVENTS, **cluster_header(self._seen.cluster)}
        response = yield from self._rules.ask("GET", path, headers=headers, pause_s=pause_s)
        if not response.is_stream:
            raise RetinueError("This is not a retinue node: its response to a watch is not a stream of events.")
        self._seen = self._seen._replace(cluster=self._seen.cluster or response.cluster)

    def _list(self) -> Steps[list[KeyChange]]:
        """How the keys differ now from what the user has seen.

        Writes may come between two pages. So the watch goes on from the version of the first.
        """
        session = self._rules.seen.state
        if session.generation == self._seen.generation:
            self._seen = self._seen._replace(token=newer(self._seen.token, session.token))
        listed: dict[str, KeyValue] = {}
        self._page_ends, self._page_versions = [], []
        after: str | None = ""
        while after is not None:
            page, self._seen = yield from self._rules.page(self._prefix, after, PAGE_SIZE, self._seen)
            listed.update((item.key, item) for item in page)
            self._page_versions.append(page.version)
            if (after := page.next) is not None:
                self._page_ends.append(after)
        self._since = self._page_versions[0]
        deleted = [_deleted(key, self._listed_at(key)) for key in self._shown if key not in listed]
        written = [item for key, item in listed.items() if item.version != self._shown.get(key)]
        self._shown = {key: item.version for key, item in listed.items()}
        return [*deleted, *(_changed(item, deleted=False) for item in written)]

    def _listed_at(self, key: str) -> int:
        """The version at which the last list showed this key, or its absence."""
        return self._page_versions[bisect_left(self._page_ends, key)]

    def feed(self, piece: bytes) -> list[KeyChange]:
        """The changes that are complete with this piece of the stream, in whole versions."""
        changes: list[KeyChange] = []
        for fields in self._parser.feed(piece):
            event = fields.get(b"event")
            if event in (b"put", b"delete"):
                told = msgspec.json.decode(fields[b"data"])
                self._half.append(_changed(key_value(told), deleted=event == b"delete"))
            elif event == b"error":
                self._rules.read_elsewhere()
            if b"cluster" in fields:
                self._seen = self._seen._replace(cluster=fields[b"cluster"].decode())
            if b"id" in fields:
                self._since = int(fields[b"id"])
                changes += filter(self._is_news, self._half)
                self._half = []
        self._seen = self._seen._replace(token=newer(self._seen.token, str(self._since)))
        if changes:
            last = changes[-1]
            self._rules.seen.learn(self._seen, self._seen.cluster, f"{last.answer['epoch']}.{last.version}")
        return changes

    def _is_news(self, change: KeyChange) -> bool:
        """Whether the user has not seen this, or something newer, in a list. A version may change a key repeatedly."""
        if not self._lists:
            return True
        if change.version <= self._listed_at(change.key):
            return False
        if change.deleted:
            return self._shown.pop(change.key, None) is not None
        self._shown[change.key] = change.version
        return True


def _changed(item: KeyValue, *, deleted: bool) -> KeyChange:
    return KeyChange(key=item.key, value=item.value, version=item.version, answer=item.answer, deleted=deleted)


def _deleted(key: str, version: int) -> KeyChange:
    """A deletion that a list has shown: `version` is that of the list."""
    return _changed(key_value({"key": key, "version": version}), deleted=True)
