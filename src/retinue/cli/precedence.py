"""Whether a subcommand addresses the local cluster or the default home, if both exist and it names neither."""

import argparse
from contextlib import suppress
from pathlib import Path

from retinue.cluster.local.cluster import Cluster
from retinue.cluster.local.lookup import DEFAULT_DATA_DIR
from retinue.errors import RetinueError
from retinue.plumbing.files import delete_file, replace_file
from retinue.server.backup.reading import open_backup

_MARKER = "precedes-home"
"""The name of an empty file that marks a local cluster which `stop` has chosen over the default home.

While the file exists, `start` without options also chooses the local cluster.
"""


def local_cluster_precedes(parsed: argparse.Namespace, running: Cluster | None) -> bool:
    """Whether a subcommand addresses the local cluster, not the default home. `running` is `None` if it is stopped."""
    if running is None:
        return precedes_while_stopped()
    # A cluster that someone tries out on this machine must not take the place of the real one in scheduled backups.
    return parsed.subcommand != "backup" or _is_backup_of(parsed.file, running)


def precedes_while_stopped() -> bool:
    """Whether `start`, `restart`, `stop` and `logs` mean the local cluster, although it does not run."""
    return (DEFAULT_DATA_DIR / _MARKER).exists()


def record_stop(cluster: Cluster, *, has_preceded: bool) -> None:
    """Record whether `stop` has chosen this cluster over the default home, so that the next `start` does the same."""
    with suppress(OSError):
        if has_preceded:
            replace_file(cluster.data_dir / _MARKER, b"", mode=None)
        else:
            delete_file(cluster.data_dir / _MARKER)


def _cluster_id(cluster: Cluster) -> str:
    for name in filter(cluster.running, cluster.names):
        with suppress(RetinueError):
            return str(cluster.request(name, "GET", "/status").checked().json_object["cluster_id"])
    return ""


def _is_backup_of(file: str, cluster: Cluster) -> bool:
    with suppress(RetinueError, OSError):
        if file != "-" and Path(file).is_file():
            with open_backup(Path(file)) as reader:
                return reader.header.cluster_id == _cluster_id(cluster)
    return False
