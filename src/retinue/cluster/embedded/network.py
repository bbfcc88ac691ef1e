"""The simulated network of a `LocalCluster`. It is in the directory, where a node reads it before it opens a link."""

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec

from retinue.cluster.local.owner import write_record
from retinue.errors import ClusterError

_FILE = "simulated-network.json"


class SimulatedNetwork(msgspec.Struct, frozen=True):
    """What the holders have changed since the store started."""

    settings: dict[str, Any] = {}
    """The fields of `PATCH /config` for all nodes."""
    partitions: list[list[str]] | None = None
    """One side of each partition; `None` if there has never been one."""

    def is_cut(self, name: str, other: str) -> bool:
        """Whether a partition separates these two nodes."""
        return any((name in side) != (other in side) for side in self.partitions or ())

    def patch(self, name: str, names: Iterable[str]) -> dict[str, Any]:
        """The body of `PATCH /config` for one of these nodes."""
        if self.partitions is None:
            return self.settings
        return self.settings | {"cut": sorted(other for other in names if self.is_cut(name, other))}


def read(data_dir: Path) -> SimulatedNetwork:
    """The network that the directory records."""
    try:
        return msgspec.json.decode((data_dir / _FILE).read_bytes(), type=SimulatedNetwork)
    except OSError, msgspec.MsgspecError:
        return SimulatedNetwork()


def write(data_dir: Path, network: SimulatedNetwork) -> None:
    """Record the network, unless it is unchanged. Raises `ClusterError`."""
    try:
        if network != read(data_dir):
            write_record(data_dir / _FILE, msgspec.json.encode(network))
    except OSError as error:
        raise ClusterError(f"{data_dir / _FILE} cannot be written: {error.strerror}.") from None
