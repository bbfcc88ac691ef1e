"""Response schemas of servers other than retinue, each learned from an example response.

The place at which a known value appeared in the example is taken to be the place of every value.
"""

import re
from collections import deque
from collections.abc import Iterator
from typing import Any, NamedTuple

import msgspec

from retinue.client.exchange import Response
from retinue.lab.targets.dialects import Route, error_message

Path = tuple[str | int | None, ...]
"""Field names and list indexes into a JSON document. `None` stands for the field that is named like the key."""

MAX_DEPTH = 8
MAX_TEXT_CHARS = 4096
"""The number of characters at the start of a string that are searched for a value."""
CONTEXT_CHARS = 12
"""The number of characters on each side by which a value inside a longer string is recognised."""


def document_of(response: Response) -> Any:
    """The body as JSON, or else as text."""
    try:
        return response.json()
    except ValueError:
        return response.body.decode("utf-8", "replace").strip()


def _strings(document: Any) -> Iterator[tuple[Path, str]]:
    """All strings of a document with their paths, the shallow ones first."""
    waiting: deque[tuple[Path, Any]] = deque([((), document)])
    while waiting:
        path, part = waiting.popleft()
        if isinstance(part, str):
            yield path, part
        elif isinstance(part, dict | list) and len(path) < MAX_DEPTH:
            steps = part.items() if isinstance(part, dict) else enumerate(part)
            waiting.extend(((*path, step), inner) for step, inner in steps)


def _locate(document: Any, wanted: str) -> tuple[Path, str] | None:
    """The path and text of the string in a document that equals `wanted`, or else of the first that contains it."""
    found = [(path, text) for path, text in _strings(document) if wanted in text[:MAX_TEXT_CHARS]]
    return min(found, key=lambda each: each[1] != wanted, default=None)


def _follow(document: Any, path: Path, key: str) -> Any:
    """The part of a document at a path; `None` if it has none."""
    for step in path:
        if isinstance(step, int):
            document = document[step] if isinstance(document, list) and step < len(document) else None
        else:
            document = document.get(key if step is None else step) if isinstance(document, dict) else None
    return document


class ValueSchema(NamedTuple):
    """The place of a value in a document."""

    path: Path
    before: str = ""
    """The text before the value, if the value is part of a longer string; `after` is the text after it.

    In both, `{key}` stands for the key.
    """
    after: str = ""

    @classmethod
    def learn(cls, document: Any, key: str, value: str) -> ValueSchema | None:
        """The schema of a document that has this value; `None` if it does not have it."""
        if (found := _locate(document, value)) is None:
            return None
        before, _, after = (part.replace(key, "{key}") for part in found[1].partition(value))
        return cls(tuple(None if step == key else step for step in found[0]), before, after)

    def value_in(self, document: Any, key: str) -> str | None:
        """The value in a document, as JSON unless it is a string; `None` if there is none."""
        found = _follow(document, self.path, key)
        if found is None or not isinstance(found, str):
            return None if found is None else msgspec.json.encode(found).decode()
        if not self.before and not self.after:
            return found
        before, after = self.before.replace("{key}", "\0"), self.after.replace("{key}", "\0")
        start = _pattern(before[-CONTEXT_CHARS:], key) or "^"
        end = _pattern(after[:CONTEXT_CHARS], key) or "$"
        match = re.search(f"{start}(.*?){end}", found[:MAX_TEXT_CHARS])
        return match[1] if match else None


def _pattern(context: str, key: str) -> str:
    """A regular expression for the text beside a value. Its numbers may change, as versions do."""
    return re.sub(r"\d+", r"\\d{1,20}", re.escape(context)).replace("\0", re.escape(key))


class DumpSchema(NamedTuple):
    """The place of the rows in a dump, and of key and value in a row."""

    rows: Path
    key: Path | None
    """The path of the key in a row; `None` if the rows are the fields of an object, named by their keys."""
    value: ValueSchema

    @classmethod
    def learn(cls, document: Any, key: str, value: str) -> DumpSchema | None:
        """Learn a dump's schema from a response `document` that has this key and value; `None` if it is no dump."""
        if (found := ValueSchema.learn(document, key, value)) is None:
            return None
        for depth in reversed(range(len(found.path))):
            step, inner = found.path[depth], found._replace(path=found.path[depth + 1 :])
            if step is None:
                return cls(found.path[:depth], None, inner)
            named = _locate(_follow(document, found.path[: depth + 1], key), key)
            if isinstance(step, int) and named is not None and named[1] == key:
                return cls(found.path[:depth], named[0], inner)
        return None

    def values_in(self, document: Any) -> dict[str, str]:
        """All values by key. Raises `ValueError` if the document has another schema."""
        rows = _follow(document, self.rows, "")
        if rows is None or rows in ({}, []):
            return {}
        if not isinstance(rows, dict if self.key is None else list):
            raise ValueError("The response is not a collection of keys and values.")
        pairs = rows.items() if isinstance(rows, dict) else ((_follow(row, self.key or (), ""), row) for row in rows)
        values = {key: self.value.value_in(row, key) for key, row in pairs if isinstance(key, str)}
        return {key: value for key, value in values.items() if value is not None}


class ReadRoute(NamedTuple):
    """A route that reads one key, and the schema of its responses."""

    route: Route
    schema: ValueSchema | DumpSchema
    """A `DumpSchema` if the server can only return all keys at once."""
    absent_status: int = 404
    absent_values: frozenset[str] = frozenset()
    """What stands in the place of the value if the key is absent, such as "not found"; `{key}` stands for the key."""

    def request(self, key: str) -> tuple[str, str, Any]:
        """Method, path and body of a read."""
        body = None if isinstance(self.schema, DumpSchema) else self.route.body(key)
        return self.route.method, self.route.address(key), body

    def value_in(self, response: Response, key: str) -> str | None:
        """The value in a response; `None` for an absent key. Raises `ValueError` if the read failed."""
        if not 200 <= response.status < 300:
            if response.status in (404, 410, self.absent_status):
                return None
            raise ValueError(error_message(response))
        document = document_of(response)
        if isinstance(self.schema, DumpSchema):
            return self.schema.values_in(document).get(key)
        value = self.schema.value_in(document, key)
        return None if value is None or value.replace(key, "{key}") in self.absent_values else value

    def knowing_absent(self, response: Response, key: str) -> ReadRoute:
        """A copy of this route that recognises an absent key, given the response for such a key."""
        if not 200 <= response.status < 300:
            return self._replace(absent_status=response.status)
        value = self.value_in(response, key)
        known = self.absent_values if value is None else self.absent_values | {value.replace(key, "{key}")}
        return self._replace(absent_values=known)


class Dumper(NamedTuple):
    """A route that returns all keys, and the schema of its responses."""

    route: Route
    schema: DumpSchema
    has_deleted: bool = False
    """Whether the dump still lists the values of deleted keys, so that only its keys can be used."""

    def values_in(self, response: Response) -> dict[str, str]:
        """All values by key. Raises `ValueError` if the dump failed."""
        if not 200 <= response.status < 300:
            raise ValueError(error_message(response))
        return self.schema.values_in(response.json())
