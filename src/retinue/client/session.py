"""Client session (read-your-writes, monotonic reads): the cluster id and the newest session token."""

from __future__ import annotations

import logging
import os
import threading
from typing import NamedTuple

from retinue.core.origin import supersedes

log = logging.getLogger("retinue.client")

CLUSTER_HEADER = "retinue-cluster"

_lock = threading.Lock()


def _replace_lock() -> None:
    """A thread that held the lock during a fork does not exist in the child, and would never release it."""
    global _lock
    _lock = threading.Lock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_replace_lock)


class SessionState(NamedTuple):
    """An immutable snapshot of a session."""

    cluster: str = ""
    """The cluster id; empty until a node has sent it."""
    token: str = ""
    generation: int = 0
    """The number of session restarts."""


class Session:
    """The session of one client. Thread-safe.

    Callers pass the `state` that a request was sent with as `sent`, so that a response which arrives after a restart
    cannot restore the old cluster id or token.
    """

    def __init__(self) -> None:
        self.state = SessionState()

    def learn(self, sent: SessionState, cluster: str, token: object) -> None:
        """Keep the newest token. A response from another cluster restarts the session there."""
        with _lock:
            state = self.state
            if cluster and state.cluster and cluster != state.cluster:
                self._restart(sent, cluster, token)
            elif sent.generation == state.generation or cluster != sent.cluster:
                newest = newer(state.token, token) if isinstance(token, str) else state.token
                self.state = SessionState(state.cluster or cluster, newest, state.generation)

    def restart(self, sent: SessionState, cluster: str, token: object) -> None:
        """Discard the token, whose version no longer exists, and continue in `cluster`."""
        with _lock:
            self._restart(sent, cluster, token)

    def _restart(self, sent: SessionState, cluster: str, token: object) -> None:
        if sent.generation == self.state.generation and not supersedes(self.state.cluster, cluster):
            self.state = SessionState(cluster, token if isinstance(token, str) else "", sent.generation + 1)
            log.warning("The cluster was recreated or has lost writes: starting a new session in cluster %s.", cluster)


def cluster_header(cluster: str) -> dict[str, str]:
    """The header that makes the nodes of any other cluster refuse a request."""
    return {CLUSTER_HEADER: cluster} if cluster else {}


def version_of(token: str) -> int:
    """The version in a session token (after the dot), which orders tokens; 0 for an empty token."""
    version = token.rpartition(".")[2]
    return int(version) if version.isdecimal() else 0


def newer(token: str, other: str) -> str:
    """The newer of two tokens; the first if they have the same version."""
    return max(token, other, key=version_of)
