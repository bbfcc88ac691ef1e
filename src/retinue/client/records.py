"""The requests of `retinue export` and `retinue load`. Records stay encoded, so that numbers keep their digits."""

from collections.abc import Mapping, Sequence

import msgspec

from retinue.client.blocking import Client
from retinue.client.doubts import automatic_id
from retinue.client.exchange import JSON, query_of
from retinue.client.retries import DEFAULT_TIMEOUT_S
from retinue.client.session import cluster_header
from retinue.errors import RetinueError

TIMEOUT_S = 30.0
"""How long a request is retried. A failure costs all the work so far, so this is longer than usual."""

SLOWEST_BYTES_PER_S = 64 << 10
"""The slowest expected upload rate. The time of a body at this rate is added to the timeout of an attempt."""

EMPTY_BODY_BYTES = len(b'{"records":[]}')
"""The size of a request body without its records and their commas."""


class RecordsResponse(msgspec.Struct):
    """The response of `GET /records`."""

    records: list[msgspec.Raw]
    left_out: list[str]
    next: str | None
    version: int | None = None
    time_ms: int = 0
    changed: dict[str, msgspec.Raw] = {}


class Loaded(msgspec.Struct):
    """The response of `POST /records`."""

    expired: int
    value_limit_bytes: int
    batch_limit: int
    batch_limit_bytes: int


class RecordsClient:
    """Reads and writes records at the leader, through failovers. It stays with the cluster of its first response."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._cluster = ""

    def page(self, prefix: str, after: str, since: int | None) -> RecordsResponse:
        """Read a page of the records with `prefix` above `after`, and the changes after `since` to earlier ones."""
        query = query_of({"prefix": prefix, "after": after, "since": since})
        return self._send("GET", "/records" + query, None, {}, RecordsResponse)

    def load(self, records: Sequence[bytes]) -> Loaded:
        """Write records atomically, and only once even if the request is retried.

        Without records this writes nothing, and only returns the leader's size limits for values and batches.
        """
        headers = {"Content-Type": JSON, "Idempotency-Key": automatic_id()}
        return self._send("POST", "/records", b'{"records":[%b]}' % b",".join(records), headers, Loaded)

    def _send[T](self, method: str, path: str, body: bytes | None, headers: Mapping[str, str], schema: type[T]) -> T:
        router, headers = self._client._router, {**headers, **cluster_header(self._cluster)}
        if len(router.named) > 1:  # A single address may be a load balancer, so it may forward.
            headers["Retinue-Forward"] = "no"
        # On a slow link, an early second attempt would only compete with the first.
        wait_s = DEFAULT_TIMEOUT_S + len(body or b"") / SLOWEST_BYTES_PER_S
        flow = router.send_with_retries(method, path, body, headers, at_leader=True, wait_s=wait_s, is_slow=True)
        try:
            response = self._client._run(flow)
            self._cluster = response.cluster
            return msgspec.json.decode(response.body, type=schema)
        except msgspec.DecodeError:
            raise RetinueError("The response was truncated, or the server is not a retinue node.") from None
