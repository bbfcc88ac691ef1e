"""OpenAPI 3.1 document, generated from the route table, its schemas and its examples.

Rules that a schema cannot express are in the text: a key's length counts UTF-8 bytes, every write accepts `If-Match`,
`If-None-Match` and `Idempotency-Key`, and a failed condition is 412.
"""

from functools import lru_cache
from typing import TYPE_CHECKING, Any

import msgspec

from retinue._version import __version__
from retinue.client.exchange import JSON_LINES
from retinue.plumbing import status as status_schemas
from retinue.plumbing.settings import KEY_LIMIT_BYTES
from retinue.server.feed.events import LiveEvent
from retinue.server.http.examples import GROUPS, Example
from retinue.server.http.responses import BYTES, EVENTS, LINES, encode_json
from retinue.server.http.schemas import ChangeAnswer, PageAnswer, ProblemBody, ReceiptAnswer, Version
from retinue.server.http.values import DEPTH_LIMIT
from retinue.tokens import Role

if TYPE_CHECKING:
    from retinue.server.http.routes import HttpRoute

Document = dict[str, Any]

_ABOUT = f"""A key-value store that one leader replicates to its followers.

Keys are 1 to {KEY_LIMIT_BYTES} bytes of UTF-8, percent-decoded once and otherwise opaque. Values are any JSON value
up to {DEPTH_LIMIT} levels deep, or bytes.
A collection, which Redis commands create, has a `type`. A read returns its elements, or 409 if they are too many;
lists, dumps and watches omit them. In a collection, a string that is not UTF-8 is an object with the field `base64`.

Only the leader accepts writes; a follower returns 403 with the leader's URL in the field `leader`.
With the setting `forward_writes` it forwards them instead, and also reads of keys that do not have `read=local`,
unless the request has the header `Retinue-Forward: no`.

This document has the cluster members and limits of the node that serves it, as far as the caller may read them.

A write of one value accepts `If-Match: "<version>"` and `If-None-Match: *` (412 with the current version if the
condition fails). Every write accepts `Idempotency-Key` (a retry returns the first result; a different request with the
same key is 422). A key is remembered for a day by default, unless it begins with `~auto~`.
The `ETag` of a value that is not known to be committed is `"<version>-<epoch>"`: use that tag, not the version alone.

A write with `ttl` stores a value that expires. Responses give the time as `expires_ms`, and reads also in the header
`Retinue-Expires-Ms`. A write without `ttl` removes an earlier TTL.

Operations that may need a token return the cluster's id in the header `Retinue-Cluster`. A request with that header is
refused with 409 by a node of another cluster.

A node that has lost contact with a leader that can write, or lags by seconds, still serves reads. Its responses to
them have the header `Retinue-Stale: true`: prefer a node whose responses lack it.
"""

_STATUS_DESCRIPTIONS = {
    304: "Not modified: the client has this version",
    400: "Malformed request",
    401: "A valid token is required",
    403: "Not allowed, or not possible on this node",
    404: "Not found",
    408: "Timed out waiting for the request",
    409: "The request conflicts with the current state",
    410: "The requested changes are no longer in the log",
    412: "The condition failed; nothing was written",
    413: "Too large; nothing was written",
    415: "Unsupported media type or encoding",
    421: "The Host or Retinue-Directory header does not name this node",
    422: "Invalid value; nothing was written",
    429: "Overloaded; nothing was written",
    431: "Headers too large",
    500: "Internal error",
    503: "Temporarily unavailable; nothing was written",
    504: "Timed out; the outcome of the write is not known yet",
    507: "The data or the remembered idempotency keys have reached their limit; nothing was written",
}
_ERRORS_ANYWHERE = (400, 421, 429, 431, 500, 503)
_ERRORS_UNLESS_PUBLIC = (401, 403, 409)

_EXAMPLES = {name: (group.name, example) for group in GROUPS for name, example in group.examples.items()}
"""The group and the example of each route, in the order of the document."""

