"""Validation of client-supplied versions, which may be from another cluster or from a lost history."""

import asyncio
from contextlib import suppress
from typing import Protocol

from retinue.core.events import Reason, StrongRead
from retinue.core.origin import base_version
from retinue.core.replica import Replica
from retinue.errors import Conflict, NotServing
from retinue.node.driver.driver import Driver

POLL_S = 0.02


class _InCluster(Protocol):
    @property
    def cluster_id(self) -> str: ...


def check_cluster(replica: _InCluster, expected: str) -> None:
    """Raise `Conflict` if this node's cluster id is not `expected`, and `NotServing` if it has none."""
    if not (own := replica.cluster_id):
        raise NotServing("This node has not joined a cluster yet: use another node, or try again.")
    if expected != own:
        raise Conflict(
            f"This node belongs to cluster {own}, and the request is for cluster {expected[:64]!r}. If "
            "the cluster was recreated, discard its versions and session tokens, and read or list the keys again.",
            cluster=own,
        )


def check_not_before_restore(replica: Replica, version: int) -> None:
    """Raise `Conflict` for a version of the cluster that this one was restored from. Later writes there are lost."""
    if 0 < version < (base := base_version(replica.cluster_id)):
        raise _unknown_version(
            replica,
            f"Version {version} is of an earlier cluster: this one was restored from a backup, at version {base}.",
        )


async def check_session(driver: Driver, epoch: int, version: int, deadline_ms: float) -> None:
    """Refuse a session token that this cluster cannot have issued. Raises `Conflict` and `NotServing`."""
    check_not_before_restore(driver.replica, version)
    if epoch <= driver.replica.epoch:
        await check_assigned(driver, version, deadline_ms)
        return
    # Unless this node is confirmed as the leader, the token may be of a newer leader, which will contact it.
    with suppress(NotServing):
        await check_assigned(driver, version, deadline_ms)


def names_same_write(replica: Replica, key: str, version: int, epoch: int) -> bool:
    """Whether `version` of `key` is certain to be the write that the leader of `epoch` proposed under that version."""
    if replica.leadership is not None and epoch == replica.epoch:
        return True
    row = replica.read_committed(key)
    return row is not None and (row.version, row.epoch) == (version, epoch)


async def check_assigned(driver: Driver, version: int, deadline_ms: float) -> None:
    """On a leader, refuse a version above its log at once: it would never arrive.

    A replaced leader lacks committed versions too. So `Conflict` is raised only after followers have confirmed the
    leadership, and `NotServing` if they do not.
    """
    replica = driver.replica
    if not replica.serving or version <= replica.log.last:
        return
    confirmed = (await driver.read(StrongRead(0, "", deadline_ms))).reason is Reason.OK
    if version <= replica.log.last:
        return
    if not confirmed:
        raise NotServing(
            f"This node does not have version {version} and cannot confirm that it still leads: use another node, or "
            "try again."
        )
    raise _unknown_version(
        replica,
        f"There is no version {version}, the last one is {replica.log.last}: it is of another cluster, or it was lost.",
    )


async def wait_until_trusted(driver: Driver, version: int) -> None:
    """Wait until the trusted prefix includes `version`.

    Raises `NotServing` on timeout, and `Conflict` for a version that no leader has assigned.
    """
    deadline_ms = driver.now_ms + driver.settings.write_timeout_ms
    while driver.replica.log.trusted < version:
        if driver.due_ms >= deadline_ms:
            raise NotServing(f"This node does not have version {version} yet: use another node, or try again.")
        await check_assigned(driver, version, deadline_ms)
        await asyncio.sleep(POLL_S)


def _unknown_version(replica: Replica, why: str) -> Conflict:
    """The error for a version that this cluster never assigned, with what a client needs to start over."""
    return Conflict(
        f"{why} Discard it, and read or list the keys again.",
        cluster=replica.cluster_id,
        last_version=replica.log.last,
        session=f"{replica.epoch}.{replica.log.trusted}",
    )
