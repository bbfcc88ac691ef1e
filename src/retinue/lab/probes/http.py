"""Clusters with an HTTP address: which kind they are, and the probes of that kind."""

from __future__ import annotations

from contextlib import closing
from urllib.parse import SplitResult

from retinue.client.pool import Pools
from retinue.errors import ClusterError
from retinue.lab.probes import Probed, etcd, retinue
from retinue.lab.targets.http import ask
from retinue.lab.targets.retinue import is_retinue
from retinue.lab.urls import http_url


async def probe(url: SplitResult, probes: int) -> Probed:
    """Probe the cluster at `url`. Raises `ClusterError` where neither retinue nor etcd answers, and what both raise."""
    if url.scheme == "https":
        etcd.present_certificate()
    with closing(Pools()) as servers:
        server = servers.at(http_url("--url", url.geturl()))
        if "etcdserver" in (await ask(server, "/version")).told:
            return await etcd.probe(url, probes)
        if is_retinue(await ask(server, "/health")):
            return await retinue.probe(url, probes)
    raise ClusterError(f"The server at {server.url} is neither a retinue node nor an etcd: it cannot be probed.")
