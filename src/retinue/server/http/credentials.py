"""Routes for the cluster's credentials: its tokens, and the rotation of its peer secret."""

import re
from typing import TYPE_CHECKING, Annotated, Literal

import msgspec
from msgspec import Meta

from retinue.errors import NOT_WRITTEN, InvalidValue
from retinue.plumbing.tls.identity import ca_hash, split_certificates
from retinue.server.http.admin import read_document
from retinue.server.http.responses import JsonResponse, Response
from retinue.server.http.schemas import validate

if TYPE_CHECKING:
    from retinue.node.node import Node
    from retinue.server.http.requests import NodeRequest

_NAME = r"^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$(?!\n)"


class NewToken(msgspec.Struct, forbid_unknown_fields=True):
    """The name and role of a token. A repeat with the same `request_id` replaces the token of the first attempt."""

    name: Annotated[str, Meta(pattern=_NAME)]
    role: Literal["read", "write", "admin"]
    request_id: Annotated[str, Meta(max_length=64)] = ""


class RotationStage(msgspec.Struct, forbid_unknown_fields=True):
    """`begin`: all members trust a new peer secret too. `finish`: they use only that one."""

    stage: Literal["begin", "finish"]


class ListedToken(msgspec.Struct):
    """A token's name and role, and when it was created, as a Unix timestamp in milliseconds."""

    name: str
    role: str
    created_ms: int


class TokenList(msgspec.Struct):
    """The cluster-wide tokens, sorted by name."""

    tokens: list[ListedToken]


class CreatedToken(msgspec.Struct):
    """A new token, the members that do not know it yet, and the addresses and CAs for a client."""

    status: Literal["success"]
    message: str
    token: str
    name: str
    role: str
    behind: list[str]
    urls: list[str]
    ca_hashes: list[str]


class RevokedToken(msgspec.Struct):
    """A revoked token, and the members that still accept it."""

    status: Literal["success"]
    message: str
    name: str
    behind: list[str]


class CompletedStage(msgspec.Struct):
    """A stage of a rotation that all members have made, and the addresses and CAs for a client from now on."""

    status: Literal["success"]
    message: str
    stage: Literal["begin", "finish"]
    urls: list[str]
    ca_hashes: list[str]


async def list_tokens(request: NodeRequest) -> Response:
    """List the cluster-wide tokens, as this node knows them."""
    stored = request.node.tokens.by_name().items()
    return JsonResponse(TokenList([ListedToken(name, each.role, each.created_ms) for name, each in stored]))


async def create_token(request: NodeRequest) -> Response:
    """Create a token for all nodes. Only this response shows it."""
    document = await read_document(request)
    name = document.get("name")
    if isinstance(name, str) and not re.match(_NAME, name):
        raise InvalidValue(
            f"A token cannot be called {name[:64]!r}: use a letter or digit, then up to 62 of those or of . _ -",
            outcome=NOT_WRITTEN,
        )
    node, body = request.node, validate(document, NewToken)
    token, behind = await node.tokens.create(body.name, body.role, body.request_id)
    message = "The token is shown only once; the cluster stores its hash."
    if behind:
        message += f" On {', '.join(behind)} it works only after catching up."
    return JsonResponse(CreatedToken("success", message, token, body.name, body.role, behind, *_destination(node)))


async def revoke_token(request: NodeRequest) -> Response:
    """Revoke a cluster-wide token."""
    name = request.tail
    behind = await request.node.tokens.revoke(name)
    message = f"The token {name} is revoked."
    if behind:
        message += f" Until it has caught up, it can still be used to read from {', '.join(behind)}."
    return JsonResponse(RevokedToken("success", message, name, behind))


async def rotate(request: NodeRequest) -> Response:
    """Begin or finish a rotation of the peer secret. Either may be repeated after an interruption."""
    node, stage = request.node, validate(await read_document(request), RotationStage).stage
    if stage == "begin":
        await node.rotator.begin()
        first = "Give all clients both CAs, then run" if node.credentials.tls else "Run"
        message = f"All members trust the old and a new secret. {first} `retinue rotate --finish`."
    else:
        gone = await node.rotator.finish()
        message = "All members use the new secret, and refuse the old one."
        if gone:
            message += f" The former {', '.join(gone)} knows the new one too: run `retinue rotate` again."
    return JsonResponse(CompletedStage("success", message, stage, *_destination(node)))


def _destination(node: Node) -> tuple[list[str], list[str]]:
    """What a client needs beside a token: the members' URLs, and the hashes of the trusted CAs."""
    certificates = split_certificates(node.credentials.ca_pem) if node.credentials.tls else []
    return [member.http_url for member in node.members], list(map(ca_hash, certificates))
