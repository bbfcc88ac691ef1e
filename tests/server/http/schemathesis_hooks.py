"""Schemathesis hook that heals the cluster after each request that may break it by design.

`PATCH /config` may cut, delay or drop traffic between nodes, and `POST /promote` may move the leadership. Both are
tested like all other routes, but their effects would make later requests return 503 and 504. Schemathesis loads this
file; the environment names the node that should lead.
"""

import http.client
import json
import os
from typing import Any
from urllib.parse import urlsplit

import schemathesis
from schemathesis import Case, HookContext, Response

import tests.server.http.schemathesis_quorums  # noqa: F401

WAIT_S = 60.0
LEADER = os.environ["RETINUE_TEST_LEADER"]


def request(url: str, method: str, path: str, body: object = None) -> Any:
    """Send a request that must succeed, and return its JSON body."""
    connection = http.client.HTTPConnection(urlsplit(url).netloc, timeout=WAIT_S)
    headers = {"Content-Type": "application/json"}
    connection.request(method, path, None if body is None else json.dumps(body), headers)
    response = connection.getresponse()
    fields = json.loads(response.read())
    connection.close()
    assert response.status == 200, fields
    return fields


WRITE_QUORUM = request(LEADER, "GET", "/config")["write_quorum"]


def heal_network(url: str) -> None:
    """Remove all simulated faults from a node's links."""
    config = request(url, "GET", "/config")
    peers = [name for name in config["members"] if name != config["node"]]
    no_faults = {"min_delay_ms": 0, "max_delay_ms": 0, "loss": 0, "in_order_delivery": False, "held_back": False}
    request(url, "PATCH", "/config", no_faults | {"links": dict.fromkeys(peers), "cut": []})


@schemathesis.hook
def after_call(context: HookContext, case: Case[Any], response: Response) -> None:
    """Undo the effects of a successful request."""
    if response.status_code != 200:
        return
    address = urlsplit(str(response.request.url))
    url = f"{address.scheme}://{address.netloc}"
    if (case.method, case.path) == ("PATCH", "/config"):
        heal_network(url)
        # After the network, because a quorum change is a write, which waits for the followers.
        request(LEADER, "PATCH", "/config", {"write_quorum": WRITE_QUORUM})
    elif (case.method, case.path) == ("POST", "/promote") and url != LEADER:
        request(LEADER, "POST", "/promote", {})
        request(LEADER, "PUT", "/kv/healed?w=all", {"value": 1})  # Then each follower knows its leader.
