"""Which node is asked next, and what may be asked again: the rules of `Client` and `AsyncClient`, without any I/O.

Each operation is a generator. It yields a `Request`, is given the `Response` (`NotSent` and `ResponseLost` are thrown
into it), and returns the result. The two clients do nothing but carry requests.

| a node                                          | what comes next                                           |
|-------------------------------------------------|-----------------------------------------------------------|
| says who leads                                  | that node is asked at once                                |
| cannot be reached, knows no leader, or recovers | the other nodes are asked at once, then all after a pause |
| does not answer for a second                    | the same; it is asked again if another node says it leads |
| has too few followers, no room, or no outcome   | the same, because another node may lead by now            |
| is behind a proxy that returns 5xx              | the same, as for a response that was lost                 |
| belongs to another cluster                      | the other nodes; if none serves, the session moves there  |
| is overloaded                                   | the same node is asked after a pause                      |
| refuses for any other reason                    | the caller gets the error                                 |

All attempts of a write have one request id, so nothing is written twice.
After an attempt with an unknown outcome no later refusal is definite: the caller gets `QuorumTimeout` then.
"""

from __future__ import annotations

import base64
import json
import math
import random
import secrets
import time
from collections.abc import Callable, Generator, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypedDict, TypeVar, Unpack

from retinue.client import arguments
from retinue.client.exchange import (
    JSON,
    Address,
    NotSent,
    Request,
    Response,
    ResponseLost,
    explained,
    is_visible,
    parse_address,
    quoted,
)
from retinue.client.results import KeyValue as KeyValue
from retinue.client.results import Listing as Listing
from retinue.client.results import ProvisionalTags
from retinue.client.results import WriteReceipt as WriteReceipt
from retinue.client.results import key_value as key_value
from retinue.client.session import CLUSTER_HEADER, Session, SessionState, cluster_header, newer, version_of
from retinue.errors import (
    UNKNOWN,
    BadRequest,
    ConditionFailed,
    Conflict,
    DiskLowError,
    KeyNotFound,
    NoLeader,
    NoQuorum,
    NotLeader,
    NotServing,
    Overloaded,
    QuorumTimeout,
    RetinueError,
    Unreachable,
)

PAGE_SIZE = 1000
SHORTEST_PAUSE_S = 0.05
LONGEST_PAUSE_S = 1.0

FIRST_WAIT_S = 1.0
"""How long the first answer is waited for, twice as long each time after. A node may hang, and another lead by now."""

AVOID_S = 5.0
"""For how long a node that did not answer is not asked, unless another one says that it leads."""

LONGEST_DEADLINE_MS = 3_600_000.0

_OF_THE_LEADER = (NoQuorum, QuorumTimeout, Overloaded, DiskLowError)
"""Errors of a node that leads, or led until a moment ago."""

_ELSEWHERE = (NotLeader, Unreachable, NoLeader, NotServing, NoQuorum, QuorumTimeout, DiskLowError)
"""Errors after which another node may do better."""


class WriteOptions(TypedDict, total=False):
    """What any write may ask for. `Client.put` says what each option means."""

    w: int | str | None
    timeout_ms: float | None
    request_id: str


T = TypeVar("T")
Steps = Generator[Request, Response, T]


@dataclass
class _Round:
    """One pass over the nodes: which were tried, and the errors that explain more than the last one.

    `of_the_leader` came from a node that leads, `unnamed` names a leader that the token may not be sent to, and
    `foreign` came from a node of another cluster.
    """

    asked: set[Address] = field(default_factory=set)
    of_the_leader: RetinueError | None = None
    unnamed: RetinueError | None = None
    foreign: RetinueError | None = None


