"""Ticket routes: invite a machine, and let it fetch what it needs to become a member."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from msgspec import Meta

from retinue.errors import Conflict
from retinue.plumbing.tls.identity import ca_hash, split_certificates
from retinue.plumbing.tls.secret_files import Rotation
from retinue.server.http.admin import read_document
from retinue.server.http.members import Label, checked_label, checked_url
from retinue.server.http.responses import JsonResponse, Response
from retinue.server.http.schemas import validate

if TYPE_CHECKING:
    from retinue.plumbing.settings import Settings
    from retinue.server.http.requests import NodeRequest

Hex128 = Annotated[str, Meta(pattern=r"^[0-9a-f]{32}$(?!\n)")]
_SETTING = Meta(description="As in `GET /config`; `write_quorum` may also be `majority` or `all`.")

_OF_ONE_MACHINE = frozenset(
    {"role", "host", "port", "peer_port", "resp_port", "followers", "follower_id", "advertise_url", "peer_host"}
    | {"memory", "distances_ms", "insecure"}
)


class NewTicket(msgspec.Struct, forbid_unknown_fields=True):
    """How long a ticket lasts, for how many machines, and the dead member whose place it gives away."""

    ttl_s: Annotated[float, Meta(gt=0, le=7 * 86_400)] = 3600
    uses: Annotated[float, Meta(ge=1, le=16, multiple_of=1)] = 1  # In JSON, 2.0 is an integer too.
    replaces: Label = ""


class JoinRequest(msgspec.Struct):
    """A ticket's key, the new node's address and name, and the nonce that it sends on its peer port."""

    ticket: Hex128
    url: Annotated[str, Meta(max_length=300)]
    nonce: Hex128
    label: Label = ""
    cluster_id: Annotated[str, Meta(max_length=200)] = ""
    """The cluster whose data the machine has from an unfinished join."""


class CreatedTicket(msgspec.Struct):
    """A ticket. `warning` says what the operator must do before the replacement of a member can succeed."""

    ticket: str
    expires_ms: int
    uses: int
    replaces: str
    warning: str | None


class JoinResponse(msgspec.Struct):
    """What a new node needs: the peer secret, its name, the CA as PEM, the shared settings and the members' URLs."""

    secret: bytes
    rotation: Rotation | None
    name: str
    ca: str
    settings: dict[str, Annotated[Any, _SETTING]]
    members: list[str]
    replaces: str


async def create_ticket(request: NodeRequest) -> Response:
    """Create a ticket for `retinue join`."""
    node, body = request.node, validate(await read_document(request), NewTicket)
    if body.replaces and body.uses > 1:
        raise Conflict("A ticket that replaces a member is for one machine: leave out uses.")
    uses = int(body.uses)
    key, invitation = await node.issue_ticket(body.ttl_s, uses, body.replaces)
    address = node.settings.advertise_url.partition("://")[2]
    ticket = f"{address}/{ca_hash(split_certificates(node.credentials.ca_pem)[0])}.{key}"
    obstacle = invitation.replaces and node.member_requests.obstacle(invitation.replaces)
    return JsonResponse(CreatedTicket(ticket, invitation.expires_ms, uses, invitation.replaces, obstacle or None))


async def join(request: NodeRequest) -> Response:
    """Exchange a ticket for the peer secret and the settings. The new node is then added like any other."""
    node, body = request.node, validate(await read_document(request), JoinRequest)
    url, label = checked_url(body.url), checked_label(body.label)
    if node.cluster.leads and body.cluster_id not in ("", node.cluster.cluster_id):
        raise Conflict("The machine has data of another cluster than the ticket's.", other_cluster=True)
    invitation = await node.redeem_ticket(body.ticket, url, label, body.nonce)
    secret, rotation = await node.rotator.secrets_for(url, label)
    return JsonResponse(
        JoinResponse(
            secret=secret,
            rotation=rotation,
            name=node.member_requests.name_for(url, invitation.replaces),
            ca=node.credentials.ca_pem,
            settings=_shared(node.settings),
            members=[member.http_url for member in node.members],
            replaces=invitation.replaces,
        )
    )


def _shared(settings: Settings) -> dict[str, object]:
    """The settings that were given to this node, except those that concern only its machine."""
    values = settings.to_json_object() | {"write_quorum": settings.quorum_rule or settings.write_quorum}
    return {
        name: value
        for name, value in values.items()
        if name in settings.explicit - _OF_ONE_MACHINE and not isinstance(getattr(settings, name), Path | None)
    }
