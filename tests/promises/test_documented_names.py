"""Each name in `documented_names.ini` exists, so that a program which follows the previous manual finds it."""

import argparse
import builtins
import inspect
import os
import pkgutil
import re
import subprocess
import sys
import tomllib
from contextlib import closing
from http.client import HTTPConnection

import pytest
import yaml

import retinue
from retinue import errors
from retinue.cli import LABORATORY, build_parser
from retinue.dashboard import process
from retinue.lab.command import EXPERIMENTS
from retinue.plumbing.settings import DEFINITIONS
from tests.manual import ROOT, read_page
from tests.promises.documented_names import LIST, parse_names
from tests.promises.signatures import broken_arguments, parameters_of, parse_parameters
from tests.serving import PEER_SECRET, WAIT_S
from tests.waiting import wait_until

pytestmark = pytest.mark.main

NAMES = parse_names(LIST.read_text(encoding="utf-8"))
VARIABLES_OF_SETTINGS = {definition.name: definition.environment for definition in DEFINITIONS}


def names_of(kind):
    names = [name for name in NAMES if name.kind == kind]
    assert names, f"{LIST.name} has no section [{kind}]."
    return names


def missing_names(kind, exists):
    return [str(name) for name in names_of(kind) if not exists(name)]


def fail_for(missing):
    if missing:
        advice = f"Restore each, or change {LIST.name} and write an upgrade step into CHANGELOG.md."
        pytest.fail("\n".join(["These documented names are gone or have changed:", *missing, advice]), pytrace=False)


def python_problem(name):
    """How a Python name differs from its entry, or an empty text."""
    try:
        owner = pkgutil.resolve_name(name.owner)
    except ImportError, AttributeError:
        return "is gone"
    if not name.word:
        return ""
    if not hasattr(owner, name.word):
        is_field = any(name.word in inspect.get_annotations(base) for base in getattr(owner, "__mro__", ()))
        return "" if is_field and not name.signature else "is gone"
    found = getattr(owner, name.word)
    if inspect.iscoroutinefunction(found) != name.is_async:
        return "has changed between blocking and async"
    if not name.signature:
        return ""
    if not callable(found):
        return "can no longer be called"
    broken = broken_arguments(parse_parameters(name.signature), parameters_of(found))
    return f"has changed in the arguments {', '.join(broken)}" if broken else ""


def test_python():
    fail_for([f"{name} {problem}" for name in names_of("python") if (problem := python_problem(name))])


def test_errors():
    classes = vars(builtins) | vars(errors)

    def is_caught(name):
        return name.word in vars(errors) and issubclass(classes[name.word], classes.get(name.owner, ()))

    fail_for(missing_names("errors", is_caught))


def test_the_errors_need_no_import_of_their_own():
    subprocess.run([sys.executable, "-c", "import retinue; retinue.errors.ClusterError"], check=True)


def test_fixtures(tmp_path):
    plugin = tomllib.loads(read_page("pyproject.toml"))["project"]["entry-points"]["pytest11"]["retinue"]
    command = [sys.executable, "-m", "pytest", "--fixtures", "-p", plugin]
    variables = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    listed = subprocess.check_output(command, cwd=tmp_path, env=variables, text=True)
    fail_for(missing_names("fixtures", lambda name: re.search(rf"(?m)^{name.word}\b", listed)))


def flags_by_subcommand(parser, path=()):
    """The flags of a parser and of all parsers below it. A flag that the help hides counts, because it still works."""
    flags = {" ".join(path) or "retinue": {flag for action in parser._actions for flag in action.option_strings}}
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for word, subparser in action.choices.items():
                flags |= flags_by_subcommand(subparser, (*path, word))
    return flags


def is_offered(name, words_by_owner):
    return name.owner in words_by_owner and (not name.word or name.word in words_by_owner[name.owner])


def test_subcommands():
    parser = build_parser(LABORATORY)
    for experiment in EXPERIMENTS:  # An experiment gets its flags only when it is chosen.
        parser.parse_args(["lab", experiment])
    flags = flags_by_subcommand(parser)
    fail_for(missing_names("subcommands", lambda name: is_offered(name, flags)))


