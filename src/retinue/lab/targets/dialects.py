"""HTTP dialects: the routes of a server's API, built in or given by the user."""

import json
import re
from typing import Any, NamedTuple

from retinue.client.exchange import Response, quoted
from retinue.errors import SettingsError
from retinue.plumbing.redaction import redact

MS = 1000.0
EXCERPT_CHARS = 300

_PLACEHOLDER = re.compile(r"\{(key|value)\}")
_ROUTE = re.compile(r'([A-Z]+) +(/[!-~]*)(?: +(\{.*\}|".*"))?')


class Route(NamedTuple):
    """A route, such as `GET /get/{key}`. The JSON body has the key and the value, unless the path has them."""

    method: str
    path: str
    """The route's URL path, with any query. Both may have the placeholders `{key}` and `{value}`."""
    template: str = ""
    """A custom JSON body, with `{key}` and `{value}` in its strings. If it is empty, the body has those two fields."""

    def __str__(self) -> str:
        return f"{self.method} {self.path} {self.template}".rstrip()

    @property
    def bare_path(self) -> str:
        """The path without its query."""
        return self.path.partition("?")[0]

    def address(self, key: str, value: str | None = None) -> str:
        """The path for a key and, in a write, its value. Raises `BadRequest` for text that is not UTF-8."""
        return _PLACEHOLDER.sub(lambda name: quoted(key if name[1] == "key" else value or ""), self.path)

    def body(self, key: str, value: str | None = None) -> Any:
        """The JSON body for this key, with the value if it is a write; `None` if there is no body."""
        if self.template:
            return _filled(json.loads(self.template), {"key": key, "value": value or ""})
        given = {"key": key} if value is None else {"key": key, "value": value}
        return {name: text for name, text in given.items() if f"{{{name}}}" not in self.path} or None


def _filled(template: Any, texts: dict[str, str]) -> Any:
    if isinstance(template, dict):
        return {_filled(name, texts): _filled(field, texts) for name, field in template.items()}
    if isinstance(template, list):
        return [_filled(item, texts) for item in template]
    return _PLACEHOLDER.sub(lambda name: texts[name[1]], template) if isinstance(template, str) else template


class Dialect(NamedTuple):
    """A server's routes to write, read, dump and delete; `None` for one that it lacks."""

    name: str
    write: Route
    read: Route
    dump: Route | None = None
    delete: Route | None = None

    @property
    def routes(self) -> str:
        """The routes, as `--dialect` takes them."""
        return ", ".join(str(route) for route in self[1:] if route is not None)

    def __str__(self) -> str:
        return f"{self.name} ({self.routes})"


OWN = "of its own"
"""The `name` of every `Dialect` that is not built in, but given as routes or discovered."""

DIALECTS = {
    name: Dialect(name, *(Route(*route.split()) for route in routes.split(",")))
    for name, routes in {
        "canonical": "PUT /kv/{key}, GET /kv/{key}, GET /dump, DELETE /kv/{key}",
        "set": "POST /set, GET /get/{key}, GET /all, DELETE /delete/{key}",
        "write": "POST /write, GET /read?key={key}, GET /dump",
    }.items()
}

HOW_TO_NAME = (
    f"--dialect {', '.join(DIALECTS)}, or its own routes to write and read and, if it has them, to dump and delete, "
    'such as --dialect "POST /set, GET /get/{key}, GET /all, DELETE /delete/{key}"'
)


def named_dialect(text: str) -> Dialect:
    """Parse a dialect name or a list of routes. Raises `SettingsError` for anything else."""
    if text in DIALECTS:
        return DIALECTS[text]
    matches = [_ROUTE.fullmatch(part) for part in re.split(r"\s*,\s*(?=[A-Za-z]+ +/|\w*$)", text.strip())]
    routes = [Route(match[1], match[2], match[3] or "") for match in matches if match]
    if len(routes) != len(matches) or not 2 <= len(routes) <= 4:
        raise SettingsError(f"--dialect={text} is not known: use {HOW_TO_NAME}.")
    for route in routes:
        _check_placeholders(route, is_write=route is routes[0])
    write, read, *others = routes
    if len(others) == 1 and re.search(r"(?i)delete|remove|\{key\}", str(others[0])):
        return Dialect(OWN, write, read, None, others[0])
    return Dialect(OWN, write, read, *others)


def _check_placeholders(route: Route, *, is_write: bool) -> None:
    allowed = {"key", "value"} if is_write else {"key"}
    for name in sorted({*re.findall(r"\{(\w+)\}", str(route))} - allowed):
        raise SettingsError(
            f"--dialect: {route} has {{{name}}}, which cannot be filled in: use {{key}}, and in the write {{value}}."
        )
    try:
        route.body("", "")
    except ValueError as error:
        raise SettingsError(f"--dialect: the body of {route} is not JSON ({error}): correct it.") from None


def excerpt(response: Response) -> str:
    """The beginning of a response's body, on one line."""
    text = " ".join(response.body[: 4 * EXCERPT_CHARS].decode("utf-8", "replace").split())
    return redact(text if len(text) <= EXCERPT_CHARS else f"{text[: EXCERPT_CHARS - 3]}...")


def error_message(response: Response) -> str:
    """The error message in a response, or else its status."""
    body = response.json_object
    message = next((body[name] for name in ("detail", "error", "message") if isinstance(body.get(name), str)), "")
    return redact(message[:2000]) or f"The server responded with HTTP status {response.status}."
