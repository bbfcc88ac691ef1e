"""Candidate routes for discovery: from an OpenAPI description, from paths in a project's source, and the usual ones."""

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from retinue.lab.targets.dialects import Route

MAX_PATHS = 80

_USUAL_WRITES = (
    "/kv/{key}",
    "/write",
    "/set",
    "/put",
    "/write/{key}",
    "/set/{key}",
    "/put/{key}",
    "/set/{key}/{value}",
    "/kv",
)
_USUAL_READS = ("/kv/{key}", "/get/{key}", "/read/{key}", "/read", "/get", "/kv", "/data/{key}", "/store/{key}")
_USUAL_DUMPS = ("/dump", "/all", "/data", "/store", "/kv", "/state", "/get_all", "/read_all", "/snapshot", "/keys")
_USUAL_DELETES = ("/kv/{key}", "/delete/{key}", "/delete")

_NEVER = re.compile(
    r"(?i)replicat|/repl?(/|$)|internal|sync|config|quorum|delay|reset|clear|flush|wipe|shut|kill|crash|stop|restart"
    r"|promote|elect|regist|admin|docs|swagger|openapi|watch|events|stream|bench|test|analy|check_?all|metrics"
)
"""A pattern for the URL paths that discovery never tries, such as those that replicate, reset, configure or stream."""
_WRITING = re.compile(r"(?i)(?<![a-z])(write|set|put|kv)")
_STORING = re.compile(r"(?i)(?<![a-z])(key|store|data|value|item|entr|record|save|add|update|insert)")
_READING = re.compile(r"(?i)(?<![a-z])(read|get|fetch|lookup)")
_DELETING = re.compile(r"(?i)(?<![a-z])(del|remove|unset|erase)")
_KEY_NAME = re.compile(r"(?i)k|name|id|.*key")
_VALUE_NAME = re.compile(r"(?i)v|val|data|content|.*value")


class ApiOperation(NamedTuple):
    """An operation of an OpenAPI description."""

    method: str
    path: str
    query: tuple[str, ...]
    fields: tuple[str, ...]
    """The names of the fields in the operation's JSON body."""


def with_placeholders(path: str) -> str:
    """A path with `{key}` and `{value}` for its parameters, in the syntax of any framework."""
    names = iter(("{key}", "{value}"))
    return re.sub(r"\{[^}/]*\}|<[^>/]*>|(?<=/)[:*]\w*", lambda _: next(names, "x"), path)


def operations_in(description: Any) -> list[ApiOperation]:
    """The operations of an OpenAPI description. Malformed parts are skipped."""
    found = []
    for path, methods in list(_object(description, "paths").items())[:MAX_PATHS]:
        for method, operation in _object(methods).items():
            parameters = _object(operation).get("parameters")
            listed = map(_object, parameters if isinstance(parameters, list) else ())
            query = [str(parameter.get("name")) for parameter in listed if parameter.get("in") == "query"]
            schema = _object(operation, "requestBody", "content", "application/json", "schema")
            schema = _object(description, *str(schema["$ref"]).split("/")[1:]) if "$ref" in schema else schema
            if re.fullmatch(r"/[!-~]*", path):
                fields = tuple(_object(schema, "properties"))
                found.append(ApiOperation(method.upper(), with_placeholders(path), tuple(query), fields))
    return found


def _object(document: Any, *path: str) -> dict[str, Any]:
    for name in path:
        document = document.get(name) if isinstance(document, dict) else None
    return document if isinstance(document, dict) else {}


def _described(operation: ApiOperation, *, with_value: bool) -> Route | None:
    """The route of an operation that takes a key and, if wanted, a value."""
    path, body = operation.path, {}
    for placeholder, pattern in (("{key}", _KEY_NAME), ("{value}", _VALUE_NAME))[: 1 + with_value]:
        in_query = next((name for name in operation.query if name.isascii() and pattern.fullmatch(name)), None)
        in_body = next((name for name in operation.fields if pattern.fullmatch(name)), None)
        if in_body is not None:
            body[in_body] = placeholder
        elif in_query is not None and in_query.isidentifier() and placeholder not in path:
            path += f"{'&' if '?' in path else '?'}{in_query}={placeholder}"
        elif placeholder not in path:
            return None
    route = Route(operation.method, path)
    is_usual = (route.body("{key}", "{value}" if with_value else None) or {}) == body
    return route if is_usual else route._replace(template=json.dumps(body))