class Router:
    """What one client knows: the nodes that its user named, which of them led and answered last, and its session.

    `timeout_s` and `retry` are those of `Client`.
    """

    def __init__(self, nodes: str | Iterable[str], *, shows_token: bool, timeout_s: float, retry: bool) -> None:
        self.named = arguments.addresses(nodes)
        self.timeout_s = arguments.seconds(timeout_s)
        self.seen = Session()
        self._tags = ProvisionalTags()
        self._shows_token = shows_token
        self._retry = arguments.flag(retry, "retry")
        self._leader = self._reader = self.named[0]
        self._avoided_until_s: dict[Address, float] = {}

    @property
    def session(self) -> str:
        """The newest token that a node has given; reads carry it."""
        return self.seen.state.token

    # --- operations ---

    def put(
        self,
        key: str,
        value: object,
        *,
        if_version: int | str | None = None,
        if_absent: bool = False,
        **options: Unpack[WriteOptions],
    ) -> Steps[WriteReceipt]:
        """Store a value."""
        if arguments.flag(if_absent, "if_absent") and if_version is not None:
            raise BadRequest("A write takes one condition: a version, or that the key is absent.")
        if isinstance(value, arguments.BYTES_TYPES):
            body, headers = bytes(value), {"Content-Type": "application/octet-stream"}
        else:
            body, headers = _json({"value": value}), {"Content-Type": JSON}
        if if_absent:
            headers["If-None-Match"] = "*"
        key = arguments.key_text(key)
        return self._write("PUT", key, body, headers | _if_match(self._tags.resolve(key, if_version)), **options)

    def delete(
        self, key: str, *, if_version: int | str | None = None, **options: Unpack[WriteOptions]
    ) -> Steps[WriteReceipt]:
        """Remove a key. Raises `KeyNotFound` when it has no value."""
        key = arguments.key_text(key)
        return self._write("DELETE", key, None, _if_match(self._tags.resolve(key, if_version)), **options)

    def batch(
        self, puts: Mapping[str, object], deletes: Iterable[str] = (), **options: Unpack[WriteOptions]
    ) -> Steps[WriteReceipt]:
        """Write several keys as one."""
        pairs = list(arguments.key_value_pairs(puts))
        writes = [{"key": key, **_member(value)} for key, value in pairs]
        writes += [{"key": key, "delete": True} for key in arguments.key_list(deletes)]
        steps = self._write("POST", None, _json({"writes": writes}), {"Content-Type": JSON}, **options)
        return self._noting_tags(steps, [key for key, _ in pairs])

    def _noting_tags(self, steps: Steps[WriteReceipt], keys: list[str]) -> Steps[WriteReceipt]:
        receipt = yield from steps
        for key in keys:
            self._tags.note(key, receipt.answer, receipt.etag)
        return receipt

    def _write(
        self,
        method: str,
        key: str | None,
        body: bytes | None,
        headers: dict[str, str],
        *,
        w: int | str | None = None,
        timeout_ms: float | None = None,
        request_id: str = "",
    ) -> Steps[WriteReceipt]:
        """Write one key, or a batch if `key` is `None`."""
        timeout_ms = arguments.milliseconds(timeout_ms)
        headers["Idempotency-Key"] = arguments.idempotency_key(request_id) or secrets.token_urlsafe(16)
        path = ("/batch" if key is None else f"/kv/{quoted(key)}") + query_of({"w": w, "timeout_ms": timeout_ms})
        send = partial(self.ask, method, path, body, at_leader=True, wait_s=self._wait_s(deadline_ms=timeout_ms))
        sent = self.seen.state
        try:
            response = yield from send(headers | cluster_header(sent.cluster if "If-Match" in headers else ""))
        except Conflict as error:
            if not self.restarts(sent, error):
                raise
            # A version of the old cluster names no value here. No key has version 0, so this is a failed condition.
            response = yield from send(headers | _if_match(0))
        told, etag = _fields(response, key, QuorumTimeout), response.headers.get("etag", "")
        if key is not None:
            self._tags.note(key, told, etag)
        receipt = WriteReceipt(
            version=told.get("version", 0),
            committed=told.get("committed", True),
            acks=told.get("acks", 0),
            required_quorum=told.get("required_quorum", 0),
            session=told.get("session", ""),
            answer=told,
            etag=etag,
        )
        # A version that is not committed may be lost, and no node could ever show it then.
        self.seen.learn(sent, response.cluster, receipt.session if receipt.committed else "")
        return receipt

    def get(self, key: str, *, read: str = "", min_version: str | int = "") -> Steps[KeyValue | None]:
        """Read a key. Without a level, any node may answer: it shows what this client has seen, or something newer."""
        return self._in_session(partial(self._get, arguments.key_text(key), read, arguments.session_token(min_version)))

    def _get(self, key: str, read: str, min_version: str, sent: SessionState) -> Steps[KeyValue | None]:
        token = newer(min_version, "" if read else sent.token)
        path = f"/kv/{quoted(key)}" + query_of({"read": read, "min_version": token})
        try:
            response = yield from self.ask(
                "GET", path, headers=cluster_header(sent.cluster), at_leader=read in ("committed", "strong")
            )
        except KeyNotFound as absent:
            _check_key(absent.fields, key)
            return None
        fields, etag = _fields(response, key), response.headers.get("etag", "")
        self._tags.note(key, fields, etag)
        self.seen.learn(sent, response.cluster, response.headers.get("retinue-session"))
        return key_value(fields, etag)

    def scan(self, prefix: str = "", *, after: str | None = "", limit: int | None = None) -> Steps[Listing]:
        """List keys, page by page, from a state that has this client's own writes."""
        limit = None if limit is None or limit == math.inf else arguments.whole_number(limit, "limit")
        if limit is not None and limit < 1:
            raise BadRequest("The limit of a list must be a whole number from 1 on.")
        after = None if after is None else arguments.prefix_text(after, "after")
        return self._in_session(partial(self._scan, arguments.prefix_text(prefix), after, limit))

    def _scan(self, prefix: str, following: str | None, limit: int | None, sent: SessionState) -> Steps[Listing]:
        items: list[KeyValue] = []
        version = 0
        while following is not None and (limit is None or len(items) < limit):
            size = PAGE_SIZE if limit is None else min(PAGE_SIZE, limit - len(items))
            page, sent = yield from self.page(prefix, following, size, sent)
            items += page
            following, version = page.next, page.version
        return Listing(items=items, next=following, version=version)

    def page(self, prefix: str, after: str, size: int, sent: SessionState) -> Steps[tuple[Listing, SessionState]]:
        """At most `size` keys as they were at one version, not before `sent`; and what to send for the next page."""
        query, headers = {"prefix": prefix, "after": after, "limit": size}, cluster_header(sent.cluster)
        response = yield from self.ask("GET", "/kv" + query_of(query), headers=headers)
        page, least = _fields(response), version_of(sent.token)
        if page["version"] < least:
            # This node lags behind what the client has seen. The leader does not, unless it was replaced.
            path = "/kv" + query_of({**query, "read": "committed", "min_version": least})
            response = yield from self.ask("GET", path, None, headers, at_leader=True, check=partial(_check_age, least))
            page = response.told
        token = str(page["version"])
        self.seen.learn(sent, response.cluster, token)
        items = [key_value(item) for item in page.get("items", ())]
        listing = Listing(items=items, next=page.get("next"), version=page["version"])
        return listing, sent._replace(cluster=sent.cluster or response.cluster, token=token)

    def _in_session(self, read: Callable[[SessionState], Steps[T]]) -> Steps[T]:
        """Perform a read, and repeat it in a new session if the cluster was recreated or has lost the session."""
        sent = self.seen.state
        try:
            return (yield from read(sent))
        except Conflict as error:
            if not self.restarts(sent, error):
                raise
        return (yield from read(self.seen.state))

    def restarts(self, sent: SessionState, error: Conflict) -> bool:
        """Restart the session if `error` shows that the cluster is another one, or lacks the session's version."""
        cluster, last = error.fields.get("cluster"), error.fields.get("last_version")
        if not isinstance(cluster, str) or (isinstance(last, int) and version_of(sent.token) <= last):
            return False
        self.seen.restart(sent, cluster, error.fields.get("session"))
        return True

    def request(
        self, method: str, path: str, body: object = None, timeout_s: float | None = None
    ) -> Steps[dict[str, Any]]:
        """Any other request. A GET goes to the first node that answers, a change to the first named node alone."""
        if not path.startswith("/") or not is_visible(path):
            raise BadRequest(f"{path!r} is not a path: begin with a slash, and write other characters such as %20.")
        method, timeout_s = method.upper(), arguments.seconds(timeout_s) if timeout_s else None
        content = None if body is None else _json(body)
        headers = {} if body is None else {"Content-Type": JSON}
        if method == "GET":
            return (yield from self.ask(method, path, content, headers, wait_s=timeout_s)).told
        response = yield from self._send(
            self.named[0], method, path, content, headers, timeout_s=timeout_s or self.timeout_s
        )
        return response.told

    # --- asking until there is an answer ---

    def ask(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        *,
        at_leader: bool = False,
        wait_s: float | None = None,
        pause_s: float = 0.0,
        check: Callable[[Response], None] | None = None,
    ) -> Steps[Response]:
        """Ask one node after another, as the table above says, until there is an answer or the time is over.

        In one round each node is asked once. There is a pause before each further round, and of `pause_s` before the
        first. `wait_s`: how long the answer of one node is waited for at most. `check` may raise an error in
        place of a response.
        """
        address, headers = self._first(at_leader=at_leader), headers or {}
        hasty = self._retry and len(self.named) > 1 and (at_leader or wait_s is None)
        longest_wait_s = wait_s or self._wait_s()
        wait_s = min(FIRST_WAIT_S, longest_wait_s) if hasty else longest_wait_s
        # Without retries each node may take its time, because it is asked only once.
        end_s = time.monotonic() + self.timeout_s * (1 if self._retry else len(self.named))
        this_round, in_doubt, longest_s = _Round(), False, SHORTEST_PAUSE_S
        while True:
            this_round.asked.add(address)
            try:
                response = yield from self._send(
                    address, method, path, body, headers, timeout_s=wait_s, pause_s=pause_s
                )
                if check is not None:
                    check(response)
            except RetinueError as refusal:
                error = refusal
                if self._is_avoided(address):
                    wait_s = min(2 * wait_s, longest_wait_s)
            else:
                self._answered(address, at_leader=at_leader)
                return response
            in_doubt |= error.outcome == UNKNOWN
            if not self._may_continue(error, this_round, headers.get(CLUSTER_HEADER, "")):
                raise _final(error, in_doubt)
            following, pause_s = self._next_node(error, this_round), 0.0
            if following is None:
                if this_round.foreign and not this_round.of_the_leader:
                    raise _final(this_round.foreign, in_doubt)
                pause_s = longest_s * random.uniform(0.5, 1)  # noqa: S311 - jitter, no secret
            if (following is None and not self._retry) or time.monotonic() + pause_s >= end_s:
                # What the leader said explains more than that the others do not lead.
                raise _final(this_round.of_the_leader or this_round.unnamed or _without_leader(error), in_doubt)
            if following is None:
                this_round, longest_s = _Round(), min(2 * longest_s, LONGEST_PAUSE_S)
            address = following or self._first(at_leader=at_leader)

    def _may_continue(self, error: RetinueError, this_round: _Round, cluster: str) -> bool:
        """Note an error of a request for `cluster`; whether another attempt may follow it."""
        if isinstance(error, _OF_THE_LEADER):
            this_round.of_the_leader = error
            return self._retry
        if _is_foreign(error, cluster):
            this_round.foreign = error
            return True
        return isinstance(error, _ELSEWHERE)

    def _send(
        self,
        address: Address,
        method: str,
        path: str,
        body: bytes | None,
        headers: Mapping[str, str],
        *,
        timeout_s: float,
        pause_s: float = 0.0,
    ) -> Steps[Response]:
        """One request to one node. Raises the error that the node tells, or that its silence means."""
        request = Request(
            address=address, method=method, path=path, body=body, headers=headers, timeout_s=timeout_s, pause_s=pause_s
        )
        sent = self.seen.state
        try:
            response = yield request
            if response.is_gateway_error:
                raise ResponseLost(f"status {response.status} from a proxy")
        except (NotSent, ResponseLost) as failure:
            if isinstance(failure, ResponseLost):
                self._avoided_until_s[address] = time.monotonic() + AVOID_S
            raise explained(failure, address.url, method) from None
        self._avoided_until_s.pop(address, None)
        try:
            return response.checked()
        except (KeyNotFound, ConditionFailed) as error:
            self.seen.learn(sent, response.cluster, error.fields.get("session"))
            raise
        except RetinueError as error:
            if error.outcome != UNKNOWN and response.told.get("outcome") == UNKNOWN:
                raise QuorumTimeout(error.detail, **error.fields) from None
            raise

    def _wait_s(self, deadline_ms: float | None = None) -> float:
        """How long an answer is waited for: beyond the deadline of the write, and with time left to ask again."""
        extra_ms = deadline_ms if deadline_ms is not None and 0 <= deadline_ms <= LONGEST_DEADLINE_MS else 0.0
        return (self.timeout_s / 2 if self._retry else self.timeout_s) + extra_ms / 1000

    def _next_node(self, error: RetinueError, this_round: _Round) -> Address | None:
        """The node to ask at once after this error, of those that this round has not asked; `None`: there is none."""
        if isinstance(error, Overloaded):
            return None
        hint, asked = error.fields.get("leader"), this_round.asked
        if isinstance(error, NotLeader) and isinstance(hint, str):
            leader = parse_address(hint)
            if self._shows_token and leader not in self.named:
                # A named address may still lead there: a proxy, or another name of that host.
                this_round.unnamed = NotLeader(
                    f"The leader is at {hint}, says a node. Your token goes only to addresses that you give: add "
                    "this one to them if that is right.",
                    leader=hint,
                )
            elif leader not in asked or self._is_avoided(leader):
                return leader
        return next((node for node in self.named if node not in asked and not self._is_avoided(node)), None)

    def _first(self, *, at_leader: bool) -> Address:
        """The node to begin with: the node that answered last, unless it has fallen silent."""
        last = self._leader if at_leader else self._reader
        others = (node for node in self.named if not self._is_avoided(node))
        return next(others, last) if self._is_avoided(last) else last

    def _is_avoided(self, address: Address) -> bool:
        """Whether a node has lately failed to answer in time."""
        return time.monotonic() < self._avoided_until_s.get(address, 0.0)

    def _answered(self, address: Address, *, at_leader: bool) -> None:
        if at_leader:
            self._leader = address
        else:
            self._reader = address

    def read_elsewhere(self) -> None:
        """Begin the next read at another node. It is drawn by lot, because several nodes may be cut off together."""
        others = [node for node in self.named if node != self._reader]
        self._reader = random.choice(others or self.named)  # noqa: S311 - no secret


