"""Admin routes: health, status, settings, load balancer probes, metrics, promotion."""

import asyncio
from typing import TYPE_CHECKING

from prometheus_client.exposition import generate_latest
from prometheus_client.registry import Collector

from retinue.errors import Forbidden, InvalidValue, NotServing, SettingsError, Unauthorized, UnsupportedMediaType
from retinue.node.status import reports as node_status
from retinue.node.status.reachability import check_links
from retinue.plumbing.settings import NETWORK_FAULTS, by_own_names, named
from retinue.server.http.live import page_file
from retinue.server.http.openapi import describe
from retinue.server.http.responses import JsonResponse, Response
from retinue.server.http.schemas import (
    ConfigPatch,
    IndexResponse,
    LeaderResponse,
    LivenessResponse,
    PingResponse,
    PromoteQuery,
    Promotion,
    ReadinessResponse,
    ReplicaQuery,
    ReplicaResponse,
    validate,
)
from retinue.server.http.values import without_fraction
from retinue.tokens import Role

if TYPE_CHECKING:
    from retinue.server.http.requests import NodeRequest

BODY_LIMIT_BYTES = 65_536

_MAIN_ROUTES = {
    "docs": "/docs",
    "keys": "/kv",
    "changes": "/watch",
    "events": "/events",
    "health": "/health",
    "status": "/status",
    "config": "/config",
    "metrics": "/metrics",
    "description": "/openapi.json",
}


async def index(request: NodeRequest) -> Response:
    """Index of the API. Browsers get the live page."""
    if request.prefers("text/html"):
        return await page_file(request)
    node, settings = request.node, request.settings
    needs_ca = settings.tls and settings.tls_cert_file is None
    return JsonResponse(IndexResponse("retinue", node.name, node.role, _MAIN_ROUTES, settings.needs_token, needs_ca))


async def health(request: NodeRequest) -> Response:
    """Health check: 200 if this node is serving, otherwise an error with the reason."""
    return JsonResponse(node_status.health(request.node))


async def live(request: NodeRequest) -> Response:
    """Liveness probe: the process is running and responds."""
    return JsonResponse(LivenessResponse("alive", request.node.name))


async def ready(request: NodeRequest) -> Response:
    """Readiness probe: this node is healthy, has caught up and can serve reads."""
    node_status.check_ready(request.node)
    return JsonResponse(ReadinessResponse("ready", request.node.name, request.node.role))


async def leader(request: NodeRequest) -> Response:
    """Leader probe: 200 on the node that accepts writes, 503 elsewhere."""
    node, url = request.node, request.node.leader_url()
    if not node.cluster.serving or url is None:
        raise NotServing(
            "This node does not accept writes. The field `leader` has the leader's URL, if known.",
            leader=url,
            role=node.role,
        )
    node_status.health(node)
    return JsonResponse(LeaderResponse("leader", node.name, url))


async def replica(request: NodeRequest) -> Response:
    """Replica probe: 200 on a follower that has caught up and lags at most `max_lag_ms`, 503 elsewhere."""
    limit_ms = request.query(ReplicaQuery).get("max_lag_ms")
    node = request.node
    node_status.check_ready(node)
    lag = node_status.lag(node)
    if node.role != "follower":
        raise NotServing("This node is not a follower: use another node.", role=node.role)
    if limit_ms is not None and lag.ms > limit_ms:
        raise NotServing(
            f"This follower lags the leader by more than {limit_ms:g} ms: use another node.", role=node.role, lag=lag
        )
    return JsonResponse(ReplicaResponse("follower", node.name, lag))


async def ping(request: NodeRequest) -> Response:
    """Get the role of this node (compatibility route)."""
    return JsonResponse(PingResponse(request.node.role, "ok"))


async def status(request: NodeRequest) -> Response:
    """Get the cluster's status as this node sees it."""
    return JsonResponse(node_status.cluster_status(request.node))


async def links(request: NodeRequest) -> Response:
    """Check whether this node reaches the peer port of each other member."""
    return JsonResponse(await check_links(request.node))


async def config(request: NodeRequest) -> Response:
    """Get the current settings."""
    return JsonResponse(request.node.config() | {"port": request.app.port})


async def change_config(request: NodeRequest) -> Response:
    """Change the write quorum or the simulated network."""
    try:
        document = by_own_names((await read_document(request)).items(), others=NETWORK_FAULTS)
    except SettingsError as error:
        raise InvalidValue(error.detail) from None
    without_fraction(document, "write_quorum", "seed")
    _refuse_fixed_settings(document, is_in_home=request.node.naming.is_in_home)
    patch = validate(document, ConfigPatch)
    return JsonResponse(await request.node.configure(patch, patch.write_quorum) | {"port": request.app.port})


def _refuse_fixed_settings(document: dict[str, object], *, is_in_home: bool) -> None:
    """Raise `InvalidValue`, which says how to change it, for a setting that a node reads only at its start."""
    for setting in filter(None, map(named, document)):
        if setting.name not in ConfigPatch.__struct_fields__:
            how = (
                "on each machine in turn, set it in retinue.toml in the home, and run `retinue restart`"
                if is_in_home
                else f"start each node again with {setting.flag}; for a local cluster, give that option to "
                "`retinue restart`"
            )
            raise InvalidValue(f"{setting.name} cannot change while a node runs: {how}.")


async def promote(request: NodeRequest) -> Response:
    """Promote this node to leader."""
    query = request.query(PromoteQuery)
    accept_loss = validate(await read_document(request), Promotion).accept_loss
    return JsonResponse(await request.node.promote(accept_loss, query.get("timeout_ms")))


async def read_document(request: NodeRequest) -> dict[str, object]:
    """Read a small JSON object. A body without `Content-Type` counts as JSON, as does one from `curl -d`."""
    declared = request.headers.get(b"content-type")
    if declared is not None and not request.is_json() and b"x-www-form-urlencoded" not in declared.lower():
        raise UnsupportedMediaType("The body must be JSON: send Content-Type: application/json.")
    return await request.read_object(BODY_LIMIT_BYTES)


async def metrics(request: NodeRequest) -> Response:
    """Get counters, gauges and histograms in the Prometheus text format."""
    return metrics_response(request.app.registry)


def metrics_response(collector: Collector) -> Response:
    """The response to a scrape."""
    return Response(generate_latest(collector), media_type="text/plain; version=0.0.4")


async def description(request: NodeRequest) -> Response:
    """Get the OpenAPI document."""
    app, peers = request.app, None
    try:
        # The document is public, but member names need the read role.
        app.guard.check_role(Role.READ, request)
        peers = tuple(member.name for member in app.node.members if member.name != app.node.name)
    except Unauthorized, Forbidden:
        pass
    document = await asyncio.to_thread(describe, app.routes, peers, app.settings.batch_limit)
    return Response(document, media_type="application/json")