# With a receipt a client can query the state of the write, and read the value on any node.
_LINKS: Document = {
    "outcome": {"operationId": "get_writes_version", "parameters": {"version": "$response.body#/version"}},
    "read": {
        "operationId": "get_kv_key",
        "parameters": {"key": "$response.body#/key", "min_version": "$response.body#/session"},
    },
}


@lru_cache(maxsize=4)
def describe(routes: tuple[HttpRoute, ...], peers: tuple[str, ...] | None = None, batch_limit: int = 1000) -> bytes:
    """Return the OpenAPI document as JSON. `peers` are the other members; `None` omits them."""
    schema_types = {
        schema_type
        for route in routes
        for schema_type in (route.query, route.body, route.response, route.accepted)
        if schema_type is not None
    }
    ordered = [ProblemBody, *sorted(schema_types - {ProblemBody}, key=repr)]
    found, components = msgspec.json.schema_components(ordered, ref_template="#/components/schemas/{name}")
    schemas: dict[object, Document] = dict(zip(ordered, found, strict=True))
    _add_limits(components, peers, batch_limit)
    _require_status_fields(components)
    paths = _paths(routes, schemas, components)
    for schema_type in schema_types:
        if isinstance(schema_type, type) and schema_type.__name__.endswith("Query"):
            components.pop(schema_type.__name__)
    return encode_json(
        {
            "openapi": "3.1.0",
            "info": {"title": "retinue", "version": __version__, "description": _ABOUT, "license": {"name": "MIT"}},
            "tags": [{"name": group.name, "description": group.description} for group in GROUPS],
            "paths": paths,
            "components": {
                "schemas": components,
                "securitySchemes": {
                    "token": {
                        "type": "http",
                        "scheme": "bearer",
                        "description": "Required if the node has `require_token` or a `token_file`.",
                    }
                },
            },
        }
    )


def _add_limits(components: Document, peers: tuple[str, ...] | None, batch_limit: int) -> None:
    """Put the limits and members of one node into the schemas."""
    components["BatchBody"]["properties"]["writes"]["maxItems"] = batch_limit
    components["BatchBody"]["properties"]["if_versions"]["maxProperties"] = batch_limit
    components["KeysBody"]["properties"]["keys"]["maxItems"] = batch_limit
    if peers is None:
        return
    patch = components["ConfigPatch"]["properties"]
    patch["write_quorum"]["maximum"] = len(peers)
    links = next(choice for choice in patch["links"]["anyOf"] if choice["type"] == "object")
    links |= {"properties": dict.fromkeys(peers, links["additionalProperties"]), "additionalProperties": False}
    # Some tools reject an empty enum, so a node without links allows only an empty list.
    patch["cut"] |= {"items": {"type": "string", "enum": list(peers)}} if peers else {"maxItems": 0}
    quorums = [components[query]["properties"]["w"] for query in ("WriteQuery", "PutQuery", "RenewQuery")]
    quorums += [components["KeyAndValue"]["properties"][name]["anyOf"][0] for name in ("w", "quorum", "write_quorum")]
    for quorum in quorums:
        for choice in quorum["anyOf"]:
            if choice.get("type") == "integer":
                choice["maximum"] = len(peers)


def _require_status_fields(components: Document) -> None:
    """Mark all fields of the status as required. This release sends them all; defaults are for reading older ones."""
    for name in components.keys() & vars(status_schemas).keys():
        schema = components[name]
        schema["required"] = list(schema["properties"])
        for field in schema["properties"].values():
            field.pop("default", None)


def _paths(routes: tuple[HttpRoute, ...], schemas: dict[object, Document], components: Document) -> Document:
    paths: dict[str, Document] = {}
    positions = {name: position for position, name in enumerate(_EXAMPLES)}
    for route in sorted(routes, key=lambda route: positions.get(route.name, len(positions))):
        operations = paths.setdefault(route.path, {})
        operations[route.method.lower()] = _operation(route, schemas, components)
        if route.name == "GET /kv/{key}":
            head = operations["head"] = _operation(route, schemas, components) | {"operationId": "head_kv_key"}
            head["summary"] = "Read only the headers of a value"
            head["responses"] = {
                status: {"description": response["description"]} for status, response in head["responses"].items()
            }
    return paths


