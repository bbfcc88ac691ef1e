"""Errors for refused changes of the members, the metadata and the write quorum. They call nodes by their labels."""

from retinue.core.entries import Location
from retinue.core.events import Outcome, Reach, Reason, Result
from retinue.errors import NOT_WRITTEN, Conflict, NoQuorum, QuorumTimeout, RetinueError
from retinue.node.refusals import lack_of_followers, stalled_by_disk, write_error
from retinue.node.view import ClusterView

_CONFLICTS = {
    Reason.BUSY: "Another change of the cluster is in progress: try again when it is done.",
    Reason.STILL_ANSWERS: "{name} still responds: stop it for good, or add the new machine and then remove {name}.",
    Reason.NOT_FOLLOWER: "{name} is not a follower of this cluster any more: list the members.",
    Reason.NO_NUMBER_LEFT: "This cluster has had its last member: replace one, or restore a backup as a new cluster.",
    Reason.TIMEOUT: "Nothing was changed, because the followers did not catch up in time: try again.",
}
_QUORUM_REFUSALS = {
    Reason.BUSY: "another change of the cluster is in progress. Try again when it is done.",
    Reason.RECOVERING: "the leader is new, and not ready yet. Try again shortly.",
    Reason.DISK_LOW: "the leader's disk is nearly full. Free some space on it, and repeat the change.",
}


def conflict(reason: Reason, member: str = "") -> Conflict:
    """The error for a change that the state of the members rules out."""
    fields = {"busy": True} if reason is Reason.BUSY else {}
    return Conflict(_CONFLICTS[reason].format(name=member), outcome=NOT_WRITTEN, **fields)


def replace_command(cluster: ClusterView, name: str) -> str:
    """The command that gives a dead member a new machine."""
    if cluster.naming.is_in_home:
        return f"`retinue invite --replace {cluster.naming.name(name)}`"
    return f"`retinue member replace {cluster.naming.name(name)} URL`"


def lacks_followers(cluster: ClusterView, reach: Reach, required: int) -> str:
    """A message that says which followers a change lacks, and how to get them."""
    why = lack_of_followers(reach, required, cluster.naming._replace(is_in_home=False))  # A replacement is the cure.
    if not reach.missing:
        return why
    first = reach.missing[0]
    return f"{why} If {cluster.naming.name(first)} is gone for good, run {replace_command(cluster, first)}."


def change_error(
    cluster: ClusterView, result: Result, member: str = "", location: Location | None = None, problem: str = ""
) -> RetinueError:
    """The error for a change that the core has not committed.

    `problem` describes the link to the node at `location`.
    """
    reason, leadership = result.reason, cluster.leadership
    if result.outcome is Outcome.UNKNOWN:
        if reason is Reason.DISK_LOW:
            return stalled_by_disk()
        why = "this node lost the leadership" if reason is Reason.LEADERSHIP_LOST else "too few followers have it"
        return QuorumTimeout(f"The change may or may not take effect, because {why}: repeat it.")
    if reason is Reason.TIMEOUT and location is not None:
        cure = problem or "It must run as a follower, with an empty data directory and free space."
        return Conflict(
            f"Nothing was changed: the node at {location.url} did not catch up. {cure}", outcome=NOT_WRITTEN
        )
    if result.reach is not None:
        return NoQuorum(f"Nothing was changed: {lacks_followers(cluster, result.reach, result.required)}")
    if (
        reason in (Reason.BUSY, Reason.RECOVERING)
        and leadership is not None
        and leadership.reachable < leadership.quorum
    ):
        lack = lacks_followers(cluster, leadership.reach, leadership.quorum)
        return NoQuorum(f"An earlier change waits for the write quorum, so this one was not begun: {lack}")
    return (
        conflict(reason, member)
        if reason in _CONFLICTS
        else write_error(result, "", cluster.leader_url(), cluster.naming)
    )


def quorum_change_error(cluster: ClusterView, result: Result, wanted: int) -> RetinueError:
    """The error for a change of the write quorum to `wanted` that the core has not committed.

    It has the class and the fields of a write's error, and says whether the change can still take effect.
    """
    error = write_error(result, "", cluster.leader_url(), cluster.naming)
    if result.outcome is Outcome.UNKNOWN:
        detail = f"The write quorum may still change to {wanted}: {_why_undecided(result)}"
    else:
        detail = f"The write quorum was not changed to {wanted}: {_why_refused(cluster, result, wanted)}"
    return type(error)(detail, **error.fields)


def _why_undecided(result: Result) -> str:
    if result.reason is Reason.DISK_LOW:
        return "the leader's disk is full. Free some space on it, and repeat the change."
    if result.reason is Reason.TIMEOUT:
        return (
            f"the change needs {result.required} followers, and waits for those that have not acknowledged it. Bring "
            "back the followers that `retinue status` shows as down or behind."
        )
    return "this node stopped leading during the change. Repeat it on the new leader."


def _why_refused(cluster: ClusterView, result: Result, wanted: int) -> str:
    if result.reach is not None:
        lack = lack_of_followers(result.reach, result.required, cluster.naming)
        return f"a change needs enough followers for both the old and the new quorum. {lack} Then repeat the change."
    if result.reason is Reason.TIMEOUT:
        return (
            f"the change needs {wanted} followers that have all the data, and fewer caught up in time. Repeat it when "
            "`retinue status` shows that they have."
        )
    return _QUORUM_REFUSALS.get(result.reason, "this node does not lead. Repeat the change on the leader.")
