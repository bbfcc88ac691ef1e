"""Turns a recipe into a snippet: shell lines for one solution, which a user pastes into bash or zsh.

A snippet is a subshell, so its `wait` ignores the user's other jobs, and its names do not outlive it. It uses a new key
each time. It has no comments, which an interactive zsh would run. A solution's text is always quoted.
"""

import json
import math
import re
import shlex
import textwrap
from collections.abc import Sequence
from typing import NamedTuple

from retinue.client.exchange import parse_address
from retinue.lab.grader.probes.recipes import Recipe
from retinue.lab.targets.dialects import Route
from retinue.lab.targets.foreign.discovery import Api
from retinue.lab.targets.foreign.schemas import DumpSchema, ReadRoute
from retinue.plumbing.redaction import MASK, redact

WIDTH = 84
"""The longest line of a snippet that fits on a printed page."""
SETTLE_MARGIN_S = 2
TIMEOUT_S = 35
"""The timeout of curl. It is longer than a probe waits for the response of a leader without followers."""
_KEY, _VALUE = "SNIPPETKEY", "SNIPPETVALUE"
_VARIABLES = {_KEY: '"$key"', _VALUE: '"$key-$1"'}
"""The shell expressions that replace the placeholders for the key and the value in a snippet.

A value begins with its key, so it can be found in a dump of any schema.
"""
_SET_THE_URLS = "Set LEADER to the leader's URL, and FOLLOWERS to the followers' URLs, with spaces between them."


class UserAccess(NamedTuple):
    """How a user reaches the nodes."""

    urls: Sequence[str] = ()
    """The nodes' URLs, the leader first. Empty for a project, whose ports were those of a temporary project copy."""
    has_token: bool = False


def preparation(recipe: Recipe, access: UserAccess, settings: str, lines: Sequence[str] = ()) -> str:
    """What a user must know before running the snippet with these lines, in sentences."""
    sentences = [f"Start the project with {settings}."] if settings else []
    if not access.urls and _mentions(recipe.steps, "write_key"):
        sentences.append(_SET_THE_URLS)
    if access.urls:
        sentences.append("The server must be running, with the settings that it had during the check.")
    if access.has_token:
        sentences.append("It takes the token from RETINUE_TOKEN.")
    if any(MASK in line for line in lines):
        sentences.append(f"Type the secret of your route in place of {MASK}.")
    return " ".join([*sentences, recipe.note]).strip()


def snippet(recipe: Recipe, access: UserAccess, api: Api | None, longest_ms: float) -> list[str]:
    """The lines of a recipe, after the definitions that they use. A send takes at most `longest_ms`."""
    definitions = {
        **_nodes(access),
        "prefix": ["prefix=check$(od -An -N4 -tx4 /dev/urandom | tr -d ' ')"],
        "key": ["key=${prefix}x"],
        "settle_s": [f"settle_s={math.ceil(longest_ms / 1000) + SETTLE_MARGIN_S}"],
        "request": _request(access),
    }
    if api is not None:
        definitions |= _operations(api)
    lines = [*recipe.steps]
    for name, definition in reversed(definitions.items()):
        if _mentions(lines, name):
            lines = definition + lines
    sign = textwrap.wrap(f"The defect shows if {recipe.sign}.", WIDTH - len("echo ''"))
    return ["(", *lines, *(f"echo {shlex.quote(line)}" for line in sign), ")"]


def _mentions(lines: Sequence[str], name: str) -> bool:
    return any(re.search(rf"\b{name}\b", line) for line in lines)


def _nodes(access: UserAccess) -> dict[str, list[str]]:
    if not access.urls:
        # Unlike a variable, the output of a command is split into words by zsh too.
        return {"leader": ["leader=${LEADER:?}"], "followers": ['followers=($(echo "${FOLLOWERS:?}"))']}
    leader, *followers = (shlex.quote(parse_address(url).url) for url in access.urls)
    return {"leader": [f"leader={leader}"], "followers": _wrapped(["followers=(", *followers, ")"], "", "")}


def _request(access: UserAccess) -> list[str]:
    """The shell function `request`, which prints a response, its status and its time in one line. It uses no proxy."""
    words = ["curl -sSg", f"-m {TIMEOUT_S}", "--noproxy '*'", "-w ' (status %{http_code}, %{time_total} s)'"]
    if access.has_token:
        words.append('-H "Authorization: Bearer $RETINUE_TOKEN"')
    return ["request() {", *_wrapped([*words, '"$@" 2>&1', "| tr -d '[:cntrl:]'"]), "}"]


def _operations(api: Api) -> dict[str, list[str]]:
    """The shell functions that write, delete and read the key, by name."""
    write, delete = api.dialect.write, api.dialect.delete
    calls = {"write_key": (_arguments(write, '"${2:-$leader}"', _VALUE), "write $1")}
    if delete is not None:
        calls["delete_key"] = (_arguments(delete, '"$leader"'), "delete")
    if api.reader is not None:
        calls["read_leader"] = (_read_arguments(api.reader, '"$leader"'), "leader")
    if api.follower_reader is not None:
        calls["read_follower"] = (_read_arguments(api.follower_reader, '"$1"'), "follower $1")
    return {name: _function(name, arguments, label) for name, (arguments, label) in calls.items()}


def _function(name: str, arguments: Sequence[str], label: str) -> list[str]:
    # Inside double quotes, an interactive bash would expand a `!` of the arguments in spite of their own quotes.
    call = _wrapped(["response=$(request", *arguments[:-1], f"{arguments[-1]})"])
    return [f"{name}() {{", *call, f"  printf '%s\\n' \"{label}: $response\"", "}"]


def _read_arguments(reader: ReadRoute, node: str) -> list[str]:
    if not isinstance(reader.schema, DumpSchema):
        return _arguments(reader.route, node)
    value_and_status = '| grep -oE "$key-[a-z0-9]+|curl: .*|\\(status [0-9]{3}, .*"'
    return [*_arguments(reader.route, node, has_body=False), value_and_status, "| tr '\\n' ' '"]


def _arguments(route: Route, node: str, value: str | None = None, *, has_body: bool = True) -> list[str]:
    """The arguments of curl for a request to the node with this shell expression."""
    path = "&".join(map(redact, route.address(_KEY, value).split("&")))
    words = [] if route.method == "GET" else [f"-X {shlex.quote(route.method)}"]
    words.append(node + _quoted(path))
    if has_body and (body := route.body(_KEY, value)) is not None:
        words += ["-H 'Content-Type: application/json'", f"-d {_quoted(json.dumps(body))}"]
    return words


def _quoted(text: str) -> str:
    """A shell word in which only the key and the value are expanded."""
    parts = re.split(f"({_KEY}|{_VALUE})", text)
    return "".join(_VARIABLES.get(part) or shlex.quote(part) for part in parts if part)


def _wrapped(words: Sequence[str], indent: str = "  ", continuation: str = " \\") -> list[str]:
    """Wrap the words of one shell command into lines of at most `WIDTH`, as far as the words allow."""
    lines = [indent + words[0]]
    for word in words[1:]:
        if len(f"{lines[-1]} {word}{continuation}") > WIDTH:
            lines[-1] += continuation
            lines.append(f"{indent}  {word}")
        else:
            lines[-1] += f" {word}"
    return lines
