"""The writes of `Client` and `AsyncClient`, without I/O. They are flows, like all operations in `router.py`."""

import hashlib
from collections.abc import Collection, Iterable, Mapping
from typing import Any, TypedDict, Unpack

import msgspec

from retinue.client import arguments
from retinue.client.arguments import Duration, RequestId
from retinue.client.doubts import Doubts, automatic_id, is_final, still_unknown
from retinue.client.exchange import JSON, query_of, quoted
from retinue.client.interruptions import reraise_interruption
from retinue.client.results import ProvisionalTags, WriteReceipt, checked_fields, write_receipt
from retinue.client.retries import RETRY_HEADER, Flow, Retries
from retinue.client.session import SessionState, cluster_header, version_of
from retinue.client.values import json_body, value_fields
from retinue.core.origin import base_version
from retinue.core.request_ids import AUTOMATIC_PREFIX, is_automatic
from retinue.errors import (
    UNKNOWN,
    BadRequest,
    ConditionFailed,
    Conflict,
    InvalidValue,
    KeyNotFound,
    QuorumTimeout,
    RetinueError,
)

NO_TAG = '"0-0"'
"""An entity tag that no key has, whether or not it exists."""

_ABSENT_TAG = '"0"'


class WriteOptions(TypedDict, total=False):
    """Options of a write. See `Client.put`."""

    w: int | str | None
    timeout_ms: float | None
    request_id: RequestId
    is_own: bool
    """The request id is not from the program, so it is in doubt only if this client has put it there."""


class _Write(msgspec.Struct):
    """The request of one write. Its path is `route`, followed by `key` if it has one."""

    method: str
    route: str
    key: str | None
    body: bytes | None
    headers: dict[str, str]
    query: Mapping[str, object] | None = None
    is_conditional: bool = False
    failing: _Write | None = None
    """The request to send in place of this write if the cluster was recreated: a copy whose conditions always fail.

    A version of the old cluster means nothing in the new one. It is `None` unless a condition names a version.
    """