def _is_foreign(error: RetinueError, cluster: str) -> bool:
    """Whether a node has refused a request for `cluster` because it belongs to another one."""
    return bool(cluster) and isinstance(error, Conflict) and error.fields.get("cluster", cluster) != cluster


def _fields(response: Response, key: str | None = None, incomplete: type[RetinueError] = Unreachable) -> dict[str, Any]:
    """The body of a successful read or write of `key`. Raises `incomplete` for one that no node would send."""
    fields = response.told
    if "version" not in fields and (key is None or "value" not in fields):
        raise incomplete("The response has no result: it was cut short, or the server is not a retinue node.")
    _check_key(fields, key)
    return fields


def _check_key(fields: Mapping[str, object], key: str | None) -> None:
    if key is not None and fields.get("key", key) != key:
        raise RetinueError(
            f"The request for key {key!r} reached the node as one for {fields['key']!r}: make the proxy pass paths "
            "unchanged (nginx: proxy_pass without a path)."
        )


def _check_age(least: int, response: Response) -> None:
    """Refuse a list that is older than version `least`. Nodes of earlier releases ignore `min_version` there."""
    if _fields(response)["version"] < least:
        raise NotServing(f"The leader does not have version {least}, which this client has seen: try again.")


def _without_leader(error: RetinueError) -> RetinueError:
    """The same error, or a better one where nodes name a leader that has been asked already."""
    leader = error.fields.get("leader")
    if not isinstance(error, NotLeader) or not leader:
        return error
    return NoLeader(
        f"The leader was {leader}, which does not answer or does not lead any more: start it, or let another node lead "
        "with `retinue promote`."
    )


