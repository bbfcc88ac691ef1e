"""Reading `GET /status` from several nodes, and choosing the node whose summary speaks for the cluster."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from retinue.client.blocking import call
from retinue.errors import RetinueError
from retinue.plumbing.polling import Polls

TIMEOUT_S = 1.0
LINK_TIMEOUT_S = 3.0
"""A leader links to a node that has started within this time."""
_POLL_S = 0.05

StatusBody = Mapping[str, Any]
"""A node's status, of any release, or the error with which the node has refused the request."""


def read_statuses(urls: Sequence[str], timeout_s: float = TIMEOUT_S, **access: Any) -> dict[str, StatusBody]:
    """The responses by URL, without the addresses at which no node responds. `access` has the token and the CA."""

    def read(url: str) -> StatusBody:
        try:
            body = call(url, "GET", "/status", timeout_s=timeout_s, **access).json_object
        except RetinueError:
            return {}
        is_from_node = "takeover_quorum" in body or str(body.get("type")).startswith("urn:retinue:")
        return body if is_from_node else {}

    with ThreadPoolExecutor(max(len(urls), 1)) as pool:
        return {url: body for url, body in zip(urls, pool.map(read, urls), strict=True) if body}


def best_informed(statuses: Iterable[StatusBody]) -> StatusBody:
    """The status of the current leader, or else of the member with the newest knowledge; empty if there is none."""

    def rank(status: StatusBody) -> tuple[bool, bool, int, bool]:
        is_member = "node" in status and not status.get("shut_out")
        return is_member, bool(status.get("writable")), status.get("epoch", 0), status.get("role") == "leader"

    return max(statuses, key=rank, default={})


def status_after_start(urls: Sequence[str], started: Collection[str], **access: Any) -> StatusBody:
    """The status of the leader or best informed member, after a short wait for its links to the `started` nodes."""
    for _ in Polls(_POLL_S, LINK_TIMEOUT_S):
        status = best_informed(read_statuses(urls, **access).values())
        if not started or not _is_starting(status, started):
            break
    return status


def _is_starting(status: StatusBody, started: Collection[str]) -> bool:
    """Whether a take-over or a link to one of these members is still to come."""
    if "node" not in status or status.get("shut_out"):
        return False
    awaited = [each for each in status["followers"] if each["name"] in started or status["node"] in started]
    return not status["serving"] or any(each["state"] == "unreachable" or not each["voter"] for each in awaited)
