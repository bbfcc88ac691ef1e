"""The route by which a node learns the new addresses of members; see `node/driver/moves.py`."""

from typing import TYPE_CHECKING

import msgspec

from retinue.errors import NOT_WRITTEN, Conflict, DiskFull, DiskLowError
from retinue.server.http.admin import read_document
from retinue.server.http.members import checked_url
from retinue.server.http.responses import JsonResponse, Response
from retinue.server.http.schemas import validate

if TYPE_CHECKING:
    from retinue.server.http.requests import NodeRequest


class NewAddresses(msgspec.Struct, forbid_unknown_fields=True):
    """The present URL of members, by name or label."""

    urls: dict[str, str]


class UncommittedAddresses(msgspec.Struct):
    """The members whose new address this node uses, although no leader has committed it yet."""

    pending: list[str]


async def change_addresses(request: NodeRequest) -> Response:
    """Set the members' present URLs on this node. It needs no leader: send it to every node."""
    node, body = request.node, validate(await read_document(request), NewAddresses)
    urls = {node.member_requests.name_of(member): checked_url(url) for member, url in body.urls.items()}
    has_roster = node.cluster.has_roster
    if not has_roster and node.settings.followers:
        raise Conflict("The addresses are in the setting followers: change them there.", outcome=NOT_WRITTEN)
    try:
        pending = node.move_members(urls)
    except DiskFull:
        raise DiskLowError("The disk is too full to save the addresses: free some space.") from None
    return JsonResponse(UncommittedAddresses([node.naming.name(name) for name in pending] if has_roster else []))