def _final(error: RetinueError, in_doubt: bool) -> RetinueError:
    """What the caller is told at the end."""
    if not in_doubt or error.outcome == UNKNOWN:
        return error
    return QuorumTimeout(
        f"An earlier attempt of this write may still take effect: read the key to see what happened. {error.detail}"
    )


def _if_match(version: object) -> dict[str, str]:
    return {} if version is None else {"If-Match": arguments.entity_tag(version)}


def _member(value: object) -> dict[str, object]:
    """A value as a member of a JSON object."""
    if isinstance(value, arguments.BYTES_TYPES):
        return {"value": base64.b64encode(value).decode(), "encoding": "base64"}
    return {"value": value}


def _json(value: object) -> bytes:
    try:
        return json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode()
    except UnicodeEncodeError:
        raise BadRequest("A key or value is not UTF-8 text: give other bytes as the value.") from None
    except (TypeError, ValueError, RecursionError) as error:
        raise BadRequest(f"The value cannot be written as JSON ({error}): give JSON or bytes.") from None


def query_of(parameters: Mapping[str, object]) -> str:
    """The query with these parameters, as far as they are given."""
    given = [f"{name}={quoted(str(value))}" for name, value in parameters.items() if value not in (None, "")]
    return "?" + "&".join(given) if given else ""
