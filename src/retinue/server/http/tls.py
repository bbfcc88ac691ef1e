"""TLS on the HTTP port: `GET /ca.pem`, the response to plain text, and the certificate's metric."""

import time
from collections.abc import Iterator
from typing import TYPE_CHECKING

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from retinue.errors import BadRequest, NotFound
from retinue.server.http.responses import Response, last_response

if TYPE_CHECKING:
    from prometheus_client import Metric

    from retinue.plumbing.tls.credentials import Credentials
    from retinue.server.http.requests import NodeRequest


async def ca_certificates(request: NodeRequest) -> Response:
    """The certificates of the cluster's CAs, as PEM. There are several while the peer secret is being changed."""
    credentials = request.node.credentials
    if not credentials.tls:
        raise NotFound("This node has no CA, because it does not use TLS: set tls=true.")
    return Response(credentials.ca_pem.encode(), media_type="text/plain")


def plain_text_refusal() -> bytes:
    """The complete response to a request without TLS."""
    return last_response(BadRequest("This port uses TLS: write https:// in place of http://."))


class CertificateGauge(Collector):
    """Reports how long the certificate that clients get is still valid."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials

    def collect(self) -> Iterator[Metric]:
        """Yield the gauge of the certificate's remaining time."""
        left_s = self._credentials.expiry_s - time.time()
        yield GaugeMetricFamily("retinue_certificate_expiry_seconds", "Time until the certificate expires", left_s)
