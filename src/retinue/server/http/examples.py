"""An example request for each route, in the groups and the order in which `/docs` shows them.

The examples work when they are sent from top to bottom. One that would change the members has placeholders in capitals
instead, which a node refuses.
"""

from msgspec import Struct


class Example(Struct, frozen=True):
    """An example request: its parameters in the path and the query, its JSON body, and a note for the reader."""

    parameters: dict[str, object] = {}
    body: dict[str, object] | None = None
    note: str = ""


class RouteGroup(Struct, frozen=True):
    """Routes about one topic, with their examples by method and path."""

    name: str
    description: str
    examples: dict[str, Example]


_COLOR: dict[str, object] = {"key": "color"}
_NEW_MACHINE = "http://HOST:PORT"
_PLACEHOLDERS = "Replace the words in capitals."

GROUPS = (
    RouteGroup(
        "Exercise",
        "Write a key on the leader, and read it on any node.",
        {
            "POST /set": Example(body={"key": "color", "value": "blue"}),
            "GET /get/{key}": Example(_COLOR),
            "GET /all": Example(),
            "DELETE /delete/{key}": Example(_COLOR),
        },
    ),
    RouteGroup(
        "Keys",
        "The full API for keys, with batches, expiry and watches.",
        {
            "PUT /kv/{key}": Example(_COLOR, {"value": "green"}, "A value is any JSON, and a key may contain slashes."),
            "GET /kv/{key}": Example(_COLOR),
            "PATCH /kv/{key}": Example(_COLOR | {"ttl": 3600}),
            "DELETE /kv/{key}": Example(_COLOR),
            "POST /batch": Example(
                body={"writes": [{"key": "example/a", "value": 1}, {"key": "example/b", "value": {"sizes": [2, 3]}}]}
            ),
            "GET /kv": Example({"prefix": "example/", "limit": 10}),
            "GET /reversed": Example({"prefix": "example/", "limit": 10}),
            "POST /mget": Example(body={"keys": ["example/a", "example/b"]}),
            "POST /incr/{key}": Example({"key": "example/a", "by": 5}),
            "POST /update/{key}": Example({"key": "example/a"}, {"value": 7}, "Add the header `If-Match`."),
            "GET /count": Example({"prefix": "example/"}),
            "DELETE /kv": Example({"prefix": "example/a"}),
            "GET /records": Example({"prefix": "example/"}, note="`retinue export` prints these records."),
            "POST /records": Example(
                body={"records": [{"key": "example/d", "type": "set", "value": ["a", "b"]}]},
                note="`retinue load` sends a file in such requests.",
            ),
            "GET /watch": Example({"prefix": "color"}, note="To see a change, write the key while the watch runs."),
            "GET /writes/{version}": Example({"version": 1}, note="Take the version from the response to a write."),
        },
    ),
    RouteGroup(
        "Compatibility",
        "Other names for the routes of the exercise.",
        {
            "POST /write": Example(body={"key": "color", "value": "red"}),
            "GET /read": Example(_COLOR),
            "GET /dump": Example(),
            "GET /data": Example(),
            "POST /replicate": Example(
                body={"key": "example/c", "value": 3},
                note="Only a follower accepts it. If the node has a peer secret, use that as the token.",
            ),
        },
    ),
    RouteGroup(
        "Monitoring",
        "The state of this node and of its cluster.",
        {
            "GET /status": Example(),
            "GET /config": Example(),
            "GET /links": Example(),
            "GET /metrics": Example(),
            "GET /events": Example(),
        },
    ),
    RouteGroup(
        "Browsing",
        "What the live page shows of your data.",
        {
            "GET /keyspace": Example(),
            "GET /previews": Example({"limit": 10}),
            "GET /replicas": Example(_COLOR),
            "GET /value": Example(_COLOR),
        },
    ),
    RouteGroup(
        "Probes",
        "Checks for load balancers and scripts, which need no token.",
        {
            "GET /health": Example(),
            "GET /livez": Example(),
            "GET /readyz": Example(),
            "GET /leader": Example(),
            "GET /replica": Example({"max_lag_ms": 5000}),
            "GET /ping": Example(),
            "GET /": Example(),
            "GET /openapi.json": Example(),
        },
    ),
    RouteGroup(
        "Administration",
        "Settings, leadership and backups.",
        {
            "PATCH /config": Example(
                body={"loss": 0},
                note='Send only what you want to change, such as `{"write_quorum": 2, "max_delay_ms": 500}`.',
            ),
            "POST /promote": Example(body={"accept_loss": False}),
            "GET /backup": Example(note="To keep a backup, use `retinue backup`."),
        },
    ),
    RouteGroup(
        "Members",
        "The machines of the cluster.",
        {
            "GET /members": Example(),
            "POST /members": Example(body={"url": _NEW_MACHINE}, note=_PLACEHOLDERS),
            "PUT /members/{name}": Example({"name": "NAME"}, {"url": _NEW_MACHINE}, _PLACEHOLDERS),
            "DELETE /members/{name}": Example({"name": "NAME"}, note=_PLACEHOLDERS),
            "PUT /addresses": Example(body={"urls": {"NAME": _NEW_MACHINE}}, note=_PLACEHOLDERS),
            "POST /tickets": Example(body={"ttl_s": 60}, note="The cluster must use TLS."),
            "POST /join": Example(
                body={"ticket": "0" * 32, "url": _NEW_MACHINE, "nonce": "0" * 32},
                note="`retinue join` sends this request, with a real ticket and address.",
            ),
        },
    ),
    RouteGroup(
        "Credentials",
        "For a cluster that has tokens or TLS.",
        {
            "POST /tokens": Example(body={"name": "example", "role": "read"}),
            "GET /tokens": Example(),
            "DELETE /tokens/{name}": Example({"name": "example"}),
            "POST /rotation": Example(body={"stage": "begin"}),
            "GET /ca.pem": Example(),
        },
    ),
)
