"""`redis_access`: the addresses and options with which a Redis client reaches the cluster of a URL."""

from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from typing import Any

from retinue.client.blocking_pool import Connections
from retinue.client.cluster_url import destination
from retinue.client.exchange import Address, NotSent, Request, ResponseLost, explained, parse_address
from retinue.client.trust import Ca
from retinue.errors import RetinueError, SettingsError

_TIMEOUT_S = 5.0


def redis_access(
    nodes: str | Iterable[str] | None = None, *, token: str = "", ca: Ca = None
) -> tuple[list[tuple[str, int]], dict[str, Any]]:
    """Return the host and Redis port of each node, and the keywords that give redis-py the token and the CA.

    The arguments are those of `Client`, so the default is `RETINUE_URL`. It asks the nodes for their Redis ports, and
    raises the error of the first node if none responds. A node that is down is assumed to have the same distance
    between its two ports as one that responds. A node that has no Redis port is left out.
    """
    to = destination(nodes, token, ca)
    addresses = [parse_address(node) for node in to.nodes]
    with closing(Connections(to.token, to.trust)) as connections, ThreadPoolExecutor(len(addresses)) as threads:
        lookups = {address: threads.submit(_redis_port, connections, address) for address in addresses}
    offsets = {}
    for address, lookup in lookups.items():
        with suppress(RetinueError):
            offsets[address] = lookup.result() - address.port
    if not offsets:
        lookups[addresses[0]].result()
    addresses = [each for each in addresses if not isinstance(lookups[each].exception(), SettingsError)]
    usual = next(iter(offsets.values()))
    options: dict[str, Any] = {"password": to.token} if to.token else {}
    if addresses[0].tls:
        # redis-py also trusts the system's CAs, so the name must be checked. Before version 6 that is not the default.
        options |= {"ssl": True, "ssl_cert_reqs": "required", "ssl_check_hostname": True}
        options["ssl_ca_data"] = to.trust.certificates or None
    return [(address.host, address.port + offsets.get(address, usual)) for address in addresses], options


def _redis_port(connections: Connections, address: Address) -> int:
    request = Request(address=address, method="GET", path="/config", body=None, headers={}, timeout_s=_TIMEOUT_S)
    try:
        port: int | None = connections.send(request).checked().json_object.get("resp_port")
    except (NotSent, ResponseLost) as failure:
        raise explained(failure, address.url, "GET") from None
    if not port:
        raise SettingsError(f"{address.url} does not serve the Redis protocol: start the node with resp=true.")
    return port
