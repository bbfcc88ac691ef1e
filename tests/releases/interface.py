"""Print everything that programs can depend on, one name a line: `python interface.py PORT`.

It describes whichever `retinue` is importable, so it uses only what all releases have. It starts a leader at PORT and
a follower at the next port, with their data in the current directory.
"""

from __future__ import annotations

import argparse
import contextlib
import http.client
import importlib
import inspect
import io
import json
import os
import re
import sys
import time

import redis

from retinue import cli, settings

EXPERIMENTS = ("quorum", "consistency", "staleness", "throughput", "faults", "ordering")

# Module, and the names of it that are public; None: all that it defines.
PYTHON = {
    "retinue": (
        "__version__",
        "Client",
        "AsyncClient",
        "Lock",
        "AsyncLock",
        "LocalCluster",
        "LocalNode",
        "database_url",
        "redis_access",
    ),
    "retinue.tokens": ("operator_token",),
    "retinue.errors": None,
    "retinue.client.blocking": ("Client", "call"),
    "retinue.client.asynchronous": ("AsyncClient", "Servers"),
    "retinue.client.exchange": ("Response", "Request", "NotSent", "AnswerLost"),
    "retinue.client.rules": ("KeyValue", "Listing", "WriteReceipt", "WriteOptions"),
    "retinue.client.watching": ("KeyChange",),
}

VALUE = {"key": "a", "value": "1"}
READS = ("/kv/a", "/get/a", "/read?key=a", "/kv", "/all", "/dump", "/data")
PROBES = ("/", "/ping", "/health", "/livez", "/readyz", "/status", "/config")
# Node (0 is the leader), method, path, body, headers.
REQUESTS = [
    (0, "PUT", "/kv/a", {"value": "1"}, {"Idempotency-Key": "once"}),
    (0, "PUT", "/kv/a", {"value": "1"}, {"Idempotency-Key": "once"}),
    (0, "PUT", "/kv/a", {"value": "2"}, {"Idempotency-Key": "once"}),
    (0, "PUT", "/kv/a", {"value": "1"}, {"If-None-Match": "*"}),
    (0, "PUT", "/kv/bytes", {"value": "/w==", "encoding": "base64"}, {}),
    (1, "PUT", "/kv/a", {"value": "1"}, {}),
    (0, "POST", "/batch", {"writes": [VALUE, {"key": "b", "value": 2}]}, {}),
    (0, "POST", "/set", {"key": "c", "value": "3"}, {}),
    (0, "POST", "/write", VALUE, {}),
    (0, "DELETE", "/kv/b", None, {}),
    (0, "DELETE", "/kv/b", None, {}),
    (0, "DELETE", "/delete/c", None, {}),
    (0, "PATCH", "/config", {"min_delay_ms": 1, "max_delay_ms": 2}, {}),
    (0, "PUT", "/kv/a", {"value": "delayed"}, {}),
    *((0, "GET", path, None, {}) for path in ("/kv/bytes", "/kv/b", "/get/b", "/leader", "/writes/2", "/nothing")),
    *((1, "GET", path, None, {}) for path in ("/replica", "/leader")),
    *((node, "GET", path, None, {}) for node in (0, 1) for path in (*READS, *PROBES)),
    (1, "POST", "/replicate", {"key": "bytes", "value": "1", "version": 100}, {}),  # No later write replaces it.
    (0, "POST", "/promote", {}, {}),
]
TRANSPORT_HEADERS = {"content-length", "transfer-encoding", "connection", "keep-alive", "date"}

COMMANDS = ["put a 1", "get a", "scan", "delete a", "get a", "status", "config", "nodes", "settings"]
COMMANDS += ["version", "token create --role read --file tokens", "lab presets", "simulate --seeds 1"]
COMMANDS += ["verify --timeout 0.5 --quiet 0.1"]  # finds the provisional entry of /replicate


def fields(value, path=""):
    """The paths of all members in a JSON value."""
    if isinstance(value, dict):
        for name, member in value.items():
            yield f"{path}.{name}"
            yield from fields(member, f"{path}.{name}")
    elif isinstance(value, list):
        for item in value:
            yield from fields(item, f"{path}[]")


def printed(words):
    """What the command prints on standard output."""
    output = io.TextIOWrapper(io.BytesIO(), encoding="utf-8")
    with contextlib.redirect_stdout(output), contextlib.suppress(SystemExit):
        cli.main(words)
    output.seek(0)
    return output.read()


def options(parser, verb):
    yield f"verb {verb}"
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, child in action.choices.items():
                yield from options(child, f"{verb} {name}")
        for flag in action.option_strings:
            yield f"flag {verb} {flag}"
            yield from (f"flag {verb} {flag} {choice}" for choice in action.choices or ())


def command_line():
    parser = cli.build_parser(laboratory=cli.LABORATORY)
    for name in EXPERIMENTS:  # An experiment gets its options when it is chosen.
        with contextlib.redirect_stdout(io.StringIO()), contextlib.suppress(SystemExit):
            parser.parse_args(["lab", name, "--help"])
    yield from options(parser, "retinue")
    for definition in settings.DEFINITIONS:
        yield f"setting {definition.name}"
        yield from (f"variable {name}" for name in definition.environment)


def arguments(name, function):
    """Each argument by its name; also by its position, and as optional, where that applies."""
    for place, argument in enumerate(inspect.signature(function).parameters.values()):
        if argument.kind in (argument.POSITIONAL_OR_KEYWORD, argument.KEYWORD_ONLY):
            yield f"python {name}({argument.name})"
        if argument.kind in (argument.POSITIONAL_OR_KEYWORD, argument.POSITIONAL_ONLY):
            yield f"python {name}({argument.name} at {place})"
        if argument.default is not argument.empty:
            yield f"python {name}({argument.name} optional)"