def _operation(route: HttpRoute, schemas: dict[object, Document], components: Document) -> Document:
    words = route.path.replace("{", "").replace("}", "").replace(".", "_").strip("/").split("/")
    group, example = _EXAMPLES.get(route.name, ("Other", Example()))
    role = route.role.name.lower()
    summary, _, details = route.purpose.partition(". ")
    access = "It needs no token." if route.role is Role.PUBLIC else f"With tokens, it needs the role `{role}`."
    operation: Document = {
        "operationId": "_".join([route.method.lower(), *filter(None, words)]),
        "summary": summary.removesuffix(".").replace("`", ""),
        "description": " ".join(filter(None, (details, example.note, access))),
        "tags": [group],
        "x-role": role,
        "responses": _responses(route, schemas),
    }
    if parameters := _parameters(route, components, example):
        operation["parameters"] = parameters
    if route.body is not None:
        content = {"application/json": {"schema": schemas[route.body], "example": example.body}}
        if route.method == "PUT" and route.role is Role.WRITE:
            content[BYTES] = {"schema": {}}
        operation["requestBody"] = {"required": True, "content": content}
    if route.role is not Role.PUBLIC:
        # A node without a token file requires no token, hence the empty alternative.
        operation["security"] = [{}, {"token": []}]
    return operation


def _parameters(route: HttpRoute, components: Document, example: Example) -> list[Document]:
    parameters: list[Document] = []
    if "{" in route.path:
        name = route.path.partition("{")[2].rstrip("}")
        schema = {"type": "string", "minLength": 1} if name != "version" else msgspec.json.schema(Version)
        parameters.append({"name": name, "in": "path", "required": True, "schema": schema})
    if route.query is not None:
        query = components[route.query.__name__]
        for name, schema in query["properties"].items():
            parameters.append({"name": name, "in": "query", "required": name in query["required"], "schema": schema})
    for parameter in parameters:
        if "description" in parameter["schema"]:
            parameter["description"] = parameter["schema"]["description"]
        if parameter["name"] in example.parameters:
            parameter["example"] = example.parameters[parameter["name"]]
    return parameters


def _responses(route: HttpRoute, schemas: dict[object, Document]) -> Document:
    media_type = {str: "text/plain", ChangeAnswer: EVENTS, LiveEvent: EVENTS}.get(route.response, "application/json")
    content = {media_type: {"schema": schemas[route.response]}}
    if route.path == "/backup":
        content = {JSON_LINES: {"schema": {"type": "string"}}}
    success: Document = {"description": "Done" if route.method != "GET" else "OK", "content": content}
    statuses = {*_ERRORS_ANYWHERE, *route.errors}
    if route.name == "GET /kv/{key}":
        content[BYTES] = {"schema": {}}
        statuses.add(304)
    if route.response is PageAnswer:
        content[LINES] = {"schema": {"type": "string"}}
    if route.name == "GET /records":
        content[JSON_LINES] = {"schema": {"type": "string"}}
    if route.response is ReceiptAnswer:
        # A batch has several keys, which its receipt does not echo.
        success["links"] = {name: link for name, link in _LINKS.items() if name == "outcome" or route.one_key}
    if route.role is not Role.PUBLIC:
        statuses.update(_ERRORS_UNLESS_PUBLIC)
    problem = {"application/problem+json": {"schema": schemas[ProblemBody]}}
    errors = {
        str(status): {"description": _STATUS_DESCRIPTIONS[status]} | ({} if status == 304 else {"content": problem})
        for status in sorted(statuses)
    }
    responses = {"200": success}
    if route.accepted is not None:
        pending = {"application/json": {"schema": schemas[route.accepted]}}
        responses["202"] = {"description": "In progress: repeat the request", "content": pending}
    return responses | errors
