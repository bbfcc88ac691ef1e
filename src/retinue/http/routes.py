"""Route table: method, path, required role, and the schemas of query, body and response.

It drives routing, access control and the OpenAPI document. `{key}` matches the rest of the path.

To add a route: write its handler in `keys.py`, `watch.py`, `admin.py` or `compat.py`, its schemas in `schemas.py`, and
its row here. Then describe it in docs/http.md and test it in tests/http.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any

from retinue.http import addresses, admin, backup, compat, credentials, keys, live, members, tickets, tls, watch
from retinue.http.schemas import (
    IS_PUT_OR_DELETE,
    IS_VALUE,
    BackupQuery,
    BatchBody,
    ChangeAnswer,
    ConfigPatch,
    FoundAnswer,
    KeyAndValue,
    KeyQuery,
    ListQuery,
    PageAnswer,
    PromoteQuery,
    Promotion,
    PutQuery,
    ReadQuery,
    ReceiptAnswer,
    RenewQuery,
    ReplicaQuery,
    ReplicatedEntry,
    RoleAndData,
    RowAnswer,
    ValueBody,
    VersionAnswer,
    WatchQuery,
    WriteQuery,
)
from retinue.live.assets import PAGE
from retinue.live.events import LiveEvent
from retinue.tokens import Role

if TYPE_CHECKING:
    import msgspec
    from starlette.responses import Response

    from retinue.http.requests import NodeRequest

Handler = Callable[["NodeRequest"], Awaitable["Response"]]


@dataclass(frozen=True, slots=True, eq=False)
class HttpRoute:
    """One method of one path."""

    method: str
    path: str
    role: Role
    handler: Handler
    response: Any = dict[str, Any]
    """Schema of the successful response."""
    query: type[msgspec.Struct] | None = None
    """Schema of the query parameters."""
    body: Any = None
    """Schema of the request body."""
    errors: tuple[int, ...] = ()
    """Error statuses beyond those that any route may return."""
    probe: bool = False
    """A load balancer probe: it handles `OPTIONS` like `GET`, and is served on reserve connections too."""

    @property
    def writes(self) -> bool:
        """Whether an error response must report if anything was written."""
        return self.role in (Role.WRITE, Role.PEER)


_BODY_ERRORS = (408, 413, 415, 422)
_WRITE_ERRORS = (*_BODY_ERRORS, 412, 504)
_READ_ERRORS = (404, 409)


def _write(method: str, path: str, handler: Handler, body: Any = None) -> HttpRoute:
    query, errors = (WriteQuery, (404, *_WRITE_ERRORS)) if body is None else (PutQuery, (*_WRITE_ERRORS, 507))
    return HttpRoute(method, path, Role.WRITE, handler, ReceiptAnswer, query, body, errors)


def _read(path: str, handler: Handler, response: Any = dict[str, Any], **more: Any) -> HttpRoute:
    return HttpRoute("GET", path, Role.READ, handler, response, **more)


def _change(method: str, path: str, handler: Handler, **schemas: Any) -> HttpRoute:
    return HttpRoute(method, path, Role.ADMIN, handler, errors=(*_BODY_ERRORS, 404, 409, 504), **schemas)


def _probe(path: str, handler: Handler, query: type[msgspec.Struct] | None = None) -> HttpRoute:
    return HttpRoute("GET", path, Role.PUBLIC, handler, query=query, probe=True)


PAGE_ROUTES = tuple(HttpRoute("GET", f"/{file.name}", Role.PUBLIC, live.page_file) for file in PAGE.glob("*.*"))
"""The files of the live page, which `/openapi.json` does not list."""

ROUTES: tuple[HttpRoute, ...] = (
    _write("PUT", "/kv/{key}", keys.put_key, Annotated[ValueBody, IS_VALUE]),
    _read("/kv/{key}", keys.get_key, FoundAnswer, query=ReadQuery, errors=(*_READ_ERRORS, 412)),
    _write("DELETE", "/kv/{key}", keys.delete_key),
    HttpRoute(
        "PATCH", "/kv/{key}", Role.WRITE, keys.renew_key, ReceiptAnswer, RenewQuery, errors=(404, *_WRITE_ERRORS, 507)
    ),
    _read("/kv", keys.list_keys, PageAnswer, query=ListQuery),
    _write("POST", "/batch", keys.batch, BatchBody),
    _read("/watch", watch.watch, ChangeAnswer, query=WatchQuery, errors=(409, 410)),
    _read("/backup", backup.backup, bytes, query=BackupQuery),
    _read("/events", live.events, LiveEvent),
    _read("/writes/{version}", keys.write_state, VersionAnswer, errors=(404,)),
    _probe("/health", admin.health),
    _probe("/livez", admin.live),
    _probe("/readyz", admin.ready),
    _probe("/leader", admin.leader),
    _probe("/replica", admin.replica, ReplicaQuery),
    _probe("/ping", admin.ping),
    _probe("/", admin.index),
    _read("/status", admin.status),
    _read("/links", admin.links),
    _read("/config", admin.config),
    _read("/metrics", admin.metrics, str),
    HttpRoute("GET", "/ca.pem", Role.PUBLIC, tls.ca_certificates, str, errors=(404,)),
    HttpRoute("GET", "/openapi.json", Role.PUBLIC, admin.description),
    HttpRoute("PATCH", "/config", Role.ADMIN, admin.change_config, body=ConfigPatch, errors=(*_BODY_ERRORS, 409, 504)),
    HttpRoute(
        "POST",
        "/promote",
        Role.ADMIN,
        admin.promote,
        query=PromoteQuery,
        body=Promotion,
        errors=(*_BODY_ERRORS, 409, 504),
    ),
    _read("/members", members.list_members),
    _change("POST", "/members", members.add_member, body=members.NewMember),
    _change("PUT", "/members/{name}", members.replace_member, body=members.NewLocation),
    _change("DELETE", "/members/{name}", members.remove_member, query=members.RemovalQuery),
    _change(
        "PUT",
        "/addresses",
        addresses.change_addresses,
        response=addresses.UncommittedAddresses,
        body=addresses.NewAddresses,
    ),
    HttpRoute("GET", "/tokens", Role.ADMIN, credentials.list_tokens),
    _change("POST", "/tokens", credentials.create_token, body=credentials.NewToken),
    _change("DELETE", "/tokens/{name}", credentials.revoke_token),
    _change("POST", "/rotation", credentials.rotate, body=credentials.RotationStage),
    _change("POST", "/tickets", tickets.create_ticket, body=tickets.NewTicket),
    HttpRoute("POST", "/join", Role.PUBLIC, tickets.join, body=tickets.JoinRequest, errors=(*_BODY_ERRORS, 401, 409)),
    _write("POST", "/set", compat.write_from_body, Annotated[KeyAndValue, IS_VALUE]),
    _read("/get/{key}", compat.read_from_path, FoundAnswer, query=ReadQuery, errors=_READ_ERRORS),
    _write("DELETE", "/delete/{key}", compat.delete_from_path),
    _read("/all", compat.get_all, RoleAndData),
    _write("POST", "/write", compat.write_from_body, Annotated[KeyAndValue, IS_VALUE]),
    _read("/read", compat.read_from_query, FoundAnswer, query=KeyQuery, errors=_READ_ERRORS),
    _read("/dump", compat.get_dump, dict[str, RowAnswer]),
    _read("/data", compat.get_dump, dict[str, RowAnswer]),
    HttpRoute(
        "POST",
        "/replicate",
        Role.PEER,
        compat.replicate,
        body=Annotated[ReplicatedEntry, IS_PUT_OR_DELETE],
        errors=(*_BODY_ERRORS, 409),
    ),
)