def members(name, value):
    yield f"python {name}"
    if inspect.isfunction(value):
        yield from arguments(name, value)
    elif inspect.isclass(value):
        own = [base for base in value.__mro__ if base.__module__.startswith("retinue")]
        if issubclass(value, Exception):
            yield from (f"python {name} is {base.__name__}" for base in value.__mro__[1:-2])
        for member in {each for base in own for each in (*vars(base), *inspect.get_annotations(base))}:
            if not member.startswith("_") or re.fullmatch("__(init|a?enter|a?exit|a?iter|len|getitem)__", member):
                yield from members(f"{name}.{member}", getattr(value, member, None))


def python_names():
    for module_name, names in PYTHON.items():
        try:
            module = importlib.import_module(module_name)
        except ModuleNotFoundError:
            continue
        defined = [
            name
            for name, value in vars(module).items()
            if not name.startswith("_") and (name.isupper() or getattr(value, "__module__", "") == module_name)
        ]
        for name in names or defined:
            if name != "TYPE_CHECKING" and hasattr(module, name):
                yield from members(f"{module_name}.{name}", getattr(module, name))


def request(port, method, path, body=None, headers=None):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        content = None if body is None else json.dumps(body)
        connection.request(method, path, content, {"Content-Type": "application/json", **(headers or {})})
        response = connection.getresponse()
        return response, response.read()


def schema_fields(schema, document, path=""):
    if "$ref" in schema:
        schema = document["components"]["schemas"][schema["$ref"].rpartition("/")[2]]
    for name, member in schema.get("properties", {}).items():
        yield f"{path}.{name}"
        yield from schema_fields(member, document, f"{path}.{name}")
    if isinstance(schema.get("items"), dict):
        yield from schema_fields(schema["items"], document, f"{path}[]")
    for part in (*schema.get("anyOf", ()), *schema.get("oneOf", ()), *schema.get("allOf", ())):
        yield from schema_fields(part, document, path)


def routes(port):
    document = json.loads(request(port, "GET", "/openapi.json")[1])
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            route = f"{method.upper()} {path}"
            yield f"route {route}"
            yield from (f"parameter {route} {each['name'].lower()}" for each in operation.get("parameters", ()))
            body = operation.get("requestBody", {}).get("content", {}).get("application/json", {})
            yield from (f"request {route} {name}" for name in schema_fields(body.get("schema", {}), document))


def wait_for_commit(port):
    """A follower has a write before it learns of the commit, and until then its reads have no session token."""
    deadline = time.monotonic() + 10
    while not request(port, "GET", READS[0])[0].getheader("retinue-session") and time.monotonic() < deadline:
        time.sleep(0.01)


def responses(port):
    for node, method, path, body, headers in REQUESTS:
        if (node, method, path) == (1, "GET", READS[0]):
            wait_for_commit(port + node)
        response, content = request(port + node, method, path, body, headers)
        asked = f"{('leader', 'follower')[node]} {method} {path} {response.status}"
        yield from (f"response {asked} {name}" for name in fields(json.loads(content)))
        yield from (
            f"header {asked} {name}" for name in {name.lower() for name in response.headers} - TRANSPORT_HEADERS
        )
    for node in (0, 1):
        for name, labels in re.findall(r"(?m)^(\w+)(\S*) ", request(port + node, "GET", "/metrics")[1].decode()):
            yield f"metric {name}"
            yield from (f"metric {name} {label}" for label in re.findall(r'(\w+)="', labels))


def redis_protocol(port):
    for node, role in enumerate(("leader", "follower")):
        resp_port = json.loads(request(port + node, "GET", "/config")[1])["resp_port"]
        with redis.Redis("127.0.0.1", resp_port, protocol=2, decode_responses=True) as client:
            client.response_callbacks.clear()
            yield from (f"redis {command[0].upper()}" for command in client.execute_command("COMMAND"))
            info = client.execute_command("INFO", "everything")
            yield from (f"redis INFO {role} {name}" for name in re.findall(r"(?m)^(\w+):", info))
            yield from (f"redis CONFIG GET {name}" for name in client.execute_command("CONFIG", "GET", "*")[::2])


def running_cluster(port):
    os.environ.update(PORT=str(port), FOLLOWER_COUNT="1", DATA_DIR="data", RETINUE_URL=f"http://127.0.0.1:{port}")
    os.environ.update(RETINUE_MIN_FREE_BYTES="0")
    try:
        yield from (f"output start {name}" for name in fields(json.loads(printed(["start", "--json"]))))
        yield from routes(port)
        yield from responses(port)
        yield from redis_protocol(port)
        bench = f"bench --url http://127.0.0.1:{port} --clients 1 --duration 0.1"
        for command in [*COMMANDS, *([bench, f"{bench} --quick"] if "bench" in cli.LABORATORY else [])]:
            output = json.loads(printed([*command.split(), "--json"]))
            yield from (f"output {command.partition(' --')[0]} {name}" for name in fields(output))
    finally:
        stopped = printed(["stop", "--json"])
    yield from (f"output stop {name}" for name in fields(json.loads(stopped)))


if __name__ == "__main__":
    print(*sorted({*command_line(), *python_names(), *running_cluster(int(sys.argv[1]))}), sep="\n")
