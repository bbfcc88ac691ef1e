"""The routes about the node itself: health, status, settings, probes for load balancers, metrics, promotion."""

from __future__ import annotations

from typing import TYPE_CHECKING

from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4, generate_latest
from starlette.responses import Response

from retinue.errors import Forbidden, NotServing, Unauthorized, UnsupportedMediaType
from retinue.http.live import page_file
from retinue.http.openapi import describe
from retinue.http.responses import JsonResponse
from retinue.http.schemas import ConfigPatch, PromoteQuery, Promotion, ReplicaQuery, shaped
from retinue.http.values import without_fraction
from retinue.node import status as node_status
from retinue.tokens import Role

if TYPE_CHECKING:
    from retinue.http.requests import NodeRequest

BODY_LIMIT_BYTES = 65_536


async def index(request: NodeRequest) -> Response:
    """Where to find what. Browsers get the live page."""
    if request.prefers("text/html"):
        return await page_file(request)
    return JsonResponse(
        {
            "name": "retinue",
            "node": request.node.name,
            "role": request.node.role,
            "links": {
                "keys": "/kv",
                "changes": "/watch",
                "events": "/events",
                "health": "/health",
                "status": "/status",
                "config": "/config",
                "metrics": "/metrics",
                "description": "/openapi.json",
            },
        }
    )


async def health(request: NodeRequest) -> Response:
    """Whether this node serves, and why not."""
    return JsonResponse(node_status.health(request.node))


async def live(request: NodeRequest) -> Response:
    """The process runs and answers."""
    return JsonResponse({"status": "alive", "node": request.node.name})


async def ready(request: NodeRequest) -> Response:
    """This node can serve reads: it is healthy and has caught up."""
    node_status.check_ready(request.node)
    return JsonResponse({"status": "ready", "node": request.node.name, "role": request.node.role})


async def leader(request: NodeRequest) -> Response:
    """200 on the node that takes writes, 503 elsewhere."""
    node = request.node
    if node.role != "leader" or not node.replica.serving or node.leader_url() is None:
        raise NotServing(
            "This node does not take writes at present: the member leader says who does, where that is known.",
            leader=node.leader_url(),
            role=node.role,
        )
    node_status.health(node)
    return JsonResponse({"role": "leader", "node": node.name, "leader": node.leader_url()})


async def replica(request: NodeRequest) -> Response:
    """200 on a follower that has caught up and lags at most `max_lag_ms`, 503 elsewhere."""
    limit_ms = request.query(ReplicaQuery).get("max_lag_ms")
    node = request.node
    node_status.check_ready(node)
    lag = node_status.lag(node)
    if node.role != "follower":
        raise NotServing("This node is no follower: ask another one.", role=node.role)
    if limit_ms is not None and lag["ms"] > limit_ms:
        raise NotServing(
            f"This follower is more than {limit_ms:g} ms behind the leader: ask another one.", role=node.role, lag=lag
        )
    return JsonResponse({"role": "follower", "node": node.name, "lag": lag})


async def ping(request: NodeRequest) -> Response:
    """The role of this node, as one of the labs asked for it."""
    return JsonResponse({"role": request.node.role, "status": "ok"})


async def status(request: NodeRequest) -> Response:
    """The cluster as this node sees it."""
    return JsonResponse(node_status.cluster_status(request.node))


async def config(request: NodeRequest) -> Response:
    """The settings in force."""
    return JsonResponse(request.node.config() | {"port": request.app.port})


async def change_config(request: NodeRequest) -> Response:
    """Change the write quorum or the simulated network."""
    document = await _read_document(request)
    without_fraction(document, "write_quorum", "seed")
    patch = shaped(document, ConfigPatch)
    if document.keys() - {"write_quorum"}:
        request.app.guard.check_fault_injection()
    return JsonResponse(await request.node.configure(patch, patch.write_quorum) | {"port": request.app.port})


async def promote(request: NodeRequest) -> Response:
    """Make this node the leader."""
    query = request.query(PromoteQuery)
    accept_loss = shaped(await _read_document(request), Promotion).accept_loss
    return JsonResponse(await request.node.promote(accept_loss, query.get("timeout_ms")))


async def _read_document(request: NodeRequest) -> dict[str, object]:
    """A small JSON object. A body without a `Content-Type` counts as JSON, and so does one from `curl -d`."""
    declared = request.given.get(b"content-type")
    if declared is not None and not request.is_json() and b"x-www-form-urlencoded" not in declared.lower():
        raise UnsupportedMediaType("The body must be JSON: send Content-Type: application/json.")
    return await request.read_object(BODY_LIMIT_BYTES)


async def metrics(request: NodeRequest) -> Response:
    """Counters, gauges and histograms in the Prometheus text form."""
    return Response(generate_latest(request.app.registry), media_type=CONTENT_TYPE_PLAIN_0_0_4)


async def description(request: NodeRequest) -> Response:
    """This description, with what this node and its cluster allow."""
    app, peers = request.app, None
    try:
        # The description is public. Only clients that may read are told who the members are.
        app.guard.check_role(Role.READ, request)
        peers = tuple(name for name in app.node.replica.members if name != app.node.name)
    except (Unauthorized, Forbidden):
        pass
    return Response(describe(app.routes, peers, app.settings.batch_limit), media_type="application/json")
