"""One HTTP request and what became of it: what the blocking and the asynchronous transport have in common."""

from __future__ import annotations

import os
import ssl
from collections.abc import Mapping
from functools import cache
from typing import Any, NamedTuple
from urllib.parse import quote, urlsplit

import msgspec

from retinue.errors import BadRequest, QuorumTimeout, RetinueError, SettingsError, Unreachable, from_problem
from retinue.redaction import redact_url

IDLE_LIMIT_S = 1.0
"""A connection that was idle for longer is not used again. Servers close theirs after two seconds or more, and a
request that crosses with the closing is lost."""

JSON = "application/json"
EVENTS = "text/event-stream"


class NotSent(Exception):
    """The server could not be reached: the request never left, so it has changed nothing."""


class ResponseLost(Exception):
    """The request left, and no complete answer came. `begun`: a part of it did."""

    def __init__(self, reason: str, *, begun: bool = False) -> None:
        super().__init__(reason)
        self.begun = begun


class Address(NamedTuple):
    """Where a server listens. `prefix` comes before every path; it has no slash at its end."""

    host: str
    port: int
    prefix: str
    tls: bool

    @property
    def authority(self) -> str:
        """Host and port as the `Host` header has them."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def url(self) -> str:
        """The address as people write it."""
        return f"http{'s' if self.tls else ''}://{self.authority}{self.prefix}"


def parse_address(url: str) -> Address:
    """The address that a URL means; `http://` may be left out. Raises `SettingsError` for text that is no address."""
    text = url.strip()
    try:
        parts = urlsplit(text if "://" in text else f"http://{text}")
        port = parts.port
    except ValueError:
        parts, port = urlsplit(""), None
    host, well_formed = parts.hostname or "", is_visible(text) and port != 0
    if parts.scheme not in ("http", "https") or not host or not well_formed or parts.query or parts.fragment:
        shown = redact_url(url)
        raise SettingsError(f"{shown!r} is not the address of a server: give one such as http://127.0.0.1:8000.")
    tls = parts.scheme == "https"
    return Address(host, port or (443 if tls else 80), parts.path.rstrip("/"), tls)


@cache
def tls_context() -> ssl.SSLContext:
    """What servers are checked against. It is made once, because it takes long to read all certificates."""
    return ssl.create_default_context()


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """What a client sends next, after `pause_s` seconds. `timeout_s` is how long it waits for the answer."""

    address: Address
    method: str
    path: str
    body: bytes | None
    headers: Mapping[str, str]
    timeout_s: float
    pause_s: float = 0.0


class Response(msgspec.Struct, frozen=True):
    """What a server answered.

    `headers` have names in lower case. `ended_s` is when the answer was complete, by `time.perf_counter`.
    """

    status: int
    headers: Mapping[str, str]
    body: bytes
    ended_s: float

    def json(self) -> Any:
        """The body as JSON. Raises `ValueError` for another body."""
        return msgspec.json.decode(self.body)

    @property
    def is_stream(self) -> bool:
        """Whether the answer is a stream of events. It has no end, so `body` is empty."""
        return self.headers.get("content-type", "").startswith(EVENTS)

    @property
    def cluster(self) -> str:
        """The id of the node's cluster; empty if the node has not joined one, or is of an earlier release."""
        return self.headers.get("retinue-cluster", "")

    @property
    def is_gateway_error(self) -> bool:
        """Whether this is a 5xx that no node wrote. A proxy sends those also after the node has handled the request."""
        return self.status >= 500 and not str(self.json_object.get("type")).startswith("urn:retinue:")

    @property
    def json_object(self) -> dict[str, Any]:
        """The JSON object in the body; empty for another body."""
        try:
            told = self.json()
        except ValueError:
            return {}
        return told if isinstance(told, dict) else {}

    told = json_object
    """Deprecated alias."""

    def checked(self) -> Response:
        """This response. Raises the error that a retinue node tells with it, and `RetinueError` for another server."""
        if self.status >= 400:
            raise from_problem(self.status, self.json_object)
        if not (self.body.lstrip().startswith(b"{") or self.is_stream):
            raise RetinueError(f"This is not a retinue node: it answered {self.status} without a JSON object.")
        return self


def is_visible(text: str) -> bool:
    """Whether text has only visible ASCII characters: what the lines of a request can carry."""
    return text.isascii() and text.isprintable() and " " not in text


def quoted(key: str) -> str:
    """A key as one segment of a path. Raises `BadRequest` for text that is not UTF-8."""
    try:
        return quote(key, safe="")
    except UnicodeEncodeError:
        raise BadRequest("A key must be UTF-8 text: write other bytes into the value.") from None


def encoded(body: object) -> tuple[bytes | None, Mapping[str, str]]:
    """A body as it is sent, with the header that declares it: bytes as they are, everything else as JSON."""
    if body is None or isinstance(body, bytes):
        return body, {}
    return msgspec.json.encode(body), {"Content-Type": JSON}


def explained(failure: NotSent | ResponseLost, url: str, method: str) -> RetinueError:
    """What a failed exchange means to a caller: only a write whose answer was lost may have changed anything."""
    if isinstance(failure, NotSent):
        return Unreachable(f"No node answers at {url} ({failure}): start it, or give another address.")
    if method in ("GET", "HEAD"):
        return Unreachable(f"The node at {url} did not finish its answer ({failure}): try again.")
    return QuorumTimeout(f"The answer of {url} was lost ({failure}): look what happened before you try again.")


def reason_of(error: BaseException | None) -> str:
    """Why a connection failed, in the words of the operating system where it has any."""
    if isinstance(error, OSError) and not isinstance(error, ssl.SSLError) and error.errno and error.errno > 0:
        return os.strerror(error.errno)
    return str(error) or type(error).__name__