def test_settings():
    def exists(name):
        return f"RETINUE_{name.word.upper()}" in VARIABLES_OF_SETTINGS.get(name.word, ())

    fail_for(missing_names("settings", exists))


def test_aliases():
    fail_for(missing_names("aliases", lambda name: is_offered(name, VARIABLES_OF_SETTINGS)))


def test_variables():
    def is_in_source(name):
        return any(f'"{name.word}"' in file.read_text(encoding="utf-8") for file in (ROOT / name.owner).rglob("*.py"))

    fail_for(missing_names("variables", is_in_source))


def test_variables_of_files():
    fail_for(
        missing_names("variables of files", lambda name: re.search(rf"\$\{{?{name.word}\b", read_page(name.owner)))
    )


def test_scripts():
    """The subcommands are read from the script's `case`, because a call of the script would install packages."""

    def has_branch(name):
        branches = read_page(name.owner).partition("\ncase $subcommand in\n")[2]
        return any(name.word in labels.split(" | ") for labels in re.findall(r"(?m)^([\w |-]+)\)", branches))

    fail_for(missing_names("scripts", has_branch))


def test_services():
    fail_for(missing_names("services", lambda name: name.word in yaml.safe_load(read_page(name.owner))["services"]))


def fields_of(schema, api):
    """The fields that a JSON schema of the OpenAPI document allows, in any of its alternatives."""
    if "$ref" in schema:
        schema = api["components"]["schemas"][schema["$ref"].rpartition("/")[2]]
    fields = set(schema.get("properties", ()))
    for combination in ("anyOf", "oneOf", "allOf"):
        for part in schema.get(combination, ()):
            fields |= fields_of(part, api)
    return fields


def inputs_of(operation, api):
    parameters = {f"?{each['name']}" for each in operation.get("parameters", ()) if each["in"] == "query"}
    body = operation.get("requestBody", {}).get("content", {}).get("application/json", {})
    return parameters | fields_of(body.get("schema", {}), api)


def test_routes(alone):
    api = alone("GET", "/openapi.json").json()
    inputs = {
        f"{method.upper()} {path}": inputs_of(operation, api)
        for path, operations in api["paths"].items()
        for method, operation in operations.items()
    }
    fail_for(missing_names("routes", lambda name: is_offered(name, inputs)))


def test_metrics(nodes):
    """Some metrics need TLS, followers, or several commits to a disk."""
    nodes.secret = PEER_SECRET.encode()
    nodes.settings["tls"] = True
    nodes.start(1, 2, 0)
    nodes.wait_for(followers=2)

    def has_timed_its_commits():
        nodes.put("red")
        return nodes.status(0)["sync_ms"] is not None

    wait_until(has_timed_its_commits)
    metrics = nodes.send("GET", "/metrics").body.decode()
    fail_for(missing_names("metrics", lambda name: f"# TYPE {name.word} " in metrics))


@pytest.fixture
def dashboard(start_cluster):
    cluster = start_cluster(followers=1, write_quorum=0)
    yield process.start(cluster.data_dir)
    process.stop(cluster.data_dir)


def test_dashboard(dashboard):
    """A route exists if it serves the request, or refuses only its content."""
    headers = {"Authorization": f"Bearer {dashboard.token}", "Content-Type": "application/json"}

    def is_served(name):
        body = '{"value": 1}' if name.owner == "PUT" else None
        with closing(HTTPConnection("127.0.0.1", dashboard.port, timeout=WAIT_S)) as connection:
            connection.request(name.owner, name.word, body, headers)
            with connection.getresponse() as response:
                return response.status not in (401, 403, 404, 405)

    fail_for(missing_names("dashboard", is_served))


def test_each_kind_in_the_list_has_a_test():
    assert {name.kind for name in NAMES if f"test_{name.kind.replace(' ', '_')}" not in globals()} == set()


@pytest.mark.parametrize("name", [name for name in retinue.__all__ if name != "__version__"])
def test_each_public_signature_can_be_inspected(name):
    """Frameworks and `unittest.mock` read signatures, which evaluates their annotations."""
    public = getattr(retinue, name)
    methods = [each for word, each in vars(public).items() if inspect.isfunction(each) and not word.startswith("_")]
    assert all(isinstance(inspect.signature(each), inspect.Signature) for each in (public, *methods))
