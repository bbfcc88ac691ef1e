"""Member routes: list, add, remove and replace."""

from typing import TYPE_CHECKING, Annotated, Literal

import msgspec
from msgspec import Meta
from msgspec.structs import asdict

from retinue.core.quorum import is_member_name
from retinue.errors import NOT_WRITTEN, InvalidValue
from retinue.node.status.tolerance import failures_survivable
from retinue.plumbing.parsing import acknowledgements, node_url
from retinue.plumbing.settings import HTTP_PORT_MAX, PEER_PORT_OFFSET, PORT_MAX, peer_address
from retinue.server.http.admin import read_document
from retinue.server.http.responses import JsonResponse, Response
from retinue.server.http.schemas import validate

if TYPE_CHECKING:
    from retinue.node.node import Node
    from retinue.server.http.requests import NodeRequest

WriteQuorum = Annotated[int, Meta(ge=0, le=1000)] | Literal["majority", "all"]
Label = Annotated[str, Meta(pattern=r"^([A-Za-z0-9][A-Za-z0-9._-]{0,62})?$(?!\n)")]


class NewLocation(msgspec.Struct, forbid_unknown_fields=True):
    """The address of a follower with an empty data directory, and your name for it."""

    url: str
    label: Label = ""


class NewMember(NewLocation, forbid_unknown_fields=True):
    """A follower to add, and the write quorum from then on."""

    write_quorum: WriteQuorum | None = None


class RemovalQuery(msgspec.Struct):
    """The write quorum after a removal."""

    write_quorum: WriteQuorum | msgspec.UnsetType = msgspec.UNSET


class ListedMember(msgspec.Struct):
    """A member. `label` is the operator's name for it, and may be empty."""

    name: str
    label: str
    url: str
    leads: bool


class MemberList(msgspec.Struct, kw_only=True):
    """The members, the write quorum, whether the members ever changed, and the name that a new one would get.

    `joining` has the URLs of the nodes whose admission is not decided yet.
    """

    members: list[ListedMember]
    write_quorum: int
    changed: bool
    next_name: str
    joining: list[str] = []


class ChangedMembers(MemberList):
    """The members after a change of the one called `name`. `down` has the followers that do not take part now."""

    status: Literal["success"]
    name: str
    message: str
    down: list[str]


class PendingMember(MemberList):
    """A new machine is not a member yet: repeat the request. `copying`: it is being sent the data."""

    status: Literal["catching_up"]
    message: str
    copying: bool


async def list_members(request: NodeRequest) -> Response:
    """List the members, as this node knows them."""
    return JsonResponse(describe_members(request.node))


async def add_member(request: NodeRequest) -> Response:
    """Add a member. The status is 202 while it catches up: repeat the request."""
    body = validate(await read_document(request), NewMember)
    return await add_response(request.node, body)


async def add_response(node: Node, body: NewMember) -> Response:
    """Add a member, and build the response."""
    checked_label(body.label)
    url = checked_url(body.url)
    done = "is a member already" if node.member_requests.was_added_before(url, body.label) else "was added"
    name = await node.member_requests.add(url, body.label, body.write_quorum)
    return await _admission(node, name, url, done + _not_applied(node, name, body.label, body.write_quorum))


def _not_applied(node: Node, name: str | None, label: str, write_quorum: WriteQuorum | None = None) -> str:
    """The sentences to append to the response to a membership change, if its label or write quorum was ignored.

    That happens when the change had been made before this request.
    """
    text = ""
    if name is not None and label and node.cluster.label_of(name) != label:
        text += f". It was not renamed to {label}: only a new machine gets a new name"
    if write_quorum is not None and acknowledgements(write_quorum, len(node.members) - 1) != node.write_quorum:
        text += f". The write quorum was not changed: run `retinue config write_quorum={write_quorum}`"
    return text


async def replace_member(request: NodeRequest) -> Response:
    """Move a member to a new machine. The status is 202 while that machine catches up: repeat the request."""
    node, body = request.node, validate(await read_document(request), NewLocation)
    url = checked_url(body.url)
    name = await node.member_requests.replace(request.tail, url, label=checked_label(body.label))
    return await _admission(node, name, url, f"runs at {url}{_not_applied(node, name, body.label)}")


async def remove_member(request: NodeRequest) -> Response:
    """Remove a member. After a 200 its machine may be switched off."""
    node = request.node
    member = node.naming.name(request.tail)  # Look the name up first, because the removal drops the member's label.
    name = await node.member_requests.remove(request.tail, request.query(RemovalQuery).get("write_quorum"))
    done = f"{member} was removed, and may be switched off"
    if node.settings.peer_secret_file is not None:
        done += ". Its machine still knows the peer secret: change that with `retinue rotate`"
    return _success(node, name, done)


def checked_label(label: str) -> str:
    """Return the label of a new node. Raises `InvalidValue`."""
    if is_member_name(label):
        raise InvalidValue(f"The cluster assigns names like {label}: choose another label.", outcome=NOT_WRITTEN)
    return label


def checked_url(text: str) -> str:
    """Normalise the URL of a new node. Raises `InvalidValue`."""
    try:
        url: str = node_url(text)
    except ValueError as error:
        raise InvalidValue(f"The url is not allowed: {error}.", outcome=NOT_WRITTEN) from None
    if not PEER_PORT_OFFSET < peer_address(url)[1] <= PORT_MAX:
        raise InvalidValue(f"The url needs a port from 1 to {HTTP_PORT_MAX}.", outcome=NOT_WRITTEN)
    return url


async def _admission(node: Node, name: str | None, url: str, done: str) -> Response:
    if name is None:
        requests = node.member_requests
        progress, listed = requests.progress_at(url), asdict(describe_members(node))
        return JsonResponse(PendingMember("catching_up", progress, requests.is_copying(url), **listed), 202)
    await node.rotator.include(name)
    return _success(node, name, f"{node.naming.name(name)} {done}")


def _success(node: Node, name: str, done: str) -> Response:
    down = [node.naming.name(each) for each in node.cluster.missing]
    message = f"{done}. {_advice(node)}" + (f" Down now: {', '.join(down)}." if down else "")
    return JsonResponse(ChangedMembers("success", name, message, down, **asdict(describe_members(node))))


def describe_members(node: Node) -> MemberList:
    """The members, as this node knows them."""
    cluster = node.cluster
    members = [
        ListedMember(each.name, cluster.label_of(each.name), each.http_url, each.name == cluster.heard_leader)
        for each in cluster.members
    ]
    return MemberList(
        members=members,
        write_quorum=cluster.write_quorum,
        changed=cluster.has_roster,
        next_name=cluster.next_name,
        joining=node.member_requests.joining(),
    )


def _advice(node: Node) -> str:
    """How many failures the cluster survives, and what to do about its settings."""
    nodes, quorum = len(node.members), node.write_quorum
    tolerance = failures_survivable(node)
    for_writes, for_elections = (tolerance.writes, tolerance.elections) if tolerance else (0, 0)
    advice = (
        f"Nodes: {nodes}. Write quorum: {quorum}. Writes go on with {for_writes} down, elections with {for_elections}."
    )
    if for_elections < (nodes - 1) // 2:
        advice += f" With `retinue config write_quorum=majority`, any {(nodes - 1) // 2} may be down."
    if node.rotator.step is not None:
        advice += " A rotation of the peer secret is unfinished: end it with `retinue rotate --finish`."
    if node.settings.followers:
        advice += " Update the setting followers of the first leader, or start it with role=follower."
    return advice
