"""Client session (read-your-writes, monotonic reads): the cluster id and the newest session token."""

import logging
from collections.abc import Callable
from typing import NamedTuple

from retinue.core.origin import supersedes

log = logging.getLogger("retinue.client")

CLUSTER_HEADER = "retinue-cluster"


class SessionState(NamedTuple):
    """An immutable snapshot of a session."""

    cluster: str = ""
    """The cluster id; empty until a node has sent it."""
    token: str = ""
    generation: int = 0
    """The number of session restarts."""


class Session:
    """The session of one client. It has no mutex, for which a signal handler or a forked process could wait for ever.

    Callers pass the `state` that a request was sent with as `sent`, so that a response which arrives after a restart
    cannot restore the old cluster id or token.
    """

    def __init__(self) -> None:
        self._states = {0: SessionState()}
        """The states by their revision number. The highest revision is the current state."""

    def __getstate__(self) -> dict[str, SessionState]:
        return {"state": self.state}

    def __setstate__(self, pickled: dict[str, SessionState]) -> None:
        self._states = {0: pickled["state"]}

    @property
    def state(self) -> SessionState:
        """The current state."""
        states = self._states.copy()
        return states[max(states)]

    def learn(self, sent: SessionState, cluster: str, token: object) -> None:
        """Take the session token of a response, if it is newer than the session's own.

        If the response is from another cluster, a new session begins in that cluster.
        """
        self._update(_learned, sent, cluster, token if isinstance(token, str) else "")

    def restart(self, sent: SessionState, cluster: str, token: object) -> None:
        """Begin a new session in `cluster` with `token`, because the version of the old token no longer exists."""
        self._update(_restarted, sent, cluster, token if isinstance(token, str) else "")

    def _update(self, change: Callable[..., SessionState], sent: SessionState, cluster: str, token: str) -> None:
        """Replace the session's state by the result of `change`, without a lock.

        The change must be idempotent, because it is repeated until the current state includes it. `setdefault` on the
        next revision number acts as the compare-and-set.
        """
        while True:
            states = self._states.copy()
            state = states[revision := max(states)]
            if (changed := change(state, sent, cluster, token)) == state:
                return
            is_set = self._states.setdefault(revision + 1, changed) is changed
            for older in states:
                self._states.pop(older, None)
            if is_set and changed.generation != state.generation:
                log.warning(
                    "The cluster was recreated or has lost writes: starting a new session in cluster %s.", cluster
                )


def _learned(state: SessionState, sent: SessionState, cluster: str, token: str) -> SessionState:
    if cluster and state.cluster and cluster != state.cluster:
        return _restarted(state, sent, cluster, token)
    if sent.generation == state.generation or cluster != sent.cluster:
        token = newer(state.token, token)
        if token != state.token or not state.cluster:
            return SessionState(state.cluster or cluster, token, state.generation)
    return state


def _restarted(state: SessionState, sent: SessionState, cluster: str, token: str) -> SessionState:
    if sent.generation == state.generation and not supersedes(state.cluster, cluster):
        return SessionState(cluster, token, sent.generation + 1)
    return state


def cluster_header(cluster: str) -> dict[str, str]:
    """The header that makes the nodes of any other cluster refuse a request."""
    return {CLUSTER_HEADER: cluster} if cluster else {}


def version_of(token: str) -> int:
    """The version in a session token (after the dot), which orders tokens; 0 for an empty token."""
    version = token.rpartition(".")[2]
    return int(version) if version.isdecimal() else 0


def newer(token: str, other: str) -> str:
    """The newer of two tokens; the first if they have the same version."""
    return other if other != token and version_of(other) > version_of(token) else token