class Writing(Retries):
    """The write operations of one client.

    It remembers the ETags of uncommitted versions, and the request ids of writes whose outcome is unknown.
    """

    def __init__(self, nodes: str | Iterable[str], **options: Any) -> None:
        super().__init__(nodes, **options)
        self.tags = ProvisionalTags()
        self.doubts = Doubts()

    # --- operations ---

    def put(
        self,
        key: str,
        value: object,
        *,
        if_version: int | str | None = None,
        if_absent: bool = False,
        ttl: Duration | None = None,
        **options: Unpack[WriteOptions],
    ) -> Flow[WriteReceipt]:
        """Store a value."""
        if if_absent and arguments.flag(if_absent, "if_absent") and if_version is not None:
            raise BadRequest("A write takes one condition: a version, or that the key is absent.")
        key = arguments.key_text(key)
        if ttl is not None:
            body, headers = json_body(value_fields(value) | _ttl_field(ttl), key), {"Content-Type": JSON}
        elif type(value) is str:
            body, headers = json_body({"value": value}, key, is_text=True), {"Content-Type": JSON}
        elif isinstance(value, arguments.BYTES_TYPES):
            body, headers = bytes(value), {"Content-Type": "application/octet-stream"}
        else:
            body, headers = json_body(value_fields(value), key), {"Content-Type": JSON}
        if if_absent:
            headers["If-None-Match"] = "*"
        write = _Write("PUT", "/kv/", key, body, headers, is_conditional=bool(if_absent))
        return self._write(write, **options) if if_version is None else self._write_if(write, if_version, **options)

    def delete(
        self,
        key: str,
        *,
        if_version: int | str | None = None,
        missing_ok: bool = False,
        **options: Unpack[WriteOptions],
    ) -> Flow[WriteReceipt | None]:
        """Delete a key. If it does not exist, return `None` with `missing_ok`, and else raise `KeyNotFound`."""
        write = _Write("DELETE", "/kv/", arguments.key_text(key), None, {}, is_conditional=True)
        flow = self._write_if(write, if_version, **options)
        return _unless_missing(flow) if arguments.flag(missing_ok, "missing_ok") else flow

    def renew(
        self, key: str, ttl: Duration | None, *, if_version: int | str | None = None, **options: Unpack[WriteOptions]
    ) -> Flow[WriteReceipt]:
        """Restart or remove the TTL of a key. Raises `KeyNotFound` if it does not exist."""
        query = {"ttl": "none" if ttl is None else arguments.ttl_seconds(ttl)}
        write = _Write("PATCH", "/kv/", arguments.key_text(key), None, {}, query, is_conditional=True)
        return self._write_if(write, if_version, **options)

    def replace(
        self, key: str, value: object, version: int | str, ttl_s: float | None, **options: Unpack[WriteOptions]
    ) -> Flow[WriteReceipt]:
        """The write of an update: replace the value that has `version`, and keep its TTL."""
        body = json_body(value_fields(value), key)
        write = _Write("POST", "/update/", key, body, {"Content-Type": JSON}, {"ttl": ttl_s})
        return self._write_if(write, version, **options)

    def incr(self, key: str, by: int, ttl: Duration | None, request_id: RequestId) -> Flow[int]:
        """Add to a counter, and return the sum."""
        query = {} if ttl is None else _ttl_field(ttl)
        if type(by) is not int or by != 1:
            query["by"] = arguments.whole_number(by, "by")
        write = _Write("POST", "/incr/", arguments.key_text(key), None, {}, query)
        number: int = (yield from self._write(write, request_id=request_id)).answer["value"]
        return number

    def batch(
        self,
        puts: Mapping[str, object],
        deletes: Iterable[str] = (),
        *,
        if_versions: Mapping[str, int | str] | None = None,
        ttl: Duration | Mapping[str, Duration | None] | None = None,
        **options: Unpack[WriteOptions],
    ) -> Flow[WriteReceipt]:
        """Write several keys atomically, if the keys of `if_versions` have these versions."""
        values = dict(arguments.key_value_pairs(puts))
        ttl_fields = _ttl_fields(ttl, values)
        writes = [{"key": key, **value_fields(value), **ttl_fields.get(key, {})} for key, value in values.items()]
        writes += [{"key": key, "delete": True} for key in arguments.key_list(deletes, "deletes") if key not in values]
        if not writes:
            raise InvalidValue("The batch is empty: give it at least one put or delete.")
        versions = arguments.key_versions(if_versions)
        sent = {key: self.tags.resolve(key, version) for key, version in versions.items()}
        tags = {key: arguments.entity_tag(version) for key, version in sent.items()}
        write = _batch_write(encoded := _encoded(writes), tags)
        if failing := {key: NO_TAG for key, tag in tags.items() if tag != _ABSENT_TAG}:
            write.failing = _batch_write(encoded, failing)
        flow = self._rejecting_tags(self._write(write, **options), versions, sent)
        return self._recording_tags(flow, list(values))

    def delete_prefix(self, prefix: str, request_id: RequestId) -> Flow[int]:
        """Delete the keys with a prefix, page by page, and return their number."""
        prefix, given_id = arguments.deleted_prefix(prefix), arguments.idempotency_key(request_id)
        call_id, deleted, page, has_more = given_id or automatic_id(), 0, 0, True
        try:
            while has_more:
                write = _Write("DELETE", "/kv", None, None, {}, {"prefix": prefix})
                receipt = yield from self._write(write, request_id=_page_id(call_id, page), is_own=not given_id)
                deleted, page, has_more = deleted + receipt.answer["writes"], page + 1, receipt.answer["more"]
            # A leader of release 0.34 deletes only text keys, but its export names the others.
            spared = [] if "covers_binary" in receipt.answer else (yield from self._left_out_of_export(prefix))
        except RetinueError as error:
            reraise_interruption(error)
            if page == 0:
                raise
            self.doubts.add(call_id)
            raise QuorumTimeout(
                f"Only a part of the keys that begin with {prefix!r} is deleted, at least {deleted}: repeat the call. "
                f"{error.detail}",
                request_id=call_id,
            ) from error
        if spared:
            raise RetinueError(
                f"Only the text keys that begin with {prefix!r} are deleted, because the leader runs an older release: "
                f"upgrade all nodes, and delete the rest with a new call. {spared[0]}"
            )
        return deleted

    def _left_out_of_export(self, prefix: str) -> Flow[list[str]]:
        response = yield from self.send_with_retries("GET", "/records" + query_of({"prefix": prefix}), at_leader=True)
        return list(response.json_object["left_out"])

    # --- sending ---

    def _write_if(self, write: _Write, version: object, **options: Unpack[WriteOptions]) -> Flow[WriteReceipt]:
        """Send a write of one key, on the condition that the key has `version`, unless that is `None`."""
        key = write.key or ""
        sent = self.tags.resolve(key, version)
        if sent is not None:
            write.is_conditional = True
            if (tag := arguments.entity_tag(sent)) != _ABSENT_TAG:
                write.failing = msgspec.structs.replace(write, headers={"If-Match": NO_TAG})
            write.headers["If-Match"] = tag
        return self._rejecting_tags(self._write(write, **options), {key: version}, {key: sent})

    def _rejecting_tags(
        self, flow: Flow[WriteReceipt], versions: Mapping[str, object], sent: Mapping[str, object]
    ) -> Flow[WriteReceipt]:
        try:
            return (yield from flow)
        except ConditionFailed as error:
            if (key := str(error.fields.get("key"))) in sent:
                self.tags.reject(key, versions[key], sent[key])
            raise

    def _recording_tags(self, flow: Flow[WriteReceipt], keys: list[str]) -> Flow[WriteReceipt]:
        receipt = yield from flow
        for key in keys:
            self.tags.record(key, receipt.answer, receipt.etag)
        return receipt

    def _write(
        self,
        write: _Write,
        *,
        w: int | str | None = None,
        timeout_ms: float | None = None,
        request_id: RequestId = "",
        is_own: bool = False,
    ) -> Flow[WriteReceipt]:
        given_id = "" if request_id == "" else arguments.idempotency_key(request_id)  # Most writes save the call.
        write.headers["Idempotency-Key"] = given_id or automatic_id()
        flow = self._send_write(write, w, timeout_ms)
        return self._call(given_id, write, flow, is_own=is_own) if given_id else flow

    def _call(self, request_id: str, write: _Write, flow: Flow[WriteReceipt], *, is_own: bool) -> Flow[WriteReceipt]:
        """Send a write with a request id that may have been used before, and may be used again (`doubts.py`).

        The header `Retinue-Call` tells the uses of the id apart, so a final failure ends only this use. If the outcome
        stays unknown, the next write with that id is sent as a retry of this one.
        """
        is_repeat = self.doubts.is_repeat(request_id, is_own=is_own)
        # A first attempt without a given id has no such header.
        call = self.doubts.add(request_id, "" if is_repeat and is_automatic(request_id) else None)
        if write.is_conditional and call:
            write.headers["Retinue-Call"] = call
        if is_repeat:
            write.headers[RETRY_HEADER] = "true"
        try:
            receipt = yield from flow
        except RetinueError as error:
            reraise_interruption(error)
            if error.outcome == UNKNOWN:
                self.doubts.add(request_id, call)  # A concurrent write with this id may have been refused meanwhile.
            elif is_final(error) or not is_repeat:
                self.doubts.settle(request_id)
            else:
                raise still_unknown(error, request_id=request_id) from error
            raise
        self.doubts.settle(request_id)
        return receipt

    def _send_write(self, write: _Write, w: int | str | None, timeout_ms: float | None) -> Flow[WriteReceipt]:
        key, headers = write.key, write.headers
        headers["Retinue-Forward"] = "no"  # A refusal names the leader, which saves all later writes a hop.
        path = write.route if key is None else write.route + quoted(key)
        if write.query or w is not None or timeout_ms is not None:
            timeout_ms = arguments.milliseconds(timeout_ms)
            path += query_of({"w": w, "timeout_ms": timeout_ms, **(write.query or {})})
        sent, wait_s = self.seen.state, self._attempt_timeout_s(timeout_ms)
        cluster = _recovered_header(sent.cluster) if write.failing is None else cluster_header(sent.cluster)
        try:
            try:
                response = yield from self.send_with_retries(
                    write.method, path, write.body, headers | cluster, at_leader=True, wait_s=wait_s
                )
            except Conflict as error:
                reraise_interruption(error)
                if not self.try_restart_session(sent, error):
                    raise
                write = write.failing or write  # A version of the old cluster means nothing here.
                headers = headers | write.headers | _recovered_header(self.seen.state.cluster)
                response = yield from self.send_with_retries(
                    write.method, path, write.body, headers, at_leader=True, wait_s=wait_s
                )
            fields, etag = checked_fields(response, key, QuorumTimeout), response.headers.get("etag", "")
        except QuorumTimeout as unknown:
            unknown.fields["request_id"] = headers["Idempotency-Key"]
            raise
        if key is not None:
            self.tags.record(key, fields, etag)
        receipt = write_receipt(fields, etag)
        # An uncommitted version may be lost, and then no node could ever serve this session.
        self.seen.learn(sent, response.cluster, receipt.session if receipt.committed else "")
        return receipt

    def try_restart_session(self, sent: SessionState, error: Conflict) -> bool:
        """Begin a new session if `error` shows that the cluster is another one, or lacks the session token's version.

        Returns whether the error shows that.
        """
        cluster, last = error.fields.get("cluster"), error.fields.get("last_version")
        if not isinstance(cluster, str) or (isinstance(last, int) and version_of(sent.token) <= last):
            return False
        self.seen.restart(sent, cluster, error.fields.get("session"))
        return True


