"""Whether a home's node is a member, according to itself and to the leader."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from retinue.client.blocking import call
from retinue.client.dialing import wait_for_names
from retinue.cluster.home import process
from retinue.cluster.home.files import Home, Identity
from retinue.errors import RetinueError

TIMEOUT_S = 3.0

Status = dict[str, Any]
"""The body of `GET /status`; empty if there was no response."""

_SHUT_OUT = {
    "removed": "was removed from the cluster",
    "replaced": "was replaced by another machine",
    "clone": "is a clone of a member that runs elsewhere",
    "superseded": "belongs to a cluster that was recovered without it",
    "second_cluster": "belongs to another cluster than the members",
}


@dataclass(frozen=True)
class MemberSurvey:
    """The statuses that show whether a home's node is a member of its cluster."""

    identity: Identity
    is_running: bool
    own: Status
    """The status of the node on this machine."""
    advertised: Status
    """The status of whichever node responds at this node's advertised URL. That may be another node than this one."""
    leader: Status
    """The status of the leader. It is `own` if this node leads."""
    urls: tuple[str, ...]
    """The URLs whose status was requested."""

    @property
    def member(self) -> str:
        """The member that the leader lists at this node's URL; empty if there is none."""
        return next((each["name"] for each in self.leader.get("members", ()) if each["url"] == self.identity.url), "")

    @property
    def member_responds(self) -> bool:
        """Whether the member that the leader lists at this node's URL is the leader itself, or has a link to it."""
        linked = [each["name"] for each in self.leader.get("followers", ()) if each["state"] != "unreachable"]
        return self.member in (self.leader.get("node"), *linked)

    @property
    def is_conclusive(self) -> bool:
        """Whether the collected statuses suffice to tell if the node is a member.

        Unless the node itself reports the answer, the leader's status is needed. If the leader has a link to the member
        at this node's URL, the node must also know a leader or be in quarantine.
        """
        is_explained = self.own.get("leader") or self.own.get("quarantined") or not self.member_responds
        return bool(self._own_evidence or (self.leader and is_explained))

    @property
    def _own_evidence(self) -> str:
        # The report on how the store was opened is constant in a process, so another one is from another process.
        is_another = self.own and self.advertised and self.own["storage"] != self.advertised["storage"]
        if is_another or (self.advertised and not self.is_running):
            return _SHUT_OUT["clone"]
        reason = self.own.get("shut_out") or ""
        return reason and _SHUT_OUT.get(reason, "is shut out of the cluster")

    @property
    def why_not_member(self) -> str:
        """Why the node is no member, such as "was removed from the cluster"; empty if it is one, or nobody can tell."""
        if self._own_evidence or not self.leader:
            return self._own_evidence
        if not self.member or (self.identity.replaces and not self.member_responds):
            return "has not finished joining" if self.identity.is_joining else "is not a member of the cluster"
        if self.own.get("cluster_id") not in (None, "", self.leader["cluster_id"]):
            return _SHUT_OUT["second_cluster"]
        return _SHUT_OUT["clone"] if self.member_responds and not self.is_running else ""


def survey(home: Home) -> MemberSurvey:
    """Request the status of this machine's node and of all known members."""
    identity, token = home.identity(), home.operator_token()

    def status(url: str) -> Status:
        with suppress(RetinueError):
            wait_for_names([url])
            return call(url, "GET", "/status", token=token, ca=home.ca_file, timeout_s=TIMEOUT_S).checked().json_object
        return {}

    own = status(process.own_url(home)) if process.running(home) else {}
    with ThreadPoolExecutor() as pool:
        found = dict(zip(home.member_urls(), pool.map(status, home.member_urls()), strict=True))
        # A node that was down may not know the present leader.
        hints = [*{each["leader_url"] for each in (own, *found.values()) if each.get("leader_url")} - {*found}]
        found |= zip(hints, pool.map(status, hints), strict=True)
    leaders = [each for each in (own, *found.values()) if each.get("role") == "leader" and not each.get("shut_out")]
    leader = max(leaders, key=lambda each: (each["cluster_id"] == own.get("cluster_id"), each["epoch"]), default={})
    return MemberSurvey(identity, bool(own or process.running(home)), own, found[identity.url], leader, tuple(found))
