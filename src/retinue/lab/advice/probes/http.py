"""HTTP probe: detect whether a URL is retinue or etcd, and run that engine's probe."""

from contextlib import closing
from urllib.parse import SplitResult

from retinue.client.pool import Pools
from retinue.errors import ClusterError
from retinue.lab.advice.probes import Probed, etcd, retinue
from retinue.lab.targets.http import fetch
from retinue.lab.targets.retinue_discovery import is_retinue
from retinue.lab.urls import http_url


async def probe(url: SplitResult, probes: int) -> Probed:
    """Probe the cluster at `url`. Raises `ClusterError` if it is neither retinue nor etcd, and their probes' errors."""
    if url.scheme == "https":
        etcd.present_certificate()
    with closing(Pools()) as servers:
        server = servers.at(http_url("--url", url.geturl()))
        if "etcdserver" in (await fetch(server, "/version")).json_object:
            return await etcd.probe(url, probes)
        if is_retinue(await fetch(server, "/health")):
            return await retinue.probe(url, probes)
    raise ClusterError(f"The server at {server.url} is neither a retinue node nor an etcd: it cannot be probed.")
