"""The requests of `retinue export` and `retinue load`. Records stay encoded, so that numbers keep their digits."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing

import msgspec

from retinue.client.blocking import Client
from retinue.client.blocking_pool import EventStream
from retinue.client.doubts import automatic_id
from retinue.client.exchange import JSON, JSON_LINES, Request, Response, query_of
from retinue.client.retries import DEFAULT_TIMEOUT_S
from retinue.client.session import cluster_header
from retinue.errors import RetinueError, Unreachable

TIMEOUT_S = 30.0
"""How long a request is retried. A failure costs all the work so far, so this is longer than usual."""

SLOWEST_BYTES_PER_S = 64 << 10
"""The slowest expected upload rate. The time of a body at this rate is added to the timeout of an attempt."""

BROKEN_RESPONSES = 3
"""An export fails after so many responses in a row without progress."""

EMPTY_BODY_BYTES = len(b'{"records":[]}')
"""The size of a request body without its records and their commas."""


class RecordsResponse(msgspec.Struct):
    """A page of `GET /records`. A node of release 0.34 sends only the first three fields."""

    records: list[msgspec.Raw]
    left_out: list[str]
    next: str | None
    too_large: list[str] = []
    other_databases: list[int] = []
    version: int | None = None
    time_ms: int = 0
    changed: dict[str, msgspec.Raw] | None = None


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
        self.may_mix_versions = False
        """Whether a page has lacked the changes to the earlier ones, because it has passed a node of release 0.34."""

    def pages(self, prefix: str) -> Iterator[RecordsResponse]:
        """Yield all pages of the records with `prefix`. After a broken response, the next begins at its last page."""
        page, failures = RecordsResponse([], [], ""), 0
        while page.next is not None:
            after, since = page.next, page.version
            path = "/records" + query_of({"prefix": prefix, "after": after, "since": since})
            with closing(EventStream(self._client._connections)) as stream:
                response = self._send("GET", path, None, {"Accept": JSON_LINES}, stream.send)
                for line in _lines(iter(stream.read, b"")) if response.is_stream else [response.body]:
                    page = _decoded(line, RecordsResponse)
                    self.may_mix_versions |= page.version is None or (since is not None and page.changed is None)
                    yield page
            failures = failures + 1 if page.next == after else 0
            if failures == BROKEN_RESPONSES:
                raise Unreachable(
                    f"{failures} responses in a row broke off before a further key: check the connection."
                )

    def load(self, records: Sequence[bytes]) -> Loaded:
        """Write records atomically, and only once even if the request is retried.

        Without records this writes nothing, and only returns the leader's size limits for values and batches.
        """
        headers = {"Content-Type": JSON, "Idempotency-Key": automatic_id()}
        return _decoded(self._send("POST", "/records", b'{"records":[%b]}' % b",".join(records), headers).body, Loaded)

    def _send(
        self,
        method: str,
        path: str,
        body: bytes | None,
        headers: Mapping[str, str],
        send: Callable[[Request], Response] | None = None,
    ) -> Response:
        router, headers = self._client._router, {**headers, **cluster_header(self._cluster)}
        if len(router.named) > 1:  # A single address may be a load balancer, so it may forward.
            headers["Retinue-Forward"] = "no"
        # On a slow link, an early second attempt would only compete with the first.
        wait_s = DEFAULT_TIMEOUT_S + len(body or b"") / SLOWEST_BYTES_PER_S
        flow = router.send_with_retries(method, path, body, headers, at_leader=True, wait_s=wait_s, is_slow=True)
        response = self._client._run(flow, send)
        self._cluster = response.cluster
        return response


def _lines(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """The whole lines of a stream. A last line without its end has broken off, and is dropped."""
    begun: list[bytes] = []
    for chunk in chunks:
        *ends, rest = chunk.split(b"\n")
        for end in ends:
            yield b"".join([*begun, end])
            begun = []
        begun.append(rest)


def _decoded[T](document: bytes, schema: type[T]) -> T:
    try:
        return msgspec.json.decode(document, type=schema)
    except msgspec.DecodeError:
        raise RetinueError("The response was truncated, or the server is not a retinue node.") from None
