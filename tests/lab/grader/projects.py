"""Writes a variant as a compose project, and gives the commands that run it without Docker."""

import json
import shutil
import sys
from pathlib import Path
from urllib.parse import parse_qs

from tests.lab.grader.compose_files import COMMANDS, IMAGE, compose_files

SOLUTION = Path(__file__).parent / "solution"
SERVERS = {"python": "server.py", "perl": "server.pl"}


def write_project(folder, variant):
    server = SERVERS[variant.language]
    files = compose_files(variant) | {
        "Dockerfile": f"FROM {IMAGE}\nCOPY app /app\nCMD {json.dumps(COMMANDS[variant.language])}\n",
        f"app/{server}": (SOLUTION / server).read_text(encoding="utf-8"),
    }
    if variant.language == "python":
        files["app/settings.py"] = "".join(f"{name} = {value!r}\n" for name, value in settings(variant).items())
        files["app/routes.py"] = routes_source(variant.api)
    else:
        files["app/settings.pl"] = f"+{perl_literal(settings(variant))};\n"
    if variant.layout.data_directory:
        files["data/.gitkeep"] = ""
    for name, text in files.items():
        path = Path(folder, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")


def node_commands(folder, variant, ports):
    """The argv and the whole environment of each node of a written project, leader first, on these loopback ports.

    Each node is a process, and writes nothing to the folder.
    """
    layout = variant.layout
    server = str(Path(folder, "app", SERVERS[variant.language]).resolve())
    argv = [sys.executable, "-I", "-S", server]
    if variant.language == "perl":
        argv = [shutil.which("perl") or "perl", server]
    urls = [f"http://127.0.0.1:{port}" for port in ports]
    leader = {"ROLE": "leader", layout.followers_variable: ",".join(urls[1:])} | variant.environment
    follower = {"ROLE": "follower", "LEADER_URL": urls[0]}
    if layout.variables_on_followers:
        follower |= variant.environment
    nodes = {"leader": leader} | {f"follower{number}": follower for number in range(1, len(ports))}
    return {
        name: (list(argv), environment | {"BIND": "127.0.0.1", layout.port_variable: str(port)})
        for (name, environment), port in zip(nodes.items(), ports, strict=True)
    }


def settings(variant):
    api, layout = variant.api, variant.layout
    return {
        "PORT": layout.port,
        "PORT_VARIABLE": layout.port_variable,
        "FOLLOWERS": layout.follower_list_text() if layout.follower_list == "in the code" else "",
        "FOLLOWERS_VARIABLE": layout.followers_variable,
        "QUORUM_VARIABLE": variant.quorum_variable,
        "DELAY_VARIABLES": variant.delay_variables,
        "UNITS_PER_SECOND": variant.units_per_second,
        "INTEGER_DELAYS": variant.delay_unit == "integer ms",
        "SCHEMA": api.schema,
        "VERSIONS": api.versions,
        "WRITE_STATUS": api.write_status,
        "ABSENT_STATUS": api.absent_status,
        "FAILURE_STATUS": api.failure_status,
        "FOLLOWER_WRITES": api.follower_writes,
        "FAULTS": dict(variant.faults),
        "HOSTILE": variant.hostile,
        "QUIRK": variant.quirk,
    }


def routes_source(api):
    """A module with the method, the path and the query fields of each route."""
    routes = {
        "write": api.write,
        "read": api.read,
        "follower read": api.follower_read,
        "dump": api.dump,
        "delete": api.delete,
        "replicate": api.replicate,
        "health": api.health,
        "openapi": "GET /openapi.json" if api.openapi else None,
    }
    lines = []
    for name, route in routes.items():
        if route:
            method, target = route.split()
            path, _, query = target.partition("?")
            source = f'"/".join({json.dumps(path.split("/"))})' if api.found_in == "openapi" else json.dumps(path)
            lines.append(f'    "{name}": ("{method}", {source}, {json.dumps(list(parse_qs(query)))}),\n')
    return f"ROUTES = {{\n{''.join(lines)}}}\n"


def perl_literal(value):
    if isinstance(value, dict):
        return "{" + ", ".join(f"'{name}' => {perl_literal(item)}" for name, item in value.items()) + "}"
    if isinstance(value, tuple):
        return "[" + ", ".join(map(perl_literal, value)) + "]"
    return f"'{value}'" if isinstance(value, str) else str(int(value or 0))
