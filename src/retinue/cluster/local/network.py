"""The simulated network of a local cluster: its partitions, and the delays and the loss that were set at run time.

The network is recorded in the cluster's directory, where a restarting node reads it before it opens a link.
"""

from collections.abc import Collection, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from retinue.cluster.local import state as cluster_state
from retinue.cluster.local.owner import write_record
from retinue.errors import ClusterError

if TYPE_CHECKING:
    from retinue.node.node import Node

_FILE = "simulated-network.json"


class NetworkRecord(msgspec.Struct, frozen=True):
    """The changes to the network since the cluster started. Other releases read and write this record too."""

    settings: dict[str, Any] = {}
    """The fields of `PATCH /config` for all nodes."""
    partitions: list[list[str]] | None = None
    """One side of each partition; `None` if there has never been one."""

    def isolating(self, names: Collection[str]) -> NetworkRecord:
        """This network with one more partition, which has these nodes on one side."""
        return NetworkRecord(self.settings, [*(self.partitions or ()), sorted(names)])

    def healing(self, names: Collection[str]) -> NetworkRecord:
        """A copy of this network in which these nodes are not isolated; without any partition if `names` is empty."""
        sides = ([name for name in side if names and name not in names] for side in self.partitions or ())
        return NetworkRecord(self.settings, list(filter(None, sides)))

    def is_isolated(self, name: str) -> bool:
        """Whether a node is on the side of a partition that was isolated from the rest."""
        return any(name in side for side in self.partitions or ())

    def is_cut(self, name: str, other: str) -> bool:
        """Whether a partition separates these two nodes."""
        return any((name in side) != (other in side) for side in self.partitions or ())

    def patch(self, name: str, names: Iterable[str]) -> dict[str, Any]:
        """The body of `PATCH /config` for the node `name`, in a cluster of the nodes `names`."""
        if self.partitions is None:
            return self.settings
        return self.settings | {"cut": sorted(other for other in names if self.is_cut(name, other))}


def read(data_dir: Path) -> NetworkRecord:
    """The network that the directory records."""
    try:
        return msgspec.json.decode((data_dir / _FILE).read_bytes(), type=NetworkRecord)
    except OSError, msgspec.MsgspecError:
        return NetworkRecord()


def write(data_dir: Path, network: NetworkRecord) -> None:
    """Record the network, unless it is unchanged. Raises `ClusterError`."""
    try:
        if network != read(data_dir):
            write_record(data_dir / _FILE, msgspec.json.encode(network))
    except OSError as error:
        raise ClusterError(f"{data_dir / _FILE} cannot be written: {error.strerror}.") from None


def apply_to(node: Node, data_dir: Path) -> None:
    """Give a starting node the network that its cluster's directory records. Call this before the node listens."""
    from retinue.node.links.network import NetworkPatch

    state = cluster_state.read(data_dir)
    names = [each.name for each in state.nodes] if state else []
    if patch := read(data_dir).patch(node.settings.data_dir.name, names):
        node.driver.network.configure(msgspec.convert(patch, NetworkPatch), names)
