"""The interface between the probes and whatever runs a solution's nodes."""

from collections.abc import Mapping, Sequence
from typing import Protocol

from retinue.cluster.local.faults import Action
from retinue.errors import ClusterError
from retinue.lab.grader.probes.settings import Variables


class NodeExited(ClusterError):
    """A node ended during its start, perhaps because it cannot read a setting."""


class Nodes(Protocol):
    """A solution that can be started with other settings. All methods may raise `ClusterError`."""

    @property
    def variables(self) -> Variables:
        """The variables with which the solution sets its quorum and delays."""

    @property
    def source_paths(self) -> Sequence[str]:
        """The URL paths that occur in the solution's source code."""

    @property
    def shared_container(self) -> Sequence[str]:
        """The followers that run in one container, and cannot fail alone; known after a start."""

    @property
    def caveat(self) -> str:
        """Why the nodes may fail to reach each other here, although they do elsewhere; empty if there is no reason."""

    async def start(self, leader: Mapping[str, str], followers: Mapping[str, str]) -> dict[str, str]:
        """Start all nodes anew, without data, with these variables changed. Return their URLs, the leader first."""

    async def do(self, action: Action, nodes: Sequence[str]) -> None:
        """Pause, resume or kill nodes."""

    async def restart(self, node: str) -> str:
        """Kill a node, start it again on its files, and return its URL once it responds."""

    async def log(self, node: str) -> str:
        """The last lines of a node's output."""

    def shell_line(self, action: Action, nodes: Sequence[str]) -> str:
        """The shell command with which a user applies `action` to these nodes of the project; `START` is a restart."""
