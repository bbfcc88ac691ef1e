"""Whether a subcommand addresses the local cluster or the default home, if both exist and it names neither."""

import argparse
import os
from contextlib import suppress
from pathlib import Path

from retinue.cluster.local.cluster import Cluster
from retinue.cluster.local.folders import folder_directory, is_project
from retinue.cluster.local.lookup import given_directory
from retinue.errors import RetinueError
from retinue.plumbing.files import delete_file, replace_file
from retinue.server.backup.reading import open_backup

_MARKER = "precedes-home"
"""The name of an empty file that marks a local cluster which `stop` has chosen over the default home.

While the file exists, `start` without options also chooses the local cluster. A project's cluster needs no such
file, because it always takes precedence.
"""


def local_cluster_precedes(parsed: argparse.Namespace, running: Cluster | None) -> bool:
    """Whether a subcommand addresses the local cluster, not the default home. `running` is `None` if it is stopped."""
    # A cluster that someone tries out on this machine must not take the place of the real one in scheduled backups.
    if parsed.subcommand == "backup":
        return running is not None and _is_backup_of(parsed.file, running)
    return running is not None or precedes_while_stopped()


def is_in_project() -> bool:
    """Whether the current folder belongs to a project that has a cluster, and `DATA_DIR` names no other directory."""
    return not given_directory(os.environ) and (directory := folder_directory()) is not None and is_project(directory)


def precedes_while_stopped() -> bool:
    """Whether `start`, `restart`, `stop` and `logs` mean the local cluster, although it does not run."""
    directory = folder_directory()
    return is_in_project() or (directory is not None and (directory / _MARKER).exists())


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