def _rank(path: str) -> int:
    return 0 if _WRITING.search(path) else 1 if _STORING.search(path) else 2


def is_usual_write(route: Route) -> bool:
    """Whether the path alone says that this route writes."""
    return _rank(route.bare_path) == 0


class Candidates:
    """The routes to try, the likeliest first.

    `source_paths` come from the project of a cluster that was started for the purpose. Without them, the server may be
    in use, and only routes whose names or parameters say that they write or delete one key are tried for that.
    """

    def __init__(self, operations: Sequence[ApiOperation], source_paths: Sequence[str] = ()) -> None:
        self._operations = [operation for operation in operations if not _NEVER.search(operation.path)]
        self._is_disposable = bool(source_paths)
        known = [operation.path for operation in self._operations] + [*map(with_placeholders, source_paths)]
        self._paths = sorted(dict.fromkeys(path for path in known if not _NEVER.search(path)), key=_rank)[:MAX_PATHS]

    def writes(self) -> list[Route]:
        """Routes that may store a value."""
        described = self._described(("POST", "PUT"), with_value=True)
        if not self._is_disposable:
            described = [route for route in described if not route.template or is_usual_write(route)]
        paths = [path for path in self._paths if self._is_disposable or _rank(path) == 0]
        routes = [*described, *(route for path in (*paths, *_USUAL_WRITES) for route in _write_forms(path))]
        routes = [route for route in routes if not _DELETING.search(route.path) and not _READING.search(route.path)]
        return [*dict.fromkeys(routes)]

    def reads(self) -> list[Route]:
        """Routes that may return the value of a key."""
        paths = [path for path in (*self._paths, *_USUAL_READS) if _is_harmless(path)]
        paths.sort(key=lambda path: not ("{key}" in path or _READING.search(path)))
        routes = [route for route in self._described(("GET",), with_value=False) if _is_harmless(route.path)]
        routes += [Route("GET", path if "{key}" in path else f"{path}?key={{key}}") for path in paths]
        routes += [Route("POST", path) for path in self._paths if "{" not in path and _READING.search(path)]
        return [*dict.fromkeys(routes)]

    def dumps(self) -> list[Route]:
        """Routes that may return all keys. A read without a key is one of them."""
        paths = (*(path for path in _USUAL_DUMPS if path in self._paths), *self._paths, *_USUAL_DUMPS, *_USUAL_READS)
        return [Route("GET", path) for path in dict.fromkeys(paths) if "{" not in path and _is_harmless(path)]

    def deletes(self, write: Route) -> list[Route]:
        """Routes that may delete a key."""
        routes = self._described(("DELETE",), with_value=False)
        if not self._is_disposable:
            routes = [route for route in routes if route.path == write.path or _DELETING.search(route.path)]
        own = write.bare_path.removesuffix("/{value}")
        for path in (own, *self._paths, *_USUAL_DELETES):
            is_named = bool(_DELETING.search(path))
            if "{key}" in path and "{value}" not in path and (is_named or self._is_disposable or path == own):
                routes += [Route(method, path) for method in ("DELETE", "POST")[: 1 + is_named]]
            elif "{" not in path and (is_named or (self._is_disposable and path == own)):
                routes += [Route("DELETE", f"{path}?key={{key}}"), Route("DELETE", path)]
                routes += [Route("POST", path)] if is_named else []
        return [*dict.fromkeys(routes)]

    def _described(self, methods: Iterable[str], *, with_value: bool) -> list[Route]:
        operations = sorted((each for each in self._operations if each.method in methods), key=lambda o: _rank(o.path))
        return [route for each in operations if (route := _described(each, with_value=with_value)) is not None]


def _is_harmless(path: str) -> bool:
    return "{value}" not in path and not _DELETING.search(path)


def _write_forms(path: str) -> Iterator[Route]:
    """The routes that may write at `path`, with the key and the value in the JSON body, the query, or the path."""
    methods = ("PUT", "POST") if "{key}" in path else ("POST", "PUT")
    yield from (Route(method, path) for method in methods)
    if "{value}" not in path:
        query = "value={value}" if "{key}" in path else "key={key}&value={value}"
        yield from (Route(method, f"{path}?{query}") for method in methods)
        if "{key}" in path:
            for template in ('{"key": "{key}", "value": "{value}"}', '"{value}"'):
                yield from (Route(method, path, template) for method in methods)
        else:
            yield from (Route(method, f"{path}?key={{key}}") for method in methods)