def _unless_missing(flow: Flow[WriteReceipt]) -> Flow[WriteReceipt | None]:
    try:
        return (yield from flow)
    except KeyNotFound as error:
        reraise_interruption(error)
        return None


def _encoded(writes: list[dict[str, Any]]) -> bytes:
    """Encode the writes of a batch as JSON. After a failure, each is encoded alone, so that the error names its key."""
    try:
        return json_body(writes)
    except BadRequest:
        for write in writes:
            json_body(write, write["key"])
        raise


def _batch_write(writes: bytes, tags: Mapping[str, str]) -> _Write:
    """The request of a batch, from its writes as JSON and the entity tags of its conditions."""
    conditions = b',"if_versions":%b' % json_body(tags) if tags else b""
    body = b'{"writes":%b%b}' % (writes, conditions)
    return _Write("POST", "/batch", None, body, {"Content-Type": JSON}, is_conditional=bool(tags))


def _page_id(request_id: str, page: int) -> str:
    """The request id of one page of a delete. The first page has that of the call."""
    if page == 0:
        return request_id
    digest = hashlib.sha256(f"{request_id} {page}".encode()).hexdigest()
    return AUTOMATIC_PREFIX + digest if is_automatic(request_id) else digest


def _recovered_header(cluster: str) -> dict[str, str]:
    """The header that restricts a write to `cluster`, if that was recovered from another cluster; else no header.

    The cluster that it has replaced must not accept the write.
    """
    return cluster_header(cluster) if base_version(cluster) else {}


def _ttl_field(ttl: Duration | None) -> dict[str, object]:
    """The field `ttl` of a request body, or no field if `ttl` is `None`."""
    return {} if ttl is None else {"ttl": arguments.ttl_seconds(ttl)}


def _ttl_fields(
    ttl: Duration | Mapping[str, Duration | None] | None, keys: Collection[str]
) -> dict[str, dict[str, object]]:
    """The field `ttl` of those of the `keys` that the argument `ttl` of a batch concerns."""
    if not isinstance(ttl, Mapping):
        return dict.fromkeys(keys, _ttl_field(ttl))
    fields = {}
    for given_key, duration in ttl.items():
        if (key := arguments.key_text(given_key)) not in keys:
            raise BadRequest(f"ttl names the key {key!r}, which the batch does not store: add it to the puts.")
        try:
            fields[key] = _ttl_field(duration)
        except BadRequest as error:
            reraise_interruption(error)
            raise BadRequest(f"Key {key!r} has a wrong TTL: {error.detail}") from None
    return fields
