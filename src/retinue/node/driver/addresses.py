"""Cluster membership: member names and addresses.

The leader's settings define the founders. The others receive the list when the leader connects to them, and store it in
their data directory, so that any of them can reach all others when it is promoted. `directory.py` follows later
changes.
"""

import re

import msgspec

from retinue.core.entries import HardState
from retinue.core.quorum import founder_names, is_member_name
from retinue.core.replica import Replica
from retinue.errors import SettingsError
from retinue.node.links.handshake import Member, PeerIdentity, split_address
from retinue.plumbing.parsing import join_address
from retinue.plumbing.settings import Settings, names_of, peer_address


def members_of(settings: Settings) -> tuple[Member, ...]:
    """The members according to the leader's settings, the leader first."""
    members = [Member("leader", join_address(settings.peer_host, settings.peer_port), settings.advertise_url)]
    for name, url in zip(settings.members[1:], settings.followers, strict=True):
        members.append(Member(name, join_address(*peer_address(url)), url))
    return tuple(members)


def with_own_url(settings: Settings, name: str, members: tuple[Member, ...]) -> tuple[Member, ...]:
    """Return the members with this node's URL replaced by its own `advertise_url`, if that is set.

    The leader's settings have the URLs by which the leader reaches followers; clients may need other ones.
    """
    if "advertise_url" not in settings.explicit:
        return members
    url = settings.advertise_url
    return tuple(msgspec.structs.replace(m, http_url=url) if m.name == name else m for m in members)


def identity_of(settings: Settings, name: str, replica: Replica) -> PeerIdentity:
    """The identity that a node sends in the link handshake."""
    return PeerIdentity(name, replica.node_id, replica.cluster_id, replica.promised, settings.advertise_url)


def refuse_members(settings: Settings, hard: HardState, caller: str, name: str, members: tuple[Member, ...]) -> str:
    """Why this node refuses the name and member list that `caller` sends, in one sentence; empty if it accepts.

    `hard` records the member and cluster that the data belongs to. A name is permanent: epochs are owned by members.
    """
    names = [member.name for member in members]
    if caller not in names or name not in names or names != list(names_of(len(names) - 1)):
        return f"{caller} does not name itself and {name} among the members: check the setting followers there."
    if hard.nodes and hard.nodes != len(names):
        return f"This node's cluster has {hard.nodes} nodes, and {caller} names {len(names)}: use `retinue member`."
    return _refuse_addresses(members) or _refuse_name(settings, hard, caller, name, "name the followers in their order")


def refuse_roster(settings: Settings, hard: HardState, caller: str, name: str, members: tuple[Member, ...]) -> str:
    """Why this node refuses the name and member list of a caller that has a roster; empty if it accepts."""
    if not members or not all(map(is_member_name, [caller, name, *(member.name for member in members)])):
        return f"{caller} sends names that no member can have: check which program that is."
    cure = "a new member needs an empty data directory, and no follower_id"
    return _refuse_addresses(members) or _refuse_name(settings, hard, caller, name, cure)


def _refuse_addresses(members: tuple[Member, ...]) -> str:
    try:
        for member in members:
            split_address(member.peer_address)
    except ValueError as error:
        return str(error)
    return ""


def _refuse_name(settings: Settings, hard: HardState, caller: str, name: str, cure: str) -> str:
    if hard.cluster_id and hard.name not in ("", name):
        return f"{caller} calls this node {name}, its data says {hard.name}: {cure}."
    fixed = fixed_name(settings)
    if fixed not in ("", "leader", name):
        return f"{caller} calls this node {name}, its own follower_id says {fixed}: {cure}."
    return ""


def fixed_name(settings: Settings) -> str:
    """The member name if the settings determine it (`leader`, or a numbered follower); else empty."""
    name = settings.name
    return name if name == "leader" or re.fullmatch(r"follower[1-9][0-9]*", name) else ""


def known_members(settings: Settings, stored: str | None, nodes: int) -> tuple[Member, ...]:
    """The members at startup: from the settings on the leader, from the stored list on a follower.

    `nodes` is the size of the cluster that the data belongs to; 0 for none, and for one with a roster. Raises
    `SettingsError` if the settings have a different number of followers.
    """
    if settings.role == "leader":
        members = members_of(settings)
        if nodes and nodes != len(members):
            raise SettingsError(
                f"followers names {len(members) - 1} followers, but the data in {settings.data_dir} belongs to a "
                f"cluster with {nodes - 1}: name as many as before, and use `retinue member` to change them."
            )
        return members
    return msgspec.json.decode(stored, type=tuple[Member, ...]) if stored else ()


def members_at_start(
    settings: Settings, stored: str | None, hard: HardState
) -> tuple[tuple[Member, ...], tuple[str, ...]]:
    """The members at startup, and the names of the founders. With a roster, the settings need not match the data."""
    has_roster = hard.configuration is not None and bool(hard.configuration.roster)
    members = known_members(settings, stored, 0 if has_roster else hard.nodes)
    return members, founder_names(hard.nodes) if hard.nodes else tuple(member.name for member in members)
